"""The route of a model that FSDP2 shards over several hosts. Every entry point builds it by :func:`route_for_a_full_shard`.

The program keeps its mesh. The route reads each FSDP group's own process group, so tensor and expert parallelism need nothing of
it. Other sharded models on the same processes, such as a frozen reference, get a copy of their weights too, which travels once.

In a step that accumulates gradients, the sums for other hosts wait for the last pass, if that is known: to ``attach``, or because
the loop has called FSDP's ``set_requires_all_reduce`` or ``set_is_last_backward``.
"""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from weakref import WeakSet

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.compiler import disable as uncompiled
from torch.optim import Optimizer

from disttrain.compression.base import DTYPES
from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import UserError, ending_with_the_message, users_mistakes
from disttrain.core.parameters import exchange_device
from disttrain.core.wrapping import UncopiedHook
from disttrain.optim import MatrixOptimizer
from disttrain.routes.account import BaselineTraffic
from disttrain.routes.base import GradientRoute, TrainingLoop
from disttrain.routes.fsdp2.inner import FSDPGroup, fsdp_groups_of, sharded_modules
from disttrain.routes.full_shard import fsdp_groups as fsdp
from disttrain.routes.full_shard.all_gather import GatheredWeights, gathered_weights_of
from disttrain.routes.full_shard.reduce_scatter import Discards, ReduceScatter
from disttrain.routes.handshake import handshake_for_attach
from disttrain.routes.optimizer_steps import stepped_ids, watch_steps
from disttrain.routes.program_traffic import ranks_nearby
from disttrain.routes.refusals import refuse_compiled_autograd, refuse_other_accelerators
from disttrain.routes.shard_exchange.exchange import EACH_PASS, FullShard, processes_per_host
from disttrain.routes.shard_exchange.passes import is_in_backward
from disttrain.strategies.every_step import InGroupsConfig
from disttrain.worlds import TorchWorld
from disttrain.worlds.process.rendezvous import prepare_gloo
from disttrain.worlds.traffic import Traffic

ON_ONE_HOST = (
    "the model is sharded inside one host, so FSDP keeps its own collectives, and {name} changes nothing. To compress on a slow "
    "bus too, set strategy.group_size=1, or to the number of GPUs that have a fast link and may share a copy of the weights"
)
LAST_PASS_UNKNOWN = (
    "the last pass of a step is not known. To send them once, call model.set_requires_all_reduce(False) before the earlier "
    "passes, and (True) before the last"
)
IN_FP16 = "their sum could overflow in fp16. To send them once, give the MixedPrecisionPolicy reduce_dtype=torch.float32"
IN_BFLOAT16 = "give fully_shard a MixedPrecisionPolicy with param_dtype=torch.bfloat16"
CONFIG_IN_BFLOAT16 = f"set training.precision=bf16. In a script with Run, shard the model yourself, and {IN_BFLOAT16}"
NO_LAST_PASS = (
    "the optimizer has stepped with only this host's gradients, because the other hosts' still wait for the step's last pass: "
    "call model.set_requires_all_reduce(True) and model.set_is_last_backward(True) before that pass"
)
OPTIMIZER_SENDS = (
    "note: {name} needs whole matrices, so it sends their gradients and updates between the hosts by itself, uncompressed. That "
    "costs more bytes than the strategy's. If a host can hold the model's state, a hybrid mesh avoids it"
)


def route_for_a_full_shard(
    module: nn.Module, config: InGroupsConfig, traffic: Traffic, seed: int = 0, precision: str | None = None
) -> "FullShardRoute | None":
    """Returns the route for a module without replicas, which counts into ``traffic``; None if no FSDP group is on several hosts.

    All processes that share the module must call it. Only a config's run has a ``precision``, which is that of its autocast.
    """
    by_ranks: dict[tuple[int, ...], FullShard | None] = {}
    for fsdp_group in fsdp_groups_of(module):
        ranks = _ranks_of(fsdp_group)
        if len(ranks) > 1 and ranks not in by_ranks:
            by_ranks[ranks] = _connect(fsdp_group, config, traffic, seed)
    exchanges = {ranks: exchange for ranks, exchange in by_ranks.items() if exchange is not None}
    return FullShardRoute(module, exchanges, traffic, precision) if exchanges else None


def _connect(fsdp_group: FSDPGroup, config: InGroupsConfig, traffic: Traffic, seed: int) -> FullShard | None:
    group = fsdp_group.process_group
    prepare_gloo(group)
    world = TorchWorld(group, traffic=traffic, device=exchange_device(fsdp_group.device))
    spans_hosts = traffic.spans_hosts
    handshake_for_attach(world, None, config, steps=None, seed=seed)
    traffic.spans_hosts |= spans_hosts  # an earlier FSDP group may span hosts, even if this one does not
    with users_mistakes(f"strategy {config.name}: "):
        config.check_world(world.size)
    if processes_per_host(world, config) == world.size:
        return None
    refuse_other_accelerators(fsdp_group.device)
    refuse_compiled_autograd()
    return FullShard(world, config, seed)


def _ranks_of(fsdp_group: FSDPGroup) -> tuple[int, ...]:
    group = fsdp_group.process_group
    return () if group is None else tuple(dist.get_process_group_ranks(group))


class FullShardRoute(GradientRoute):
    """Replaces FSDP's two collectives in a ``module``, until :meth:`close`. The module keeps this object alive.

    On a GPU, FSDP reduces in a thread of autograd, while the loop's thread waits. There is no lock.
    """

    baseline: BaselineTraffic
    _is_closed = False
    _loop: TrainingLoop | None = None
    _sharded_ids: set[int] | None = None  # until the next forward pass; a loop may have an optimizer for each parameter
    _can_defer: bool | None = None  # is decided in the first pass that is not a step's last

    def __init__(
        self, module: nn.Module, exchanges: dict[tuple[int, ...], FullShard], traffic: Traffic, precision: str | None
    ) -> None:
        self._module = module
        self._exchanges = exchanges
        self._first = next(iter(exchanges.values()))
        self._undo = ExitStack()
        self.traffic = traffic
        self.nearby = ranks_nearby(self._first.world)
        self.baseline = BaselineTraffic("FSDP2", is_estimate=True)
        self._fsdp_groups = self._exchanges_of(module)
        self._seen = WeakSet[nn.Module]()  # the sharded modules of this process
        self._others = WeakSet[GatheredWeights]()
        self._has_a_new_pass = False  # whether a forward pass has begun since the last reduction
        self._passes = 0  # those that have added to the present gradients
        for fsdp_group in self._fsdp_groups:
            fsdp.refuse_own_collectives(fsdp_group)
        self._weights = GatheredWeights(module, self._fsdp_groups, self.baseline, True, DTYPES.get(precision or ""))
        self._first.note_float32(self._weights.trained_entries, IN_BFLOAT16 if precision is None else CONFIG_IN_BFLOAT16)
        self._discards = Discards()
        self._discards.scatters = [self._scatter_for(number, fsdp_group) for number, fsdp_group in enumerate(self._fsdp_groups)]
        watch_steps(self._before_step, self._after_step, self._undo)
        for fsdp_module in fsdp.outermost(fsdp_modules_of(module)):
            self._undo.enter_context(fsdp_module.register_forward_pre_hook(UncopiedHook(uncompiled(self._before_forward))))

    def _scatter_for(self, number: int, fsdp_group: FSDPGroup) -> ReduceScatter:
        names = [f"parameter {index} of block {number}" for index in range(len(fsdp_group.parameters))]
        exchange = self._fsdp_groups[fsdp_group]
        return ReduceScatter(fsdp_group, names, exchange, self._defers, self._discards, self.baseline, self._undo)

    def _exchanges_of(self, module: nn.Module) -> dict[FSDPGroup, FullShard]:
        ranks = {fsdp_group: _ranks_of(fsdp_group) for fsdp_group in fsdp_groups_of(module)}
        return {fsdp_group: self._exchanges[ranks[fsdp_group]] for fsdp_group in ranks if ranks[fsdp_group] in self._exchanges}

    @property
    def description(self) -> str:
        return self._first.description(self._weights.copy_bytes)

    @property
    def keeps_errors(self) -> bool:
        return self._first.keeps_errors

    def follow_the_scale(self, loss_scale: Callable[[torch.device], Tensor | float]) -> None:
        device = self._first.world.device
        for exchange in self._exchanges.values():
            exchange.loss_scale = lambda: loss_scale(device)

    def close(self) -> None:
        """Gives FSDP its own collectives back, and frees the copies."""
        self._is_closed = True
        self._undo.close()
        for weights in [self._weights, *self._others]:
            weights.close()

    # --- other models --------------------------------------------------------------------------------------------------

    def include_other_models(self) -> None:
        """Replaces the all-gathers of each new sharded model that has no route, if its processes are among ours."""
        new = [module for module in sharded_modules() if module not in self._seen]
        self._seen.update(new)
        for module in fsdp.outermost(new) if self._first.keeps_a_copy else ():
            exchanges = self._exchanges_of(module)
            is_free = (
                all(fsdp.is_replaceable(fsdp_group.all_gather) for fsdp_group in exchanges)
                and gathered_weights_of(module) is None
            )
            if exchanges and is_free:
                self._others.add(GatheredWeights(module, exchanges, self.baseline, is_trained=False))

    # --- passes --------------------------------------------------------------------------------------------------------

    def follow(self, loop: TrainingLoop) -> None:
        self._loop = loop

    def _before_forward(self, *_: Any) -> None:
        is_repeated = is_in_backward()  # as activation checkpoints do
        if not (is_repeated or self._is_closed):  # an earlier hook of this pass may have closed the route
            self._has_a_new_pass = True
            self._sharded_ids = None
            self._discards.before_forward()
            self.include_other_models()

    def _defers(self, fsdp_group: FSDPGroup) -> bool:
        """Runs before each reduction, and returns whether its sums for other hosts are deferred to a later pass."""
        if self._has_a_new_pass:
            self._has_a_new_pass = False
            accumulates = any(each.sharded.grad is not None for each in fsdp_group.parameters)
            self._passes = self._passes + 1 if accumulates else 1
        loop = self._loop
        is_last = fsdp_group.is_in_a_last_pass and (loop is None or (loop.completes and not loop.accumulates()))
        return not is_last and self._may_defer(fsdp_group)

    def _may_defer(self, reduced: FSDPGroup) -> bool:
        if self._can_defer is not False and fsdp.reduces_in_fp16(reduced):  # all passes' sum would have to fit into one's buffer
            self._first.log_once(EACH_PASS.format(reason=IN_FP16))
            self._can_defer = False
        if self._can_defer is None:
            parameters = [each for fsdp_group in self._fsdp_groups for each in fsdp_group.parameters]
            entries = sum(each.padded_size.numel() for each in parameters if each.sharded.requires_grad)
            fits = [exchange.can_defer(entries, self._weights.copy_bytes) for exchange in self._exchanges.values()]
            self._can_defer = all(fits)
        return self._can_defer

    # --- steps ---------------------------------------------------------------------------------------------------------

    def _is_stepped_by(self, optimizer: Optimizer) -> bool:
        if self._sharded_ids is None:
            self._sharded_ids = {id(each.sharded) for fsdp_group in self._fsdp_groups for each in fsdp_group.parameters}
        return not self._sharded_ids.isdisjoint(stepped_ids(optimizer))

    def _before_step(self, optimizer: Optimizer) -> None:
        self._discards.partial.refuse_writes()
        if isinstance(optimizer, MatrixOptimizer) and self._is_stepped_by(optimizer):
            self._first.log_once(OPTIMIZER_SENDS.format(name=type(optimizer).__name__))

    def _after_step(self, optimizer: Optimizer) -> None:
        if not self._is_stepped_by(optimizer):
            return
        if self._passes > 1 and self._can_defer is None:
            self._first.log_once(EACH_PASS.format(reason=LAST_PASS_UNKNOWN))
        self._passes = 0
        if any(exchange.has_deferred_sums for exchange in self._exchanges.values()) and self._discards.lack_sums():
            with ending_with_the_message():
                raise UserError(NO_LAST_PASS)

    # --- checkpoints ---------------------------------------------------------------------------------------------------

    def process_state(self) -> dict[str, Tensor]:
        return {name: state for exchange in self._exchanges.values() for name, state in exchange.state().items()}

    def restore_process_state(self, saved: dict[str, Tensor]) -> None:
        for exchange in self._exchanges.values():
            exchange.restore(saved)
