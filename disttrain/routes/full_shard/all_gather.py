"""Replaces FSDP2's all-gather of a module by one from the host's copy, which has a part for each of FSDP's groups."""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import cache, partial
from typing import Any
from weakref import WeakKeyDictionary, ref

import torch
from torch import Tensor, nn
from torch.compiler import disable as uncompiled

from disttrain.core.cuda_graphs import refuse_a_captured_pass
from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import ending_with_the_message
from disttrain.core.formatting import readable_bytes
from disttrain.core.wrapping import UncopiedHook, replaced
from disttrain.routes.base import BaselineTraffic
from disttrain.routes.fsdp2.inner import FSDP2, FSDPGroup, ShardedParameter, default_all_gather, fsdp_groups_of
from disttrain.routes.shard_exchange.exchange import FullShard
from disttrain.routes.shard_exchange.passes import Passes
from disttrain.routes.shard_exchange.proof import prove_all_gather, refuse_a_difference
from disttrain.routes.shard_exchange.weights import CopiedShards, ShardFormat
from disttrain.worlds.traffic import all_to_all_wire_bytes

OTHER_MODEL = "note: the weights of another sharded model travel only if they change. Their copy takes {size} in each process"
_BY_MODULE = WeakKeyDictionary[nn.Module, "ref[GatheredWeights]"]()


class GatheredWeights:
    """Replaces the all-gathers of a ``module``'s FSDP groups until :meth:`close`. The module keeps this object alive.

    Args:
        exchanges: for each of FSDP's groups, the exchange among the processes that share it.
        baseline: counts the bytes that FSDP's own all-gathers would send.
        is_trained: if not, the first gather says what the copy takes.
        autocast_dtype: the dtype in which a config computes. Its matrices of float32 are gathered in that, embeddings too.
    """

    def __init__(
        self,
        module: nn.Module,
        exchanges: Mapping[FSDPGroup, FullShard],
        baseline: BaselineTraffic,
        is_trained: bool,
        autocast_dtype: torch.dtype | None = None,
    ) -> None:
        for fsdp_module in fsdp_modules_of(module):
            earlier = gathered_weights_of(fsdp_module)
            if earlier is not None:
                earlier.close()
        self.baseline = baseline
        self.is_trained = is_trained
        self.autocast_dtype = autocast_dtype
        self._undo = ExitStack()
        self._groups_of = cache(fsdp_groups_of)
        passes = {each: Passes(module, each, partial(self._parts_of, each)) for each in dict.fromkeys(exchanges.values())}
        self._gathers = {group: _AllGather(self, group, exchange, passes[exchange]) for group, exchange in exchanges.items()}
        self._has_gathered = False
        for exchange in passes if is_trained else ():
            exchange.refuse_a_copy_without_room(self.copy_bytes)
        for fsdp_group, gather in self._gathers.items():
            self._undo.enter_context(replaced(fsdp_group, "all_gather", gather))
            self._undo.enter_context(fsdp_group.around_gathering(gather.note_the_stream))
        for each in passes.values():
            each.watch(fsdp_modules_of(module), self._undo)
            self._undo.callback(each.copy.wait)
        refuse_a_capture = UncopiedHook(uncompiled(lambda *_: refuse_a_captured_pass()))
        for fsdp_module in fsdp_modules_of(module):
            self._undo.enter_context(fsdp_module.register_forward_pre_hook(refuse_a_capture, prepend=True))
            _BY_MODULE[fsdp_module] = ref(self)
            self._undo.callback(_BY_MODULE.pop, fsdp_module, None)

    def _parts_of(self, exchange: FullShard, module: nn.Module) -> list[CopiedShards]:
        """FSDP has set all of a module's groups up by now, because it has begun to gather one."""
        gathers = [self._gathers[fsdp_group] for fsdp_group in self._groups_of(module) if fsdp_group in self._gathers]
        return [gather.part() for gather in gathers if gather.exchange is exchange and gather.has_a_copy]

    def before_proving(self, exchange: FullShard) -> None:
        """A deleted model may still be found in some processes only. So another model's first collective is at a gather."""
        if not self.is_trained and not self._has_gathered:
            exchange.refuse_a_copy_without_room(self.copy_bytes)
            exchange.log_once(OTHER_MODEL.format(size=readable_bytes(self.copy_bytes)))
        self._has_gathered = True

    def close(self) -> None:
        """Gives FSDP its own all-gathers back, and frees the copy."""
        self._undo.close()
        self._gathers = {}

    @property
    def copy_bytes(self) -> int:
        """The memory that the copy takes in this process."""
        return sum(gather.copy_bytes for gather in self._gathers.values())

    @property
    def trained_entries(self) -> Counter[torch.dtype]:
        """The entries of this process's trained shards, by the dtype in which they travel."""
        entries = Counter[torch.dtype]()
        for fsdp_group, gather in self._gathers.items():
            for parameter, each in zip(fsdp_group.parameters, gather.formats(), strict=True):
                entries[each.kept] += each.numel * parameter.sharded.requires_grad
        return entries


class _AllGather:
    """Replaces FSDP's object for one group's all-gather. FSDP calls :meth:`allocate`, and then the object itself."""

    _part: CopiedShards | None = None
    _proven: tuple[torch.dtype, int] | None = None  # the dtype and the length of FSDP's input
    _callers_stream: Any

    def __init__(self, gathered: GatheredWeights, fsdp_group: FSDPGroup, exchange: FullShard, passes: Passes) -> None:
        self.exchange = exchange
        self._gathered = gathered
        self._fsdp_group = fsdp_group
        self._passes = passes
        self._original = fsdp_group.all_gather
        self._streams = torch.get_device_module(exchange.world.device)
        self._is_plain = gathers_plain_tensors(fsdp_group)
        self.has_a_copy = exchange.keeps_a_copy and self._is_plain

    def formats(self) -> list[ShardFormat]:
        return [ShardFormat(p.padded_size.numel(), p.gathered_dtype, self._kept_dtype(p)) for p in self._fsdp_group.parameters]

    def _kept_dtype(self, parameter: ShardedParameter) -> torch.dtype:
        is_rounded = parameter.gathered_dtype == torch.float32 and len(parameter.padded_size) > 1
        return (self._gathered.autocast_dtype if is_rounded else None) or parameter.gathered_dtype

    @property
    def copy_bytes(self) -> int:
        return self.exchange.hosts.num_hosts * sum(each.kept_bytes for each in self.formats()) * self.has_a_copy

    def part(self) -> CopiedShards:
        if self._part is None:
            self._part = self._new_part()
        return self._part

    def _new_part(self) -> CopiedShards:
        parameters = self._fsdp_group.parameters
        return CopiedShards(self.exchange.hosts, self.formats(), lambda index: parameters[index].flat_shard)

    def note_the_stream(self, unshard: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """In backward, FSDP's stream for gathers does not wait for the one on which the program writes."""
        self._callers_stream = self._streams.current_stream()
        unshard(*args, **kwargs)

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False) -> Any:
        exchange = self.exchange
        if not self._is_plain:
            exchange.log_once("note: weights of a tensor subclass, such as torchao's, keep FSDP's own all-gather")
        if not self._is_plain or group is not self._fsdp_group.process_group:  # reshard_after_forward may name a smaller group
            return self._original(output_tensor=output_tensor, input_tensor=input_tensor, group=group, async_op=async_op)
        # FSDP's ring leaves each host once.
        self._gathered.baseline.num_bytes += all_to_all_wire_bytes(output_tensor.nbytes, group.size())
        if self._proven != (input_tensor.dtype, len(input_tensor)):
            with ending_with_the_message():
                self._prove(input_tensor, group)
        rows = self._rows_of_the_copy() if self.has_a_copy else self._whole_rows(input_tensor)
        exchange.gather_inside_(output_tensor.view(torch.uint8).view(group.size(), -1), rows)
        return None

    def _rows_of_the_copy(self) -> Tensor:
        with self._streams.stream(self._callers_stream):
            part = self.part()
            self._passes.before_gathering([part])
        self._passes.copy.refresh(part)
        return part.bytes_of(range(len(part.formats)))

    def _whole_rows(self, own: Tensor) -> Tensor:
        """Without a copy, a config's matrices still travel in the dtype in which it computes."""
        if all(each.kept == each.dtype for each in self.formats()):
            return self.exchange.whole_rows(own.view(torch.uint8))
        part = self._new_part()
        for vector in part.vectors:
            vector.rows.copy_(self.exchange.whole_rows(vector.read()))
        return part.bytes_of(range(len(part.formats)))

    def _prove(self, own: Tensor, group: Any) -> None:
        exchange = self.exchange
        self._gathered.before_proving(exchange)
        what = "" if self._has_the_layout(own) else "it lays out the shards in a way that disttrain does not know"
        refuse_a_difference(exchange, "all-gather", FSDP2, what)
        if ("all-gather", own.dtype) not in exchange.proven:
            prove_all_gather(exchange, own, partial(self._by_fsdp, group), FSDP2)
            exchange.proven.add(("all-gather", own.dtype))
        if self._part is not None and self._part.formats != self.formats():  # the program has converted the model
            self._passes.copy.wait()
            self._part = None
        self._proven = (own.dtype, len(own))

    def _by_fsdp(self, group: Any, output: Tensor, own: Tensor) -> None:
        default_all_gather()(output_tensor=output, input_tensor=own, group=group)

    def _has_the_layout(self, own: Tensor) -> bool:
        """Returns whether FSDP's input has the very bytes of the shards that we read."""
        shards = [each.flat_shard.to(own.device, each.gathered_dtype).view(torch.uint8) for each in self._fsdp_group.parameters]
        return torch.equal(torch.cat(shards), own.view(torch.uint8))


def gathered_weights_of(module: nn.Module) -> GatheredWeights | None:
    """Returns the object that has replaced a sharded module's all-gathers, if there is one."""
    gathered = _BY_MODULE.get(module)
    return None if gathered is None else gathered()


def gathers_plain_tensors(fsdp_group: FSDPGroup) -> bool:
    return all(parameter.is_plain for parameter in fsdp_group.parameters)
