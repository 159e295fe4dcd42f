"""The command ``disttrain``. Each subcommand is a function, whose parameters are the options and whose docstring is the help.

Torch takes seconds to import, so every command imports what it needs itself: ``--help`` and mistakes come at once.
"""

import sys
from collections.abc import Sequence

from cyclopts import App, Parameter

from disttrain import __version__
from disttrain.cli.coordinating import coordinate
from disttrain.cli.in_process import federated, plan, simulate
from disttrain.cli.inviting import invite, revoke
from disttrain.cli.preparing import doctor, init, prepare, show
from disttrain.cli.results import evaluate, export, merge, report
from disttrain.cli.steering import stop
from disttrain.cli.stores import continue_run, hub, list_runs, new_run, remove_run
from disttrain.cli.watching import status
from disttrain.cli.workers import emulate, join, train
from disttrain.launch.claimed import exit_code_of

app = App("disttrain", help="Train PyTorch models data-parallel over any network.", version=__version__)
app.default_parameter = Parameter(negative=())
app.command(data := App("data", help="Make files of tokens."))
app.command(config := App("config", help="Look at a config."))
for _command in (
    init, train, join, hub, new_run, continue_run, invite, revoke, list_runs, remove_run, coordinate, status, stop,
    emulate, plan, simulate, federated, merge, evaluate, export, report, doctor
):  # fmt: skip
    app.command(_command)
data.command(prepare)
config.command(show)


def main(arguments: Sequence[str] | None = None) -> None:
    sys.exit(exit_code_of(app, arguments))
