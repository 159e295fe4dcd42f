"""The command ``disttrain``. `commands/` has a function for each subcommand.

Those functions check their options, and call ``disttrain.launch``, a lower package, or one of the tools here:

- Before a run, `doctor.py`, `selftest/`, `planning/` and `comparing/` help to set it up. `link_speed.py` measures for the doctor.
- `emulation/` starts workers over shaped links.
- After a run, `evaluating/`, `merging.py` and `exporting.py` with `model_card.py` work on its result.
"""

import sys
from collections.abc import Sequence


def main(arguments: Sequence[str] | None = None) -> None:
    from disttrain.cli.commands import app
    from disttrain.launch.exit_codes import exit_code_of
    from disttrain.programs.attaching.users_command import with_end_of_options

    words = list(sys.argv[1:] if arguments is None else arguments)
    if words[:1] in (["attach"], ["profile"]):
        words[1:] = with_end_of_options(words[1:])
    sys.exit(exit_code_of(app, words))
