"""The command ``disttrain``, and the tools behind it. Begin with `commands/`, which has a function for each subcommand."""

import sys
from collections.abc import Sequence


def main(arguments: Sequence[str] | None = None) -> None:
    from disttrain.cli.commands import app  # a worker imports this package too, and needs no commands
    from disttrain.cli.launch.exit_codes import exit_code_of

    sys.exit(exit_code_of(app, arguments))
