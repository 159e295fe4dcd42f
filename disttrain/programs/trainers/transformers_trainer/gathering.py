"""Decides among which workers a Trainer gathers during a step: among those that average their gradients in it.

A Trainer divides its loss by the tokens of all workers, and TRL's gather their metrics, DPOTrainer 15 times in a step. Workers
that average their gradients wait for each other anyway, and with these gathers they compute the Trainer's own loss. Any others
must not wait. Their places are filled with copies, so sums over workers, and divisions by their number, keep their scale.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from accelerate.utils.operations import recursively_apply
from torch import Tensor

from disttrain.programs.trainers.hosted import HostedTraining
from disttrain.strategies.roles import rounds_of
from disttrain.worlds.world import Lane


def gather_in_a_step(training: HostedTraining, gather: Callable[[Any], Any], data: Any) -> Any:
    """Replaces Accelerate's ``gather`` among the fixed workers of a strategy with rounds."""
    strategy = training.attached.strategy
    if not strategy.gradients_due:
        return recursively_apply(partial(_from_own, training.world.size), data)
    with training.skipping.without_obstacles():  # nobody skips a step whose gradients are averaged
        if lanes := rounds_of(strategy).gradient_lanes:
            return recursively_apply(partial(_from_group, lanes[0], training.world.size), data)
        return gather(data)


def _from_own(num_workers: int, tensor: Tensor) -> Tensor:
    return torch.cat([torch.atleast_1d(tensor)] * num_workers)


def _from_group(group: Lane, num_workers: int, tensor: Tensor) -> Tensor:
    own = torch.atleast_1d(tensor).detach()
    rows: Tensor = group.run(lambda: group.gather(own.flatten()[None]))
    return torch.cat([rows.reshape(group.size * len(own), *own.shape[1:])] * (num_workers // group.size))
