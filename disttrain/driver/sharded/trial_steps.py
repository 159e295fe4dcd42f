"""Trial steps of a sharded model. They are computed and applied shard by shard.

With ``delay: 1``, the workers' mean gradient arrives a step late. The base class makes up for that by trial steps. `routing.py`
picks one of the classes here, which say where the tensors are: in FSDP's shards, or whole at their shard owners.
"""

from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.driver.in_step.trial_steps import Named, TrialSteps
from disttrain.driver.sharded.part import ShardedPart
from disttrain.routes.fsdp2.model import ShardedModel
from disttrain.strategies.base import Strategy


class TrialStepsOfShards(TrialSteps):
    """Serves a strategy whose vectors are laid out as this process's shards."""

    def __init__(self, module: nn.Module, strategy: Strategy, model: ShardedModel, undo: ExitStack) -> None:
        super().__init__(module, strategy, lambda: model.trained, undo)
        self._model = model

    def _weights(self) -> dict[str, Tensor]:
        self._model.reshard()  # FSDP may have kept gathered parameters, which would miss a change of the shards
        return super()._weights()


class ShardedTrialSteps(TrialStepsOfShards):
    """Serves a strategy that has whole parameters at their shard owners. All processes must make the same calls.

    The strategy's buffer, ``_late.trial``, is laid out by shard owners. But the step is added to shards, so this class has a
    second buffer, ``_shard_buffer``.
    """

    def __init__(self, module: nn.Module, strategy: Strategy, part: ShardedPart, undo: ExitStack) -> None:
        super().__init__(module, strategy, part.model, undo)
        self._part = part
        dtype = self._late.trial.dtype
        self._shard_buffer = {name: torch.zeros_like(shard, dtype=dtype) for name, shard in self._weights().items()}

    def _buffer(self) -> Named:
        return self._shard_buffer

    def _write_trial_step(self, optimizer: Optimizer, factor: Tensor | float, common: Named) -> None:
        """First fetches the gradients from the shard owners, whose ``trial`` holds them during the optimizer's step."""
        self._part.to_shards(self._late.trial, self._shard_buffer)
        super()._write_trial_step(optimizer, factor, common)

    def flush(self) -> None:
        """Moves the trial step into the strategy's state, for a checkpoint."""
        self._part.to_owners(self._shard_buffer, self._late.trial)

    def restore(self, saved: dict[str, Any]) -> None:
        """Also takes the trial step from the strategy's state."""
        super().restore(saved)
        self._part.to_shards(self._late.trial, self._shard_buffer)
