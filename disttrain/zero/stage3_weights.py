"""Replaces the all-gathers of ZeRO-3's passes by ones from the host's copy, and tells that copy what happens to the weights.

The copy has fixed groups, which a forward pass brings up to date in their order, one ahead of the group that it needs.
DeepSpeed's buckets for prefetching would not do as groups: they differ after a resume or an evaluation, and so would the result.

Passes gather by ``all_gather_coalesced``. Saving, ``GatheredParameters`` and the small parameters that DeepSpeed keeps whole, its
persistent ones, go through ``all_gather``, which stays DeepSpeed's and exact.

On a GPU, DeepSpeed lets each module wait for all that is on its stream for gathers. So that a module waits only for its own
weights, we have two other streams: one refreshes groups, and one gathers. Gathered weights get their memory from the computing
stream, which can reuse it at once. A module that runs on another stream waits for the computing one.
"""

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.compiler import disable as uncompiled

from disttrain.core.batching import in_batches
from disttrain.core.tensors import joined
from disttrain.core.wrapping import UncopiedHook, replaced, wrapped
from disttrain.driver.full_shard.proof import prove_all_gather, refuse_a_difference
from disttrain.driver.gain import BaselineTraffic
from disttrain.strategies.full_shard.exchange import FullShard
from disttrain.strategies.full_shard.weights import send_exactly_
from disttrain.zero.backend import ring_bytes
from disttrain.zero.stage3_shards import own_row, rows_of, shard_bytes, shard_entries, whole_parameters
from disttrain.zero.support import gatherer_of, library, trains

GROUP_ENTRIES = 2**28
"""A group ends once its parameters have so many entries."""
GROUPS_AHEAD = 1
"""So many groups travel while the modules of an earlier one compute."""
_GATHERED_INEXACTLY: set[int] = set()
"""The ``ds_id`` of each parameter whose last gather was from an inexact copy. One ``all_gather`` may be for several engines."""


class _CopiedParameters:
    """The parameters of one group of the copy.

    Attributes:
        refreshed: on a GPU, the event after which the copy may be read.
    """

    refreshed: Any = None

    def __init__(self, parameters: Sequence[Any], exchange: FullShard, is_trained: bool) -> None:
        self.parameters = parameters
        self.is_trained = is_trained
        self.is_exact = not is_trained or exchange.weight_compressor is None
        names = [str(index) for index in range(len(parameters))]
        rows = rows_of(parameters, names, [each.ds_tensor.dtype for each in parameters], exchange.hosts)
        self.weights = exchange.weight_copy(rows, lambda: [each.ds_tensor for each in parameters], self.is_exact)
        self._offsets = dict(zip(parameters, self.weights.offsets, strict=True))

    def copy_of(self, parameter: Any) -> Tensor:
        """Returns the bytes ``[H, n]`` of the shards that this process handles."""
        assert self.weights.copy is not None
        return self.weights.copy.narrow(1, self._offsets[parameter], shard_bytes(parameter))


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
        self._module = engine.module
        self._streams = torch.get_device_module(engine.device)  # on a CPU, they do nothing
        self._computing = self._streams.current_stream()
        self._refreshing = self._streams.Stream()
        self._gathering = self._streams.Stream()
        self._outermost: nn.Module | None = None  # the module whose forward pass runs now
        self._is_checked = False  # whether the processes have agreed in this pass on what the copy lacks
        self._unrefreshed = deque[_CopiedParameters]()  # the groups that have not got it yet
        parameters = list(engine.module.parameters())
        self._prove(parameters)
        self._copy_groups = _copy_groups_of(engine, exchange)
        self._copy_group_of = {parameter: copy_group for copy_group in self._copy_groups for parameter in copy_group.parameters}
        self.copy_bytes = exchange.hosts.num_hosts * sum(copy_group.weights.nbytes for copy_group in self._copy_groups)
        undo.callback(_release_the_inexact, parameters)
        undo.callback(self._wait_for_our_streams)
        self._watch(engine, undo)
        for parameter in parameters:
            undo.enter_context(replaced(parameter, "all_gather_coalesced", self._all_gather_coalesced))
            undo.enter_context(wrapped(parameter, "all_gather", partial(_all_gather_exactly, parameter)))

    def _watch(self, engine: Any, undo: ExitStack) -> None:
        before = UncopiedHook(uncompiled(self._before_forward))
        after = UncopiedHook(uncompiled(self._after_forward))
        for module in engine.module.modules():  # a program may call any of them directly
            undo.enter_context(module.register_forward_pre_hook(before, prepend=True))  # before DeepSpeed's
            undo.enter_context(module.register_forward_hook(after, always_call=True))
        undo.enter_context(wrapped(gatherer_of(engine).param_coordinator, "fetch_sub_module", uncompiled(self._fetch)))
        undo.enter_context(wrapped(engine, "save_checkpoint", self._begin_anew))
        undo.enter_context(wrapped(engine, "load_checkpoint", self._begin_anew))
        if trains(engine):
            undo.enter_context(wrapped(engine.optimizer, "step", self._step))

    # --- what happens to the weights -----------------------------------------------------------------------------------

    def _before_forward(self, module: nn.Module, _: Any) -> None:
        is_in_backward = torch._C._current_graph_task_id() >= 0  # activation checkpoints repeat a forward pass there
        if not is_in_backward and (self._outermost is None or module is self._module):  # an interrupted pass has had no end
            self._outermost = module
            self._computing = self._wait_for(self._computing)
            self._is_checked = False

    def _after_forward(self, module: nn.Module, *_: Any) -> None:
        if module is self._outermost:
            self._outermost = None
            self._computing.wait_stream(self._refreshing)  # the program may now write to the shards

    def _step(self, step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._computing = self._wait_for(self._computing)
        trained = [copy_group.weights for copy_group in self._copy_groups if copy_group.is_trained]
        while self._unrefreshed:  # otherwise the copy of an unused group would depend on what DeepSpeed has prefetched
            self._refresh_the_next()
        self._wait_for_our_streams()
        for weights in trained:
            weights.before_step(range(len(weights.shards)))
        result = step(*args, **kwargs)
        for weights in trained:
            weights.after_step(range(len(weights.shards)))
        self._outermost = None
        self._is_checked = False
        return result

    def _begin_anew(self, save_or_load: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        for copy_group in self._copy_groups:
            copy_group.weights.note_a_save()
        return save_or_load(*args, **kwargs)

    def _wait_for(self, stream: Any) -> Any:
        """Lets the current stream wait for another, and returns the current one."""
        current = self._streams.current_stream()
        if current != stream:
            current.wait_stream(stream)
        return current

    def _wait_for_our_streams(self) -> None:
        self._computing.wait_stream(self._refreshing)
        self._computing.wait_stream(self._gathering)

    def _check(self) -> None:
        """Waits until a pass gathers, because a process may make a pass alone with parameters that are whole already."""
        self._is_checked = True
        self._wait_for_our_streams()
        with self._streams.stream(self._computing):
            for copy_group in self._copy_groups:
                copy_group.weights.allocate(self._exchange.world.device)
            self._exchange.check(copy_group.weights for copy_group in self._copy_groups)
        self._refreshing.wait_stream(self._computing)
        self._unrefreshed = deque(self._copy_groups)

    def _refresh_up_to(self, copy_group: _CopiedParameters) -> None:
        """Refreshing all at once would delay the first gather, because nccl starts collectives in the order of their launches."""
        may_stay = max(0, len(self._copy_groups) - self._copy_groups.index(copy_group) - 1 - GROUPS_AHEAD)
        while len(self._unrefreshed) > may_stay:
            self._refresh_the_next()

    def _refresh_the_next(self) -> None:
        copy_group = self._unrefreshed.popleft()
        with self._streams.stream(self._refreshing):
            self._exchange.refresh(copy_group.weights, partial(own_row, copy_group.parameters, self._exchange.world.device))
        copy_group.refreshed = self._refreshing.record_event()

    # --- gathering -----------------------------------------------------------------------------------------------------

    def _fetch(self, fetch: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """Runs on a module's stream, in forward and in backward.

        DeepSpeed's stream for gathers must not do the waiting: the host waits for that one, and could no longer run ahead.
        """
        fetch(*args, **kwargs)
        self._wait_for(self._computing)

    def _all_gather_coalesced(self, parameters: Iterable[Any], safe_mode: bool = False, quantize: bool = False) -> _Gathering:
        if not self._is_checked:
            self._check()
        ordered = sorted(parameters, key=lambda each: each.ds_id)  # DeepSpeed's order differs between processes
        copied = [each for each in ordered if each in self._copy_group_of]
        others = [each for each in ordered if each not in self._copy_group_of]
        for copy_group in dict.fromkeys(self._copy_group_of[each] for each in copied):
            self._refresh_up_to(copy_group)
            self._gathering.wait_event(copy_group.refreshed)
        _GATHERED_INEXACTLY.update(each.ds_id for each in copied if not self._copy_group_of[each].is_exact)
        whole_bytes = self._exchange.world.size * sum(map(shard_bytes, ordered))
        self._baseline.num_bytes += ring_bytes("all_gather", whole_bytes, self._exchange.world.device.type == "cuda")
        return _Gathering(copied + others, self._start_gathering(copied, others))

    def _start_gathering(self, copied: list[Any], others: list[Any]) -> Callable[[], list[Tensor]]:
        """Returns a function that returns the whole parameters. The ``others`` come from their owners."""
        world = self._exchange.world
        with self._streams.stream(self._computing):
            buffer = torch.empty(world.size, sum(map(shard_bytes, copied + others)), dtype=torch.uint8, device=world.device)
        self._gathering.wait_stream(self._computing)  # which may still use that memory
        with self._streams.stream(self._gathering):
            rows = [self._copy_group_of[each].copy_of(each) for each in copied]
            if others:
                rows.append(self._exact_rows(others))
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

    def _exact_rows(self, parameters: Sequence[Any]) -> Tensor:
        """Returns the bytes ``[H, n]`` of parameters that have no copy, from their owners."""
        hosts = self._exchange.hosts
        own = own_row(parameters, self._exchange.world.device)

        def send() -> Tensor:
            rows = own.new_empty(hosts.num_hosts, len(own))
            send_exactly_(hosts, rows, own, [slice(0, len(own))])
            return rows

        rows: Tensor = hosts.across.run(send)
        return rows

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
        is_equal = torch.equal(ours.flatten().view(torch.uint8), parameter.data.flatten().view(torch.uint8))
        parameter.partition()
        refuse_a_difference(self._exchange, "all-gather", library(), "" if is_equal else "it puts a parameter together otherwise")


def _copy_groups_of(engine: Any, exchange: FullShard) -> list[_CopiedParameters]:
    """Leaves out persistent parameters that train. DeepSpeed gathers them exactly after each step, and a pass only at times."""
    if not exchange.keeps_a_copy:
        return []
    stepped = {each for group in engine.optimizer.fp16_groups for each in group} if trains(engine) else set()
    frozen = [each for each in engine.module.parameters() if each not in stepped]
    trained = [each for each in engine.module.parameters() if each in stepped and not each.ds_persist]
    return [
        _CopiedParameters(batch, exchange, is_trained)
        for parameters, is_trained in ((frozen, False), (trained, True))
        for batch in in_batches(parameters, lambda each: each.ds_numel, GROUP_ENTRIES)
    ]


def _all_gather_exactly(
    parameter: Any, all_gather: Callable[..., Any], /, param_list: Sequence[Any] | None = None, *args: Any, **kwargs: Any
) -> Any:
    """DeepSpeed's ``all_gather`` skips what is whole already, such as parameters that an evaluation has left."""
    _release_the_inexact([parameter] if param_list is None else param_list)
    return all_gather(param_list, *args, **kwargs)


def _release_the_inexact(parameters: Iterable[Any]) -> None:
    """Parameters that a running pass needs stay as they are."""
    for parameter in parameters:
        is_needed = parameter.ds_active_sub_modules or parameter.ds_status.name == "INFLIGHT"
        if parameter.ds_id in _GATHERED_INEXACTLY and not is_needed:
            _GATHERED_INEXACTLY.remove(parameter.ds_id)
            parameter.partition()
