"""Replaces all of ZeRO-3's all-gathers by ones from the host's copy.

Passes gather by ``all_gather_coalesced``. Saving, ``GatheredParameters`` and the small parameters that DeepSpeed keeps whole, its
persistent ones, go through ``all_gather``. The copy has fixed parts, which a forward pass brings up to date one ahead of the part
that it needs.

On a GPU, DeepSpeed lets each module wait for all that is on its stream for gathers. So that a module waits only for its own
weights, we have two other streams: one refreshes the copy, and one gathers. Gathered weights get their memory from the computing
stream, which can reuse it at once. A module that runs on another stream waits for the computing one.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import cache, cached_property, partial
from itertools import groupby
from typing import Any

import torch
from torch import Tensor, nn
from torch.compiler import disable as uncompiled

from disttrain.core.batching import in_batches
from disttrain.core.older_torch import streams_of
from disttrain.core.tensors import joined
from disttrain.core.wrapping import UncopiedHook, replaced, wrapped
from disttrain.routes.base import BaselineTraffic
from disttrain.routes.deepspeed.backend import ring_bytes
from disttrain.routes.deepspeed.gathered_parameters import skip_needless_broadcasts
from disttrain.routes.deepspeed.secondary_shards import SecondaryShards
from disttrain.routes.deepspeed.stage3_shards import own_row, shard_bytes, shard_entries, whole_parameters
from disttrain.routes.deepspeed.support import IN_BFLOAT16, gatherer_of, library, trains
from disttrain.routes.shard_exchange.exchange import FullShard
from disttrain.routes.shard_exchange.passes import Passes, is_in_backward
from disttrain.routes.shard_exchange.proof import prove_all_gather, refuse_a_difference
from disttrain.routes.shard_exchange.weights import CopiedShards, ShardFormat

PARTS_IN_A_MODEL = 32
"""A gather outside a pass looks for changes in whole parts, so even a small model has about so many."""
LEAST_ENTRIES = 2**20
MOST_ENTRIES = 2**28
"""A part ends once its parameters have a number of entries that lies between these."""
GATHERED_ENTRIES = 2**27
"""``all_gather`` takes about so many entries at a time. It needs their memory twice."""


class _Gathering:
    """Takes the place of DeepSpeed's handle of an all-gather. DeepSpeed waits for it once for each parameter."""

    def __init__(self, parameters: Sequence[Any], take: Callable[[], list[Tensor]]) -> None:
        self._parameters = parameters
        self._take: Callable[[], list[Tensor]] | None = take
        for parameter in parameters:
            parameter.ds_status = type(parameter.ds_status).INFLIGHT

    def wait(self, handle_dependency: bool = True) -> None:
        if self._take is None:
            return
        for parameter, whole in zip(self._parameters, self._take(), strict=True):
            parameter.data = whole
            parameter.ds_status = type(parameter.ds_status).AVAILABLE
        self._take = None


class Stage3Weights:
    """Replaces the gathers of an ``engine`` until ``undo`` is closed. ``baseline`` counts DeepSpeed's own bytes."""

    def __init__(self, engine: Any, exchange: FullShard, baseline: BaselineTraffic, undo: ExitStack) -> None:
        self._exchange = exchange
        self._baseline = baseline
        self._streams = streams_of(engine.device)
        self._computing = self._streams.current_stream()
        self._gathering = self._streams.Stream()
        self._passes = Passes(engine.module, exchange, cache(self._parts_of))
        parameters = list(engine.module.parameters())
        stepped = {each for group in engine.optimizer.fp16_groups for each in group} if trains(engine) else set()
        self.secondary_shards = SecondaryShards(engine, stepped, undo)
        self._prove(parameters)
        self._batches = _batches_of(parameters, stepped) if exchange.keeps_a_copy else []
        self.copy_bytes = exchange.hosts.num_hosts * sum(shard_bytes(each) for batch in self._batches for each in batch)
        exchange.refuse_a_copy_without_room(self.copy_bytes)
        entries = sum((Counter({each.ds_tensor.dtype: each.ds_numel}) for each in stepped), Counter[torch.dtype]())
        exchange.note_float32(entries, IN_BFLOAT16)
        self._replace(engine, parameters, undo)

    def _replace(self, engine: Any, parameters: Sequence[Any], undo: ExitStack) -> None:
        undo.callback(self._free_the_copy)
        skip_needless_broadcasts(_are_unchanged)
        note_the_stream = UncopiedHook(uncompiled(self._note_the_stream))
        for module in engine.module.modules():
            undo.enter_context(module.register_forward_pre_hook(note_the_stream, prepend=True))  # before DeepSpeed's
        self._passes.watch(engine.module.modules(), undo)  # and before that
        undo.enter_context(wrapped(gatherer_of(engine).param_coordinator, "fetch_sub_module", uncompiled(self._fetch)))
        for parameter in parameters:
            undo.enter_context(replaced(parameter, "all_gather_coalesced", self._all_gather_coalesced))
            if self._exchange.keeps_a_copy:
                undo.enter_context(wrapped(parameter, "all_gather", uncompiled(partial(self._all_gather, parameter))))

    # --- the copy ------------------------------------------------------------------------------------------------------

    @cached_property
    def _places(self) -> dict[Any, tuple[CopiedShards, int]]:
        """Each parameter's part of the copy, and its index there. The copy gets its memory at the first gather."""
        places: dict[Any, tuple[CopiedShards, int]] = {}
        for batch in self._batches:
            formats = [ShardFormat(shard_entries(each), each.ds_tensor.dtype, each.ds_tensor.dtype) for each in batch]
            with self._streams.stream(self._computing):
                part = CopiedShards(self._exchange.hosts, formats, partial(_shard_of, batch))
            places |= {parameter: (part, index) for index, parameter in enumerate(batch)}
        return places

    def _parts_of(self, module: nn.Module) -> list[CopiedShards]:
        return self._parts_with(each for each in module.parameters() if each in self._places)

    def _parts_with(self, parameters: Iterable[Any]) -> list[CopiedShards]:
        return list(dict.fromkeys(self._places[each][0] for each in parameters))

    def _rows_of(self, parameters: Sequence[Any]) -> list[Tensor]:
        """Returns the bytes ``[H, n]`` of the shards that this process handles, for the current stream."""
        rows = []
        for part, neighbours in groupby(parameters, lambda each: self._places[each][0]):
            self._passes.copy.refresh(part, ahead=self._passes.outermost is not None)
            rows.append(part.bytes_of(self._places[each][1] for each in neighbours))
        return rows

    # --- streams -------------------------------------------------------------------------------------------------------

    def _note_the_stream(self, module: nn.Module, _: Any) -> None:
        if module is self._passes.outermost and not is_in_backward():
            self._computing = self._wait_for(self._computing)

    def _wait_for(self, stream: Any) -> Any:
        """Lets the current stream wait for another, and returns the current one."""
        current = self._streams.current_stream()
        if current != stream:
            current.wait_stream(stream)
        return current

    def _free_the_copy(self) -> None:
        """This object is in a cycle of references, so the copy would stay until a garbage collection."""
        with self._streams.stream(self._computing):
            self._passes.copy.wait()
        self._computing.wait_stream(self._gathering)
        del self._passes
        vars(self).pop("_places", None)

    # --- gathering -----------------------------------------------------------------------------------------------------

    def _fetch(self, fetch: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """Runs on a module's stream, in forward and in backward.

        DeepSpeed's stream for gathers must not do the waiting: the host waits for that one, and could no longer run ahead.
        """
        fetch(*args, **kwargs)
        self._wait_for(self._computing)

    def _all_gather_coalesced(self, parameters: Iterable[Any], safe_mode: bool = False, quantize: bool = False) -> _Gathering:
        ordered = sorted(parameters, key=lambda each: each.ds_id)  # DeepSpeed's order differs between processes
        copied = [each for each in ordered if each in self._places]
        others = [each for each in ordered if each not in self._places]
        if copied:
            with self._streams.stream(self._computing):
                self._passes.before_gathering(self._parts_with(copied))
        self._count(self.secondary_shards.without(ordered))
        return _Gathering(copied + others, self._start_gathering(copied, others))

    def _all_gather(
        self,
        parameter: Any,
        all_gather: Callable[..., Any],
        /,
        param_list: Sequence[Any] | None = None,
        async_op: bool = False,
        hierarchy: int = 0,
    ) -> Any:
        """Like DeepSpeed's, it skips what is whole already. The list may also have parameters of other engines."""
        if async_op:  # DeepSpeed itself never asks for that
            return all_gather(param_list, async_op, hierarchy)
        missing = [each for each in ([parameter] if param_list is None else param_list) if each.ds_status.name == "NOT_AVAILABLE"]
        copied = [each for each in dict.fromkeys(missing) if each in self._places]
        others = [each for each in missing if each not in self._places]
        if copied:
            self._gather_now(copied)
        return others[0].all_gather(others) if others else None

    def _gather_now(self, parameters: Sequence[Any]) -> None:
        """Always looks for changes, because a program may have written to these parameters since the pass has begun."""
        self._computing.wait_stream(self._streams.current_stream())
        with self._streams.stream(self._computing):
            self._passes.look_before_a_write(self._parts_with(parameters))
        self._count(parameters)
        for batch in in_batches(parameters, lambda each: each.ds_numel, GATHERED_ENTRIES):
            _Gathering(batch, self._start_gathering(batch, [])).wait()
        self._wait_for(self._computing)

    def are_unchanged(self, parameters: Sequence[Any], rank: int) -> bool:
        """Returns whether the whole ``parameters`` of the process ``rank`` still have their shards' values."""
        if not all(each in self._places for each in parameters):
            return False
        world = self._exchange.world
        differs = False
        self._computing.wait_stream(self._streams.current_stream())
        with self._streams.stream(self._computing):
            self._passes.look_before_a_write(self._parts_with(parameters))
            for batch in in_batches(parameters, lambda each: each.ds_numel, GATHERED_ENTRIES):
                wholes = self._start_gathering(batch, [])()
                differs |= world.rank == rank and not all(map(_are_bitwise_equal, batch, wholes))
        self._wait_for(self._computing)
        return not self._exchange.hosts.in_any_process(differs)

    def _count(self, parameters: Sequence[Any]) -> None:
        world = self._exchange.world
        whole_bytes = world.size * sum(map(shard_bytes, parameters))
        self._baseline.num_bytes += ring_bytes("all_gather", whole_bytes, world.device.type == "cuda")

    def _start_gathering(self, copied: list[Any], others: list[Any]) -> Callable[[], list[Tensor]]:
        """Returns a function that returns the whole parameters. The ``others`` come from their owners."""
        world = self._exchange.world
        with self._streams.stream(self._computing):
            buffer = torch.empty(world.size, sum(map(shard_bytes, copied + others)), dtype=torch.uint8, device=world.device)
        self._gathering.wait_stream(self._computing)  # which may still use that memory
        with self._streams.stream(self._gathering):
            rows = self._rows_of(copied)
            if others:
                rows.append(self._exchange.whole_rows(own_row(others, world.device)))
            self._exchange.gather_inside_(buffer, joined(rows))
        return partial(self._take, copied + others, buffer, self._gathering.record_event(), self._computing)

    def _take(self, parameters: Sequence[Any], buffer: Tensor, gathered: Any, allocating: Any) -> list[Tensor]:
        """The buffer's memory is of the stream ``allocating``. An earlier pass on another stream may have prefetched it."""
        allocating.wait_event(gathered)
        with self._streams.stream(allocating):
            wholes = whole_parameters(parameters, buffer)
        if allocating != self._computing:
            self._computing.wait_stream(allocating)
        return wholes

    # --- the proof -----------------------------------------------------------------------------------------------------

    def _prove(self, parameters: Sequence[Any]) -> None:
        from deepspeed.comm import allgather_fn

        exchange = self._exchange
        are_as_expected = all(each.ds_tensor.shape == (shard_entries(each),) for each in parameters)
        what = "" if are_as_expected else "it lays out the shards in a way that disttrain does not know"
        refuse_a_difference(exchange, "all-gather", library(), what)
        prove_all_gather(exchange, parameters[0].ds_tensor.to(exchange.world.device), allgather_fn, library())
        matrices = [each for each in parameters if len(each.ds_shape) > 1 and each.ds_status.name == "NOT_AVAILABLE"]
        if matrices:
            self._prove_a_parameter(min(matrices, key=lambda each: each.ds_numel))

    def _prove_a_parameter(self, parameter: Any) -> None:
        [ours] = self._start_gathering([], [parameter])()
        parameter.all_gather_coalesced([parameter]).wait()
        is_equal = _are_bitwise_equal(parameter, ours)
        parameter.partition()
        refuse_a_difference(self._exchange, "all-gather", library(), "" if is_equal else "it puts a parameter together otherwise")


def _are_unchanged(parameters: Sequence[Any], rank: int) -> bool:
    weights = getattr(parameters[0].all_gather_coalesced, "__self__", None)
    return isinstance(weights, Stage3Weights) and weights.are_unchanged(parameters, rank)


def _are_bitwise_equal(parameter: Tensor, whole: Tensor) -> bool:
    are_alike = (parameter.shape, parameter.dtype, parameter.device) == (whole.shape, whole.dtype, whole.device)
    return are_alike and torch.equal(parameter.data.flatten().view(torch.uint8), whole.flatten().view(torch.uint8))


def _batches_of(parameters: Sequence[Any], stepped: set[Any]) -> list[list[Any]]:
    """Divides parameters into the copy's parts. Those that change, or are gathered, at different times are kept apart."""
    entries = sum(each.ds_numel for each in parameters) // PARTS_IN_A_MODEL
    limit = min(max(entries, LEAST_ENTRIES), MOST_ENTRIES)
    kinds: dict[tuple[bool, bool], list[Any]] = {}
    for parameter in parameters:
        kinds.setdefault((parameter in stepped, parameter.ds_persist), []).append(parameter)
    return [batch for alike in kinds.values() for batch in in_batches(alike, lambda each: each.ds_numel, limit)]


def _shard_of(parameters: Sequence[Any], index: int) -> Tensor:
    shard: Tensor = parameters[index].ds_tensor
    return shard
