"""The route of a model that FSDP2 shards over several hosts.

The program keeps its mesh. The route reads each FSDP group's own process group, so tensor and expert parallelism need nothing of
it. Other sharded models on the same processes, such as a frozen reference, get a copy of their weights too, which travels once.

In a step that accumulates gradients, the sums for other hosts wait for the last pass, if that is known: to ``attach``, or because
the loop has called FSDP's ``set_requires_all_reduce`` or ``set_is_last_backward``.
"""

from collections.abc import Sequence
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
from disttrain.core.errors import UserError, ending_with_the_message
from disttrain.core.wrapping import UncopiedHook
from disttrain.optim import MatrixOptimizer
from disttrain.routes.base import BaselineTraffic, LossScale, Route, RouteSetup, TrainingLoop
from disttrain.routes.fsdp2.inner import FSDPGroup, fsdp_groups_of, is_replaceable, sharded_modules
from disttrain.routes.full_shard.all_gather import GatheredWeights, gathered_weights_of
from disttrain.routes.full_shard.optimizers import MatrixOptimizers
from disttrain.routes.full_shard.reduce_scatter import Discards, ReduceScatter, refuse_own_collectives
from disttrain.routes.handshake import connect
from disttrain.routes.optimizer_steps import stepped_ids, watch_steps
from disttrain.routes.refusals import refuse_compiled_autograd, refuse_other_accelerators, refuse_what_needs_an_optimizer
from disttrain.routes.shard_exchange.exchange import EACH_PASS, FullShard, processes_per_host
from disttrain.routes.shard_exchange.passes import is_in_backward
from disttrain.strategies.every_step import InGroupsConfig
from disttrain.worlds import StackedWorld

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


def begin(module: nn.Module, setup: RouteSetup, undo: ExitStack) -> Route:
    """Connects the processes of each of the module's FSDP groups. If none is on several hosts, FSDP keeps its collectives."""
    config = setup.config
    refuse_what_needs_an_optimizer(config)
    assert isinstance(config, InGroupsConfig)
    exchanges = {}
    by_ranks = {_ranks_of(fsdp_group): fsdp_group for fsdp_group in fsdp_groups_of(module)}
    for ranks, fsdp_group in by_ranks.items():
        if len(ranks) < 2:
            continue
        world, seed = connect(fsdp_group.process_group, fsdp_group.device, setup)
        if processes_per_host(world, config) < world.size:
            refuse_other_accelerators(fsdp_group.device)
            refuse_compiled_autograd()
            exchanges[ranks] = FullShard(world, config, seed)
    return FullShardRoute(module, exchanges, setup.precision, undo) if exchanges else _OnOneHost(config.name)


class _OnOneHost(Route):
    def __init__(self, strategy: str) -> None:
        super().__init__(StackedWorld(1))
        self._strategy = strategy

    @property
    def description(self) -> str:
        return ON_ONE_HOST.format(name=self._strategy)


def _ranks_of(fsdp_group: FSDPGroup) -> tuple[int, ...]:
    group = fsdp_group.process_group
    return () if group is None else tuple(dist.get_process_group_ranks(group))


class FullShardRoute(Route):
    """Replaces FSDP's two collectives in a ``module``, until :meth:`close`. The module keeps this object alive.

    On a GPU, FSDP reduces in a thread of autograd, while the loop's thread waits. There is no lock.
    """

    baseline: BaselineTraffic
    _is_closed = False
    _loop: TrainingLoop | None = None
    _sharded_ids: set[int] | None = None  # until the next forward pass; a loop may have an optimizer for each parameter
    _can_defer: bool | None = None  # is decided in the first pass that is not a step's last

    def __init__(
        self, module: nn.Module, exchanges: dict[tuple[int, ...], FullShard], precision: str | None, undo: ExitStack
    ) -> None:
        self._module = module
        self._exchanges = exchanges
        self._first = next(iter(exchanges.values()))
        super().__init__(self._first.world, undo)
        self.baseline = BaselineTraffic("FSDP2", is_estimate=True, codes_weights=True)
        self._fsdp_groups = self._exchanges_of(module)
        self._seen = WeakSet[nn.Module]()  # the sharded modules of this process
        self._others = WeakSet[GatheredWeights]()
        self._has_a_new_pass = False  # whether a forward pass has begun since the last reduction
        self._passes = 0  # those that have added to the present gradients
        for fsdp_group in self._fsdp_groups:
            refuse_own_collectives(fsdp_group)
        self._weights = GatheredWeights(module, self._fsdp_groups, self.baseline, True, DTYPES.get(precision or ""))
        undo.callback(self._free_the_copies)
        self._first.note_float32(self._weights.trained_entries, IN_BFLOAT16 if precision is None else CONFIG_IN_BFLOAT16)
        self._discards = Discards()
        self._discards.scatters = [self._scatter_for(number, fsdp_group) for number, fsdp_group in enumerate(self._fsdp_groups)]
        self._optimizers = MatrixOptimizers(exchanges)
        watch_steps(self._before_step, self._after_step, self._undo)
        for fsdp_module in outermost(fsdp_modules_of(module)):
            self._undo.enter_context(fsdp_module.register_forward_pre_hook(UncopiedHook(uncompiled(self._before_forward))))
        self._include_other_models()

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
    def error_feedback(self) -> str:
        return "error feedback" if self._first.keeps_errors else ""

    def set_loss_scale(self, loss_scale: LossScale) -> None:
        device = self.world.device
        for exchange in self._exchanges.values():
            exchange.loss_scale = lambda: loss_scale(device)

    def _free_the_copies(self) -> None:
        self._is_closed = True
        for weights in [self._weights, *self._others]:
            weights.close()

    # --- other models --------------------------------------------------------------------------------------------------

    def _include_other_models(self) -> None:
        """Replaces the all-gathers of each new sharded model that has no route, if its processes are among ours."""
        new = [module for module in sharded_modules() if module not in self._seen]
        self._seen.update(new)
        for module in outermost(new) if self._first.keeps_a_copy else ():
            exchanges = self._exchanges_of(module)
            is_free = (
                all(is_replaceable(fsdp_group.all_gather) for fsdp_group in exchanges) and gathered_weights_of(module) is None
            )
            if exchanges and is_free:
                self._others.add(GatheredWeights(module, exchanges, self.baseline, is_trained=False))

    # --- passes --------------------------------------------------------------------------------------------------------

    def bind(self, loop: TrainingLoop) -> None:
        self._loop = loop

    def _before_forward(self, *_: Any) -> None:
        is_repeated = is_in_backward()  # as activation checkpoints do
        if not (is_repeated or self._is_closed):  # an earlier hook of this pass may have closed the route
            self._has_a_new_pass = True
            self._sharded_ids = None
            self._discards.before_forward()
            self._include_other_models()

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
        if self._can_defer is not False and reduces_in_fp16(reduced):  # all passes' sum would have to fit into one's buffer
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
        if self._discards.has_had_sums:
            self._discards.partial.refuse_writes()
        if isinstance(optimizer, MatrixOptimizer) and self._is_stepped_by(optimizer):
            self._optimizers.before_step(optimizer)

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
        errors = {name: state for exchange in self._exchanges.values() for name, state in exchange.state().items()}
        return errors | self._optimizers.state()

    def restore_process_state(self, saved: dict[str, Tensor]) -> None:
        errors = self._optimizers.restore(saved)
        for exchange in self._exchanges.values():
            exchange.restore(errors)


def outermost(modules: Sequence[nn.Module]) -> list[nn.Module]:
    """Returns those of the sharded ``modules`` that lie in no other."""
    inner = {fsdp_module for module in modules for fsdp_module in fsdp_modules_of(module)[1:]}
    return [module for module in modules if module not in inner]


def reduces_in_fp16(fsdp_group: FSDPGroup) -> bool:
    return any(each.sharded.requires_grad and each.reduced_dtype == torch.float16 for each in fsdp_group.parameters)
