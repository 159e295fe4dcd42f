"""``strategy.inner=fsdp``: a sharded worker whose processes are a group of consecutive ranks, and need not be those of a host.

It trains as under ``training.sharding=fsdp``. Only the module is prepared differently: every process builds it whole, and its
frozen parameters stay whole, so they may have 4 bits.
"""

import copy
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from disttrain.config import RunConfig
from disttrain.config.precision import Precision
from disttrain.core.admission import admit
from disttrain.core.dtensors import gathered, reshard
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.parameters import check_alike
from disttrain.driver.attachment import Attachment
from disttrain.routes.fsdp2.building import shard
from disttrain.routes.fsdp2.counting import count_exchanges
from disttrain.strategies import Strategy
from disttrain.training.builtin_loop.compute import Compute
from disttrain.training.builtin_loop.sharded_compute import ShardedCompute
from disttrain.training.worker.sharded_process import ShardedProcess
from disttrain.worlds.process.sharding import WorkerGroups, divide
from disttrain.worlds.same_start import sync_initial_state
from disttrain.worlds.shard_group import WAIT_FOR_THE_LEADER
from disttrain.worlds.sharded_world import ShardedWorld
from disttrain.worlds.traffic import Traffic


class GroupProcess(ShardedProcess):
    """One of the ``strategy.group_size`` processes that shard a model's trained parameters among them."""

    def _divide(self, config: RunConfig, hosts: Sequence[int]) -> WorkerGroups:
        group_size = len(hosts) // config.workers_of(len(hosts))
        groups = [rank // group_size for rank in range(len(hosts))]
        return divide(self._everybody, groups, WAIT_FOR_THE_LEADER, never_relays=True)

    def compute(self, device: torch.device) -> Compute:
        return ShardedCompute(device, self._shard_group, mesh=None)

    def prepare_module(
        self, config: RunConfig, module: nn.Module, optimizer: Optimizer | None, scaler: torch.amp.GradScaler | None
    ) -> None:
        if scaler is not None and scaler.is_enabled():
            raise UserError("strategy.inner=fsdp shows a GradScaler only a part of the gradients: compute in bfloat16 or "
                            "float32, or set strategy.inner=zero1")  # fmt: skip
        if optimizer is not None:
            raise UserError(
                f"strategy.inner=fsdp replaces the module's parameters by shards, and the {type(optimizer).__name__} that "
                "prepare() was given holds the old ones: choose one by optimizer.name, or set strategy.inner=zero1 or ddp"
            )

    def initialise(self, config: RunConfig, module: nn.Module) -> None:
        """Gives all processes the first one's weights, and shards them. The module moves to its device block by block."""
        config.initialise(module)
        with users_mistakes():
            admit(module, will_be_sharded=True)
            check_alike([(name, each) for name, each in module.named_parameters() if each.requires_grad])
            sync_initial_state(module, self._everybody)
            frozen = {each for each in module.parameters() if not each.requires_grad}
            for whole in (*frozen, *module.buffers()):
                whole.data = whole.data.to(self._device)
            self._empty_copy = _without_trained_weights(module)
            shard(module, self._mesh, ignored=frozen)

    def _attach(
        self, config: RunConfig, strategy: Strategy, world: ShardedWorld, module: nn.Module, precision: Precision
    ) -> Attachment:
        traffic = world.traffic if self._spans_hosts else Traffic()  # a run reports what leaves a host
        count_exchanges(module, self._mesh, traffic, rounded=precision.name == "bf16")
        return super()._attach(config, strategy, world, module, precision)

    def result(self, module: nn.Module) -> nn.Module:
        """Gathers the shards into a module like the script's, with whole parameters."""
        reshard(module)
        whole = self._empty_copy
        parameters, buffers = dict(module.named_parameters()), dict(module.named_buffers())
        for name, parameter in whole.named_parameters():
            parameter.data = gathered(parameters[name].detach())
        for name, buffer in whole.named_buffers():
            buffer.data = buffers[name]
        return whole.train(module.training)


def _without_trained_weights(module: nn.Module) -> nn.Module:
    """Returns a copy of a module whose trained parameters are empty. It shares the buffers and frozen parameters."""
    # deepcopy takes whatever its memo has under an object's id as that object's copy.
    memo: dict[int, Any] = {id(tensor): tensor for tensor in (*module.buffers(), *module.parameters())}
    memo |= {id(each): nn.Parameter(each.new_empty(0)) for each in module.parameters() if each.requires_grad}
    return copy.deepcopy(module, memo)
