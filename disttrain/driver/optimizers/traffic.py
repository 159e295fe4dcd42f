"""Checks and times a script's optimizer that sends in its step, as ZeRO and distributed versions of Muon and Shampoo do."""

from collections.abc import Collection
from contextlib import AbstractContextManager
from typing import Any

import torch.distributed as dist
from torch.optim import Optimizer

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.driver.model_state.in_vector import WeightsInVector
from disttrain.driver.model_state.weights import ModelWeights
from disttrain.optim import MatrixOptimizer
from disttrain.routes.collectives import TIMED_OR_SILENT, timing
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import rounds_of
from disttrain.worlds import TorchWorld
from disttrain.worlds.same_start import logs_for_host


class OptimizerTraffic:
    """Times the collectives of third-party ``optimizers``. Raises a UserError for one that cannot work with the ``weights``.

    It acts only among several fixed workers, and if the model is whole in this process.

    Attributes:
        may_send: whether any of the optimizers may send in its step.
    """

    def __init__(self, optimizers: Collection[Optimizer], weights: ModelWeights) -> None:
        strategy = weights.strategy
        self._strategy = strategy
        world = strategy.world
        foreign = [optimizer for optimizer in optimizers if not type(optimizer).__module__.startswith(TIMED_OR_SILENT)]
        # Otherwise the optimizer's bytes stay inside a shard group.
        sends_between_workers = weights.is_whole and world.size > 1 and not world.elastic
        self._foreign = foreign if sends_between_workers else []
        self.may_send = bool(self._foreign)
        self._has_warned_of_waiting = False
        for optimizer in self._foreign:
            _check_distributed_optimizer(optimizer, strategy)
            _check_bucket_views(optimizer, weights)
        for optimizer in optimizers:
            _check_sharded_matrix_optimizer(optimizer, strategy)

    def timing(self) -> AbstractContextManager[None]:
        """Context of the optimizer's step."""
        return timing(self._strategy.world.traffic, self._on_collective)

    def _on_collective(self) -> None:
        strategy = self._strategy
        workers_train_apart = not (strategy.averages_gradients or strategy.replicated)
        if workers_train_apart and not self._has_warned_of_waiting and logs_for_host(strategy.world):
            self._has_warned_of_waiting = True
            logger.warning(f"{type(self._foreign[0]).__name__} exchanges tensors in its step, so the workers wait for each other "
                           "there, although this strategy lets them train apart. Its bytes are counted. Use its version for a "
                           "single process")  # fmt: skip


def _check_sharded_matrix_optimizer(optimizer: Optimizer, strategy: Strategy) -> None:
    if not isinstance(optimizer, MatrixOptimizer) or optimizer.sharding is None or strategy.replicated:
        return
    host = optimizer.sharding.host
    if host.size > rounds_of(strategy).group_size or (isinstance(host, TorchWorld) and _train_apart(host.group, strategy)):
        raise UserError(f"after shard(), {type(optimizer).__name__} needs the same gradients on all workers, and under this "
                        'strategy they train apart: leave out shard(), or use the strategy "ddp" or "quantized"')  # fmt: skip


def _check_distributed_optimizer(optimizer: Any, strategy: Strategy) -> None:
    kinds = {kind.__name__ for kind in type(optimizer).__mro__}  # by name: the classes take half a second to import
    if "PostLocalSGDOptimizer" in kinds:
        raise UserError("PostLocalSGDOptimizer averages the weights itself: step the optimizer inside it, and use the strategy "
                        '"local_sgd", with period and warmup_steps')  # fmt: skip
    if "ZeroRedundancyOptimizer" not in kinds or strategy.replicated:
        return
    if _train_apart(optimizer.process_group, strategy):
        raise UserError("ZeroRedundancyOptimizer needs the same gradients on all workers, and sends the whole model in every "
                        'step: give each worker a plain optimizer, or use the strategy "ddp" or "compressed"')  # fmt: skip


def _train_apart(sharers: dist.ProcessGroup | None, strategy: Strategy) -> bool:
    """Returns whether any of the ``sharers`` of an optimizer's state is outside this worker's group."""
    world = strategy.world
    group = rounds_of(strategy).group_of(world.rank)
    if not isinstance(world, TorchWorld) or len(group) == 1:
        return dist.get_world_size(sharers) > len(group)
    return not set(_ranks_of(sharers)) <= {_ranks_of(world.group)[rank] for rank in group}


def _ranks_of(group: dist.ProcessGroup | None) -> list[int]:
    return dist.get_process_group_ranks(group or dist.group.WORLD)


def _check_bucket_views(optimizer: Optimizer, weights: ModelWeights) -> None:
    """Refuses an optimizer that moves the weights into buckets of its own, as it does again whenever a layer is unfrozen."""
    if getattr(optimizer, "parameters_as_bucket_view", False) and isinstance(weights, WeightsInVector):
        raise UserError("with parameters_as_bucket_view=True, ZeroRedundancyOptimizer keeps the weights in its own memory, and "
                        'so does this strategy: remove that option, or use "quantized" without a delay')  # fmt: skip
