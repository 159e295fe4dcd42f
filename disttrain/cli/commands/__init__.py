"""The subcommands of ``disttrain``. Each is a function, whose parameters are the options and whose docstring is the help.

Begin with ``train`` in `workers.py`. Torch takes seconds to import, so every command imports what it needs inside its function.
That way ``--help`` and usage errors appear at once.
"""

from cyclopts import App, Parameter

from disttrain import __version__
from disttrain.cli.commands.in_process import compare, federated, plan, simulate
from disttrain.cli.commands.preparing import doctor, init, prepare, show
from disttrain.cli.commands.results import evaluate, export, merge, report
from disttrain.cli.commands.running import coordinate, invite, revoke, status, stop
from disttrain.cli.commands.stores import continue_run, hub, list_runs, new_run, remove_run
from disttrain.cli.commands.workers import emulate, join, train

app = App("disttrain", help="Train PyTorch models data-parallel over any network.", version=__version__)
app.default_parameter = Parameter(negative=())
app.command(data := App("data", help="Make files of tokens."))
app.command(config := App("config", help="Look at a config."))
for _command in (
    init, train, join, hub, new_run, continue_run, invite, revoke, list_runs, remove_run, coordinate, status, stop,
    emulate, plan, compare, simulate, federated, merge, evaluate, export, report, doctor
):  # fmt: skip
    app.command(_command)
data.command(prepare)
config.command(show)
