"""Averages gradients inside ``optimizer.step()``, where no DDP hook does so: through a hub, under FSDP, or a step late.

Under FSDP, ``world.site`` is the group of this worker's processes, and ``world.part`` is this process's part of the model.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from disttrain.core.errors import UserError
from disttrain.core.parameters import shard_of
from disttrain.strategies.base import Strategy
from disttrain.strategies.local_updates.fragments import fragments_of

OWN_GRADIENT = (
    "gradients are exchanged in optimizer.step(), so what the loop does before, such as clipping, sees this worker's own gradient"
)
"""A note that the integrations log at the start of a run."""


def norm_of_the_mean(strategy: Strategy, vector: Tensor) -> Tensor:
    """Returns the norm ``[1]`` of a ``vector [1, d]`` over all processes of a worker."""
    part = strategy.world.part
    [everything] = part.of(fragments_of(part.whole(strategy.layout), 1, 1))  # `length` is for fragments
    return part.length(everything, vector.to(torch.promote_types(vector.dtype, torch.float32)))[0]


class StepGradients:
    """Lets a strategy reduce all gradients at once, not bucket by bucket. ``parameters`` are the trained ones, by their names."""

    def __init__(self, strategy: Strategy, parameters: Mapping[str, Tensor]) -> None:
        self._strategy, self._parameters = strategy, parameters

    def reduce(self, has_gradients: bool) -> Tensor:
        """Replaces the gradients by the workers' mean. A worker without gradients sends zeros, which count for nothing.

        Returns the norm of the mean. It is bitwise identical however a worker is sharded, so clipping keeps all workers equal.
        """
        strategy = self._strategy
        missing = [name for name, each in self._parameters.items() if each.grad is None]
        if has_gradients and missing and not strategy.context.find_unused_parameters:
            raise UserError(f"{missing[0]} has no gradient in this step: freeze it, or set the strategy's find_unused_parameters")
        vector = torch.zeros_like(strategy.x)
        if has_gradients:
            self._read(vector)
        elif strategy.work is not None:
            strategy.work = torch.zeros_like(strategy.work)
        if strategy.context.gradient_weights is not None:  # [1]: this worker's weight in the mean
            vector.mul_(float(strategy.context.gradient_weights))
        self._reduce_(vector)
        self._write(vector)
        if strategy.context.find_unused_parameters:
            self._drop_zeros()
        return norm_of_the_mean(strategy, vector)[0]

    def _reduce_(self, vector: Tensor) -> None:
        units = self._strategy.layout.units
        for unit, mean in zip(units, self._strategy.reduce(units, [unit.flat(vector) for unit in units]), strict=True):
            unit.flat(vector).copy_(mean)

    def _read(self, vector: Tensor) -> None:
        for name, place in self._strategy.layout.named(vector[0]):
            if (gradient := self._parameters[name].grad) is not None:
                place.copy_(gradient)

    def _write(self, vector: Tensor) -> None:
        for name, mean in self._strategy.layout.named(vector[0]):
            self._parameters[name].grad = mean.to(self._parameters[name])

    def _drop_zeros(self) -> None:
        """Sets ``grad=None`` in unused parameters. Unlike in DDP, these are all whose mean gradient is zero."""
        parameters: list[Any] = list(self._parameters.values())
        are_used = torch.stack([shard_of(each.grad).any().cpu() for each in parameters]).int()
        for parameter, is_used in zip(parameters, self._strategy.world.site.max(are_used).tolist(), strict=True):
            if not is_used:
                parameter.grad = None
