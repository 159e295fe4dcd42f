"""The driver in each process of a worker whose model is sharded. By itself, it serves a run that has no other worker."""

import math
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.driver.attachment import Attachment
from disttrain.driver.sharded.crew import Crew
from disttrain.driver.sharded.model import ShardedModel
from disttrain.driver.stepping import SPOILED_WEIGHT
from disttrain.driver.weights import NO_MORE_PARAMETERS
from disttrain.errors import UserError
from disttrain.parameters import lay_out, shard_of
from disttrain.strategies.base import Strategy
from disttrain.worlds.world import World


class Sharded(Attachment):
    """Follows the steps of a ``model`` that is divided among a ``crew``. FSDP has averaged the gradients by then."""

    def __init__(self, module: nn.Module, strategy: Strategy, model: ShardedModel, crew: Crew) -> None:
        super().__init__(module, strategy)
        self._model, self._crew = model, crew
        self._is_spoiled = False
        self._forget = crew.task("forget", super().forget_the_optimizers_state)

    @classmethod
    def alone(cls, module: nn.Module, strategy: Strategy, crew: Crew, world: World) -> "Sharded":
        """Begins a strategy that has nothing to exchange, and so needs no vector."""
        model = ShardedModel(module, crew)
        strategy.begin(model.like.view(1, 0), lay_out(list(model.trained.items())), world)
        return cls(module, strategy, model, crew)

    def briefing(self) -> dict[str, Any]:
        """Returns what the first process has learned from the run at its start, and the others need to begin."""
        ns_dtypes = [group.get("ns_dtype") for group in self.optimizer.param_groups]
        return {"site": self.strategy.world.rank, "ns_dtypes": ns_dtypes}

    def reshard(self) -> None:
        self._model.reshard()

    def norm(self, gradients: list[Tensor]) -> Tensor:
        own = nn.utils.get_total_norm([shard_of(gradient) for gradient in gradients])
        norm = self._crew.sum(own.to("cpu", torch.float64).square()).sqrt()
        if not math.isfinite(norm):
            self._is_spoiled = self._crew.any(not all((shard.abs() < SPOILED_WEIGHT).all() for shard in self._model.shards))
        return norm

    def _keeps_own_buffers(self) -> bool:
        return self._crew.is_first and (self._crew.size > 1 or super()._keeps_own_buffers())

    def _has_spoiled_weights(self) -> bool:
        return self._is_spoiled

    def _widen_if_needed(self, step: int) -> None:
        known = {id(parameter) for parameter in self._model.trained.values()}
        if any(p.grad is not None and id(p) not in known for group in self.optimizer.param_groups for p in group["params"]):
            raise UserError(NO_MORE_PARAMETERS)

    def forget_the_optimizers_state(self) -> None:
        self._forget()

    def frozen(self) -> Mapping[str, Tensor]:
        return self._model.one_by_one(self._model.frozen)

    def pieces(self) -> dict[str, Tensor]:
        """Returns views of the strategy's state for the parameters that this process keeps."""
        return {}

    def spread_small_state(self) -> None:
        """Gives all processes the rest of the first one's state of the strategy."""
