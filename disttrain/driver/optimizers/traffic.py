"""Counts the bytes that a script's optimizer sends in its step, as ZeRO and distributed versions of Muon and Shampoo do."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist
from torch.optim import Optimizer

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.driver.collectives import counting
from disttrain.driver.model_state.in_vector import WeightsInVector
from disttrain.driver.model_state.weights import ModelWeights
from disttrain.optim import MatrixOptimizer
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import rounds_of
from disttrain.worlds.same_start import logs_for_host

COUNTED_OR_SILENT = ("torch.optim.", "disttrain.")
"""The packages whose optimizers send nothing, or count it themselves."""


class OptimizerTraffic:
    """Counts the collectives of third-party ``optimizers``. Raises a UserError for one that cannot work with the ``weights``.

    It acts only among several fixed workers, and if the model is whole in this process.

    Attributes:
        may_send: whether any of the optimizers may send in its step.
        sent_bytes: what they have sent from this worker so far.
    """

    def __init__(self, optimizers: Collection[Optimizer], weights: ModelWeights) -> None:
        strategy = weights.strategy
        self._strategy = strategy
        world = strategy.world
        foreign = [optimizer for optimizer in optimizers if not type(optimizer).__module__.startswith(COUNTED_OR_SILENT)]
        # Otherwise the optimizer's bytes stay inside a shard group.
        sends_between_workers = weights.is_whole and world.size > 1 and not world.elastic
        self._foreign = foreign if sends_between_workers else []
        self.may_send = bool(self._foreign)
        self.sent_bytes = 0
        self._has_counted = False  # in the present step
        self._has_warned_of_waiting = False
        self._has_warned_of_uncounted = False
        for optimizer in self._foreign:
            _check_distributed_optimizer(optimizer, strategy)
            _check_bucket_views(optimizer, weights)
        for optimizer in optimizers:
            _check_sharded_matrix_optimizer(optimizer, strategy)

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Context of the optimizer's step. It also warns of collectives that bypass the count, by the group's sequence number."""
        world = self._strategy.world
        group = getattr(world, "group", None)
        num_collectives = getattr(group, "_get_sequence_number_for_group", lambda: 0)
        before = num_collectives()
        self._has_counted = False
        with counting(world.traffic, self._on_collective):
            yield
        has_sent_uncounted = num_collectives() != before and not self._has_counted
        if has_sent_uncounted and not self._has_warned_of_uncounted and logs_for_host(world):
            self._has_warned_of_uncounted = True
            logger.warning(f"{type(self._foreign[0]).__name__} sends in its step, and these bytes cannot be counted. Only "
                           "calls that are written as torch.distributed.all_reduce(...) and the like can")  # fmt: skip

    def _on_collective(self, wire_bytes: int) -> None:
        strategy = self._strategy
        self.sent_bytes += wire_bytes
        self._has_counted = True
        workers_train_apart = not (strategy.averages_gradients or strategy.replicated)
        if workers_train_apart and not self._has_warned_of_waiting and logs_for_host(strategy.world):
            self._has_warned_of_waiting = True
            logger.warning(f"{type(self._foreign[0]).__name__} exchanges tensors in its step, so the workers wait for each other "
                           "there, although this strategy lets them train apart. Its bytes are counted. Use its version for a "
                           "single process")  # fmt: skip


def _check_sharded_matrix_optimizer(optimizer: Optimizer, strategy: Strategy) -> None:
    if not isinstance(optimizer, MatrixOptimizer) or optimizer.sharding is None or strategy.replicated:
        return
    if optimizer.sharding.host.size > rounds_of(strategy).group_size:
        raise UserError(f"after shard(), {type(optimizer).__name__} needs the same gradients on all workers, and under this "
                        'strategy they train apart: leave out shard(), or use the strategy "ddp" or "quantized"')  # fmt: skip


def _check_distributed_optimizer(optimizer: Any, strategy: Strategy) -> None:
    kinds = {kind.__name__ for kind in type(optimizer).__mro__}  # by name: the classes take half a second to import
    if "PostLocalSGDOptimizer" in kinds:
        raise UserError("PostLocalSGDOptimizer averages the weights itself: step the optimizer inside it, and use the strategy "
                        '"local_sgd", with period and warmup_steps')  # fmt: skip
    if "ZeroRedundancyOptimizer" not in kinds or strategy.replicated:
        return
    if dist.get_world_size(optimizer.process_group) > rounds_of(strategy).group_size:
        raise UserError("ZeroRedundancyOptimizer needs the same gradients on all workers, and sends the whole model in every "
                        'step: give each worker a plain optimizer, or use the strategy "ddp" or "compressed"')  # fmt: skip


def _check_bucket_views(optimizer: Optimizer, weights: ModelWeights) -> None:
    """Refuses an optimizer that moves the weights into buckets of its own, as it does again whenever a layer is unfrozen."""
    if getattr(optimizer, "parameters_as_bucket_view", False) and isinstance(weights, WeightsInVector):
        raise UserError("with parameters_as_bucket_view=True, ZeroRedundancyOptimizer keeps the weights in its own memory, and "
                        'so does this strategy: remove that option, or use "quantized" without a delay')  # fmt: skip
