"""The command ``disttrain``, and the tools behind it. Begin with `commands/`, which has a function for each subcommand.

Those functions check their options, and call the rest of this package or a lower one. `launch/` starts and supervises workers,
and `emulation/` does so over shaped links. Before a run, `templates/`, `doctor.py`, `selftest/`, `planning/` and `comparing/`
help to set it up. After a run, `evaluating/`, `merging.py` and `exporting.py` work on its result. `coordinator.py` averages for
an elastic run.
"""

import sys
from collections.abc import Sequence


def main(arguments: Sequence[str] | None = None) -> None:
    from disttrain.cli.commands import app  # a worker imports this package too, and needs no commands
    from disttrain.cli.launch.exit_codes import exit_code_of

    sys.exit(exit_code_of(app, arguments))
