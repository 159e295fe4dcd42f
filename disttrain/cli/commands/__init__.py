"""The subcommands of ``disttrain``. Each is a function, whose parameters are the options and whose docstring is the help.

Begin with ``train`` in `workers.py`. Torch takes seconds to import, so every command imports what it needs inside its function.
That way ``--help`` and usage errors appear at once.
"""

from collections.abc import Callable
from typing import Any

from cyclopts import App, Group, Parameter

from disttrain import __version__
from disttrain.cli.commands.in_process import compare, federated, plan, simulate
from disttrain.cli.commands.preparing import doctor, init, prepare, show
from disttrain.cli.commands.results import evaluate, export, merge, report
from disttrain.cli.commands.running import coordinate, invite, revoke, status, stop
from disttrain.cli.commands.stores import continue_run, hub, list_runs, new_run, remove_run
from disttrain.cli.commands.workers import attach, emulate, join, profile, train

HELP = """Train PyTorch models data-parallel over any network.

Begin with `profile` and `attach`, before the command with which you train today. The first measures what the network costs you.
The second trains with the strategy `quantized`, which sends gradients in 4 bits and keeps your recipe:

    disttrain profile torchrun ... train.py
    disttrain attach strategy.name=quantized torchrun ... train.py

Without a program of your own, `disttrain init` writes a config, and `disttrain train CONFIG` trains it."""

data = App("data", help="Make files of tokens.")
data.command(prepare)
config = App("config", help="Look at a config.")
config.command(show)

GROUPS: dict[str, list[Callable[..., Any]]] = {
    "Speed up your own program": [profile, attach],
    "Train": [init, train, federated, doctor],
    "Choose a strategy, before a real run": [compare, plan, simulate, emulate],
    "Prepare data and configs": [data, config],
    "Use a result": [report, evaluate, export, merge],
    "Train across the Internet": [new_run, join, invite, revoke, coordinate, status, stop, continue_run],
    "Run a hub's server": [hub, list_runs, remove_run],
}

app = App("disttrain", help=HELP, version=__version__)
app.default_parameter = Parameter(negative=())
for _title, _commands in GROUPS.items():
    _group = Group.create_ordered(_title)
    for _place, _command in enumerate(_commands):
        if isinstance(_command, App):
            _command.group, _command.sort_key = _group, _place
            app.command(_command)
        else:
            # Before its version 5, cyclopts would answer a --version that is meant for the user's program.
            app.command(_command, group=_group, sort_key=_place, version_flags=())
app["--help"].group = app["--version"].group = Group.create_ordered("Options")
