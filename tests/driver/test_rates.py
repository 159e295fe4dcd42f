"""The config's schedule and the script's own changes of the learning rate both apply."""

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR, ReduceLROnPlateau, StepLR

from disttrain.driver.attachment import attach
from disttrain.strategies import Strategy
from disttrain.worlds import StackedWorld
from tests.driver.loops import started

STEPS = 10


def warm_up(update):
    return min(1.0, (update + 1) / 4)


def by_hand(optimizer):
    def halve():
        optimizer.param_groups[0]["lr"] *= 0.5

    return halve


def plateau(optimizer):
    scheduler = ReduceLROnPlateau(optimizer, factor=0.5, patience=1)
    return lambda: scheduler.step(1.0)


SCHEDULERS = {
    "plateau": plateau,
    "by hand": by_hand,
    "relative": lambda optimizer: StepLR(optimizer, 3, 0.5).step,
    "recursive": lambda optimizer: CosineAnnealingLR(optimizer, STEPS).step,
    "absolute": lambda optimizer: LambdaLR(optimizer, lambda step: 1 / (step + 1)).step,
}


def rates(scheduler, multiplier):
    """The rates by which a weight has really moved, and those that a record would have."""
    module = nn.Linear(1, 1, bias=False).double()
    optimizer, used, recorded = torch.optim.SGD(module.parameters(), 0.5), [], []
    exchange = attach(module, Strategy(), StackedWorld(1))
    exchange.register_optimizer(optimizer, multiplier)
    change = SCHEDULERS[scheduler](optimizer)
    for _ in range(STEPS):
        before, module.weight.grad = module.weight.item(), torch.ones_like(module.weight)
        optimizer.step()
        used.append(before - module.weight.item())
        recorded.append(exchange.learning_rate)
        change()
    return used, recorded


@pytest.mark.parametrize("scheduler", SCHEDULERS)
def test_the_rate_is_the_scripts_times_the_schedules_share(scheduler):
    own, _ = rates(scheduler, None)
    used, recorded = rates(scheduler, warm_up)
    assert own[-1] < 0.1
    assert used == pytest.approx([rate * warm_up(update) for update, rate in enumerate(own)])
    assert recorded == pytest.approx(used)


def lowered(directory, name, *overrides):
    """The rate of each step, which the script halves in the very step of the checkpoint."""
    run = started(directory, f"run.directory={directory / name}", "schedule.name=cosine", *overrides)
    module, used = nn.Linear(1, 1), []
    model, optimizer = run.prepare(module, torch.optim.SGD(module.parameters(), 0.1))
    for _ in run.shard(range(64)):
        model(torch.ones(1)).backward()
        optimizer.step()
        used.append(optimizer.param_groups[0]["lr"])
        if run.step in (5, 11):
            optimizer.param_groups[0]["lr"] *= 0.5
        run.record(loss=0.0)
    run.finish()
    return used


@pytest.mark.slow
def test_a_resumed_run_remembers_the_scripts_changes(launched, tmp_path):
    (straight,) = launched(1, lowered, tmp_path, "straight")
    halves = [
        launched(1, lowered, tmp_path, "halves", setting)[0] for setting in ("training.stop_after=11", "training.resume=auto")
    ]
    assert halves[0] + halves[1] == straight
    assert straight[-1] == pytest.approx(0.1 * 0.1 / 4, rel=0.1)
