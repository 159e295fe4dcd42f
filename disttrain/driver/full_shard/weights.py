"""Replaces FSDP2's all-gather of a module by one from the host's copy, and tells that copy what happens to the weights.

Hooks of all optimizers say which shards a step has changed, and a hook of ``state_dict`` that they were saved. The first
all-gather of a forward pass looks for any other change, and lets the processes agree.
"""

from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, ref

import torch
from torch import Tensor, nn
from torch.compiler import disable as uncompiled
from torch.optim import Optimizer

from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import ending_with_the_message
from disttrain.core.formatting import readable_bytes
from disttrain.core.wrapping import UncopiedHook, replaced
from disttrain.driver.full_shard import fsdp_groups as fsdp
from disttrain.driver.full_shard.proof import prove_all_gather, refuse_a_difference
from disttrain.driver.gain import BaselineTraffic
from disttrain.driver.graph_capture import refuse_graph_capture
from disttrain.driver.inner_fsdp2 import FSDPGroup, default_all_gather, fsdp_groups_of
from disttrain.driver.optimizers.steps import stepped_ids, watch_steps
from disttrain.strategies.full_shard.exchange import FullShard
from disttrain.strategies.full_shard.messages import RowOfShards
from disttrain.strategies.full_shard.weights import WeightCopy
from disttrain.worlds.traffic import all_to_all_wire_bytes

COMPARED_ENTRIES = 4
"""So many entries of each shard show that FSDP's buffer has the layout that we expect."""
OTHER_MODEL = "note: the weights of another sharded model travel only if they change. Their copy takes {size} in each process"
_BY_MODULE = WeakKeyDictionary[nn.Module, "ref[GatheredWeights]"]()


class GatheredWeights:
    """Replaces the all-gathers of a ``module``'s FSDP groups until :meth:`close`. The module keeps this object alive.

    Args:
        exchanges: for each of FSDP's groups, the exchange among the processes that share it.
        baseline: counts the bytes that FSDP's own all-gathers would send.
        is_trained: if not, every change is sent exactly.
    """

    def __init__(
        self, module: nn.Module, exchanges: Mapping[FSDPGroup, FullShard], baseline: BaselineTraffic, is_trained: bool
    ) -> None:
        for fsdp_module in fsdp_modules_of(module):
            earlier = gathered_weights_of(fsdp_module)
            if earlier is not None:
                earlier.close()
        self.baseline = baseline
        self.is_trained = is_trained
        self._undo = ExitStack()
        self._gathers = {fsdp_group: _AllGather(self, fsdp_group, exchange) for fsdp_group, exchange in exchanges.items()}
        self._outermost: nn.Module | None = None  # the module whose forward pass runs now
        self._unchecked: list[_AllGather] = []  # its FSDP groups, until the first of them is gathered
        self._module = module
        for fsdp_group, gather in self._gathers.items():
            self._undo.enter_context(replaced(fsdp_group, "all_gather", gather))
        for fsdp_module in fsdp_modules_of(module):
            self._watch(fsdp_module)
        watch_steps(self._before_step, self._after_step, self._undo)

    def _watch(self, fsdp_module: nn.Module) -> None:
        gathers = [self._gathers[fsdp_group] for fsdp_group in fsdp_groups_of(fsdp_module) if fsdp_group in self._gathers]
        before = UncopiedHook(uncompiled(partial(self._before_forward, gathers)))
        self._undo.enter_context(fsdp_module.register_forward_pre_hook(before, prepend=True))  # before FSDP's
        self._undo.enter_context(
            fsdp_module.register_forward_hook(UncopiedHook(uncompiled(self._after_forward)), always_call=True)
        )
        self._undo.enter_context(fsdp_module.register_state_dict_pre_hook(UncopiedHook(partial(_note_a_save, gathers))))  # type: ignore[no-untyped-call]
        _BY_MODULE[fsdp_module] = ref(self)
        self._undo.callback(_BY_MODULE.pop, fsdp_module, None)

    def close(self) -> None:
        """Gives FSDP its own all-gathers back, and frees the copy."""
        self._undo.close()
        self._gathers = {}
        self._unchecked = []

    @property
    def copy_bytes(self) -> int:
        """The memory that the copy takes in this process, once every FSDP group has been gathered."""
        return sum(gather.copy_bytes for gather in self._gathers.values())

    def note_a_save(self) -> None:
        _note_a_save(self._gathers.values())

    # --- passes --------------------------------------------------------------------------------------------------------

    def _before_forward(self, gathers: list["_AllGather"], fsdp_module: nn.Module, _: Any) -> None:
        refuse_graph_capture()
        begins_a_pass = self._outermost is None or fsdp_module is self._module  # an interrupted pass has had no end
        if begins_a_pass and not _is_in_backward():
            self._outermost = fsdp_module
            self._unchecked = gathers

    def _after_forward(self, fsdp_module: nn.Module, *_: Any) -> None:
        if fsdp_module is self._outermost:
            self._outermost = None

    def check_before(self, gather: "_AllGather") -> None:
        """Looks for changes, once in a forward pass, and in each ``unshard()`` outside one. Backward keeps forward's weights."""
        if _is_in_backward():
            return
        gathers = [gather] if self._outermost is None else self._unchecked
        self._unchecked = []
        for exchange in dict.fromkeys(each.exchange for each in gathers):
            exchange.check(each.weights for each in gathers if each.exchange is exchange and each.weights is not None)

    # --- steps ---------------------------------------------------------------------------------------------------------

    def _before_step(self, optimizer: Optimizer) -> None:
        for weights, indices in self._stepped_by(optimizer):
            weights.before_step(indices)

    def _after_step(self, optimizer: Optimizer) -> None:
        self._outermost = None
        for weights, indices in self._stepped_by(optimizer):
            weights.after_step(indices)

    def _stepped_by(self, optimizer: Optimizer) -> Iterable[tuple[WeightCopy, list[int]]]:
        stepped = stepped_ids(optimizer)
        for fsdp_group, gather in self._gathers.items():
            indices = [index for index, each in enumerate(fsdp_group.parameters) if id(each.sharded) in stepped]
            if indices and gather.weights is not None:
                yield gather.weights, indices


class _AllGather:
    """Replaces FSDP's object for one group's all-gather. FSDP calls :meth:`allocate`, and then the object itself."""

    weights: WeightCopy | None = None

    def __init__(self, gathered: GatheredWeights, fsdp_group: FSDPGroup, exchange: FullShard) -> None:
        self.exchange = exchange
        self._gathered = gathered
        self._fsdp_group = fsdp_group
        self._original = fsdp_group.all_gather

    def _row(self) -> RowOfShards:
        parameters = self._fsdp_group.parameters
        dtypes = [each.gathered_dtype for each in parameters]
        return fsdp.row_of(parameters, [str(index) for index in range(len(parameters))], dtypes, self.exchange.world.size)

    def _shards(self) -> list[Tensor]:
        return [each.flat_shard for each in self._fsdp_group.parameters]

    @property
    def copy_bytes(self) -> int:
        has_a_copy = self.exchange.keeps_a_copy and fsdp.gathers_plain_tensors(self._fsdp_group)
        return self.exchange.hosts.num_hosts * sum(shard.nbytes for shard in self._row()) if has_a_copy else 0

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False) -> Any:
        if group is not self._fsdp_group.process_group:  # reshard_after_forward has left the weights in a smaller group
            return self._original(output_tensor=output_tensor, input_tensor=input_tensor, group=group, async_op=async_op)
        exchange = self.exchange
        self._gathered.check_before(self)
        if not fsdp.gathers_plain_tensors(self._fsdp_group):
            exchange.log_once("note: weights of a tensor subclass, such as torchao's, keep FSDP's own all-gather")
            return self._original(output_tensor=output_tensor, input_tensor=input_tensor, group=group, async_op=async_op)
        # FSDP's ring leaves each host once.
        self._gathered.baseline.num_bytes += all_to_all_wire_bytes(output_tensor.nbytes, group.size())
        if self.weights is None or self.weights.nbytes != input_tensor.nbytes:
            with ending_with_the_message():
                self.weights = self._new_weights(input_tensor, group)
        exchange.all_gather_(self.weights, output_tensor.view(group.size(), -1), input_tensor)
        return None

    def _new_weights(self, own: Tensor, group: Any) -> WeightCopy:
        exchange = self.exchange
        if not self._gathered.is_trained:
            exchange.log_once(OTHER_MODEL.format(size=readable_bytes(self._gathered.copy_bytes)))
        rows = [self._row()] * exchange.hosts.num_hosts
        weights = exchange.weight_copy(rows, self._shards, is_exact=not self._gathered.is_trained)
        what = "" if self._has_the_layout(weights, own) else "it lays out the shards in a way that disttrain does not know"
        refuse_a_difference(exchange, "all-gather", fsdp.FSDP2, what)
        if ("all-gather", own.dtype) not in exchange.proven:
            prove_all_gather(exchange, own, partial(self._by_fsdp, group), fsdp.FSDP2)
            exchange.proven.add(("all-gather", own.dtype))
        return weights

    def _by_fsdp(self, group: Any, output: Tensor, own: Tensor) -> None:
        default_all_gather()(output_tensor=output, input_tensor=own, group=group)

    def _has_the_layout(self, weights: WeightCopy, own: Tensor) -> bool:
        """Returns whether FSDP's input begins each shard where we expect it, with the tensor that we watch."""
        if weights.nbytes != own.nbytes:
            return False
        expected = []
        found = []
        for shard, parameter, offset in zip(weights.shards, self._fsdp_group.parameters, weights.offsets, strict=True):
            beginning = parameter.flat_shard[: min(COMPARED_ENTRIES, parameter.entries_before_padding)]
            expected.append(beginning.to(own.device, shard.dtype).view(torch.uint8))
            found.append(own.view(torch.uint8)[offset : offset + len(expected[-1])])
        return not (torch.cat(expected) != torch.cat(found)).any()


def gathered_weights_of(module: nn.Module) -> GatheredWeights | None:
    """Returns the object that has replaced a sharded module's all-gathers, if there is one."""
    gathered = _BY_MODULE.get(module)
    return None if gathered is None else gathered()


def _note_a_save(gathers: Iterable[_AllGather], *_: Any) -> None:
    for gather in gathers:
        if gather.weights is not None:
            gather.weights.note_a_save()


def _is_in_backward() -> bool:
    return torch._C._current_graph_task_id() >= 0
