"""Torch's own communication hooks for DDP as strategies, to compare ours with.

    disttrain train configs/quickstart.yaml --workers 2 imports=[simulations.benchmarks.torch_hooks] \\
        strategy.name=torch_hook strategy.hook=power_sgd

A simulation has no DDP, so these need processes.
"""

from __future__ import annotations

from typing import Any, ClassVar, Literal

import torch
import torch.distributed as dist
from pydantic import Field
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

from disttrain.core.parameters import Layout
from disttrain.routes.ddp.route import DDPRoute
from disttrain.strategies import strategies
from disttrain.strategies.every_step import DDP, GradientConfig
from disttrain.worlds.traffic import all_reduce_wire_bytes
from disttrain.worlds.world import World

WARM_UP_STEPS = 2
"""Steps in which PowerSGD sends everything. Torch needs them."""


class TorchHook(DDP):
    def __init__(self, config: TorchHookConfig) -> None:
        super().__init__(config)
        if config.hook == "power_sgd":  # with several buckets, its messages mix under gloo, and the workers abort
            dist._DEFAULT_FIRST_BUCKET_BYTES = 2**30  # type: ignore[attr-defined]

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self._state = PowerSGDState(None, self.config.rank, start_powerSGD_iter=WARM_UP_STEPS)

    def start(self, bucket: Any) -> torch.futures.Future[Tensor]:
        """Averages a bucket of gradients, and counts the bytes by the formula for all-reduces."""
        numel, state = bucket.buffer().numel(), self._state
        if self.config.hook != "power_sgd":
            self._count(2 * numel)
            return getattr(default_hooks, f"{self.config.hook}_compress_hook")(None, bucket)
        compresses, before = state.iter >= WARM_UP_STEPS, state.total_numel_after_compression
        future = powerSGD_hook(state, bucket)
        self._count(4 * (state.total_numel_after_compression - before if compresses else numel))
        return future

    def _count(self, payload_bytes: int) -> None:
        self.world.traffic.add(payload_bytes, all_reduce_wire_bytes(payload_bytes, self.world.size))


@strategies.register
class TorchHookConfig(GradientConfig):
    name: Literal["torch_hook"] = "torch_hook"
    runs: ClassVar = TorchHook
    hook: Literal["fp16", "bf16", "power_sgd"] = "power_sgd"
    rank: int = Field(4, ge=1)


def start(hook: DDPRoute, bucket: Any) -> torch.futures.Future[Tensor]:
    strategy = hook.strategy
    return strategy.start(bucket) if isinstance(strategy, TorchHook) else ours(hook, bucket)


ours = DDPRoute._start_mean
DDPRoute._start_mean = start  # type: ignore[method-assign]
