"""Finds the members that a class does not show: those that its constructor sets, and those that it passes on."""

import tempfile
from concurrent.futures import ProcessPoolExecutor
from contextlib import chdir, suppress
from functools import reduce
from pathlib import Path

import torch
from torch import nn

import disttrain
from disttrain.core.parameters import lay_out
from disttrain.strategies import Strategy
from disttrain.tasks.objectives import Preference
from disttrain.worlds import StackedWorld
from tests.releases import surface


def _handle():
    module = nn.Linear(2, 1)
    return disttrain.attach(module, torch.optim.SGD(module.parameters()))


def _run():
    Path("run.yaml").write_text("recording: {report: false}\n")
    run = disttrain.Run.from_config("run.yaml")
    run.prepare(nn.Linear(2, 1))
    return run


def _strategy():
    strategy = Strategy()
    x = torch.zeros(1, 2)
    strategy.begin(x, lay_out([("w", x[0])]), StackedWorld(1))
    return strategy


MAKERS = {
    "disttrain:Handle": _handle,
    "disttrain:Run": _run,
    "disttrain.tasks.objectives:Preference": Preference,
    "disttrain.strategies:Strategy": _strategy,
    "disttrain.worlds:World": lambda: StackedWorld(1),
}


def owner_of(name):
    """Returns ``disttrain:Run`` for ``disttrain:Run.rank``."""
    module, _, attributes = name.partition(":")
    return f"{module}:{attributes.partition('.')[0]}"


def members(names):
    """Returns the parameters of the members that real objects have. A run takes over signals, so this needs its own process."""
    found = {}
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        objects = {owner: MAKERS[owner]() for owner in sorted(set(map(owner_of, names)))}
        for name in names:
            with suppress(AttributeError):
                path = name.partition(":")[2].split(".")[1:]
                found[name] = surface.parameters(reduce(getattr, path, objects[owner_of(name)]))
    return found


def look_up(server, names):
    """Returns the parameters of the names that exist."""
    found = {}
    for name in names:
        with suppress(ImportError, AttributeError):
            found[name] = surface.parameters(surface.resolve(name))
    if left := [name for name in names if name not in found and owner_of(name) in MAKERS]:
        with ProcessPoolExecutor(1, server) as process:
            found |= process.submit(members, left).result()
    return found
