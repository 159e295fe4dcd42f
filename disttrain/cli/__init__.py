"""The command ``disttrain``, and the tools behind it. Begin with `commands/`, which has a function for each subcommand.

Those functions check their options, and call the rest of this package or a lower one. `launch/` starts and supervises workers,
and `emulation/` does so over shaped links. `attaching/` and `profiling/` run somebody else's program, and `not_a_config.py`
answers one that is given in place of a config. Before a run, `templates/`, `doctor.py`, `selftest/`, `planning/` and `comparing/`
help to set it up. After a run, `evaluating/`, `merging.py` and `exporting.py` with `model_card.py` work on its result.
`coordinator.py` averages for an elastic run.
"""

import sys
from collections.abc import Sequence


def main(arguments: Sequence[str] | None = None) -> None:
    from disttrain.cli.attaching.users_command import with_end_of_options  # a worker imports this package, and needs no commands
    from disttrain.cli.commands import app
    from disttrain.cli.launch.exit_codes import exit_code_of

    words = list(sys.argv[1:] if arguments is None else arguments)
    if words[:1] in (["attach"], ["profile"]):
        words[1:] = with_end_of_options(words[1:])
    sys.exit(exit_code_of(app, words))
