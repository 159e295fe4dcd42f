"""The gradients of a step, for a route that takes them from the parameters. Unlike DDP's buckets, these may lack some."""

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from disttrain.core.complex_pairs import gradient_as_reals
from disttrain.core.dtensors import shard_of
from disttrain.core.errors import UserError
from disttrain.strategies.base import Strategy
from disttrain.worlds.shards import placed_like


class StepGradients:
    """The gradients that a ``strategy`` averages. ``parameters`` returns the trained ones, by name."""

    def __init__(self, strategy: Strategy, parameters: Callable[[], Mapping[str, Tensor]]) -> None:
        self._strategy = strategy
        self._trained = parameters

    @property
    def parameters(self) -> Mapping[str, Tensor]:
        return self._trained()

    @property
    def weight(self) -> float:
        """This worker's weight in the mean."""
        weights = self._strategy.context.gradient_weights
        return 1.0 if weights is None else float(weights)

    def of(self, name: str) -> Tensor:
        """Returns a parameter's gradient. A missing one becomes zero."""
        parameter = self.parameters[name]
        if parameter.grad is None:
            parameter.grad = torch.zeros_like(parameter)
        return gradient_as_reals(parameter)

    def present(self) -> list[Tensor]:
        return [parameter.grad for parameter in self.parameters.values() if parameter.grad is not None]

    def missing(self) -> list[str]:
        return [name for name, parameter in self.parameters.items() if parameter.grad is None]

    def before_exchange(self, has_gradients: bool, missing: list[str]) -> None:
        """Refuses a step with ``missing`` gradients. A worker that has not trained in it gets the weight 0 in the mean."""
        strategy = self._strategy
        if not has_gradients:
            if strategy.work is not None:  # None: all workers count equally
                strategy.work = torch.zeros_like(strategy.work)
        elif missing and not strategy.context.find_unused_parameters:
            fix = "freeze it, or set the strategy's find_unused_parameters"
            if torch._C._current_graph_task_id() >= 0:  # the step was called during backward
                fix = "step after backward, not in its hooks, or use a strategy with rounds, such as co2"
            raise UserError(f"{missing[0]} has no gradient in this step: {fix}")

    def drop_unless(self, are_kept: bool) -> None:
        if not are_kept:
            for parameter in self.parameters.values():
                parameter.grad = None

    def drop_zeros(self) -> None:
        """Sets ``grad=None`` in unused parameters. Unlike in DDP, these are all whose mean gradient is zero."""
        parameters: list[Any] = list(self.parameters.values())
        gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in parameters]
        norms = torch._foreach_norm([shard_of(gradient) for gradient in gradients], 1)
        used_here = torch.stack(norms).ne(0).cpu().int()  # one read from the GPU for all
        used_in_any_shard = self._strategy.world.shard_group.max(used_here).tolist()
        for parameter, is_used in zip(parameters, used_in_any_shard, strict=True):
            if not is_used:
                parameter.grad = None


class ShardGradients(StepGradients):
    """The gradients of a process's own shards."""

    def of(self, name: str) -> Tensor:
        """Returns the contiguous memory of a parameter's gradient in this process. A missing gradient becomes zero."""
        parameter: Any = self.parameters[name]
        gradient: Any = torch.zeros_like(parameter) if parameter.grad is None else placed_like(parameter.grad, parameter)
        if not gradient.to_local().is_contiguous():
            gradient = torch.zeros_like(parameter).copy_(gradient)
        if gradient is not parameter.grad:
            parameter.grad = gradient
        return gradient.to_local()
