"""Reduces the gradients of ZeRO-1 and 2.

DeepSpeed's buckets have few owners, so sending one at a time would use the link in one direction. Instead, we take each gradient
before DeepSpeed's buckets get it, and add it inside the host. At the end of a step's last pass, all owners' sums travel at once.

At the end of every pass, the own partition's gradients are replayed: they go through DeepSpeed's buckets after all, without a
collective. So accumulating, offloading and the norm stay DeepSpeed's.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor

from disttrain.core.errors import UserError, ending_with_the_message
from disttrain.core.wrapping import replaced, wrapped
from disttrain.driver.full_shard.proof import prove_reduce_scatter, refuse_a_difference
from disttrain.driver.gain import BaselineTraffic
from disttrain.strategies.full_shard.exchange import FullShard
from disttrain.worlds.traffic import all_to_all_wire_bytes
from disttrain.worlds.world import InFlight
from disttrain.zero.backend import ring_bytes
from disttrain.zero.flat_groups import FlatGroup
from disttrain.zero.streams import ModelStreams
from disttrain.zero.support import library

BUCKET_ENTRIES = 2**26
"""So many entries of gradients are added inside the host at a time, while backward computes the next ones."""
NO_LAST_PASS = (
    "DeepSpeed is about to step with only this host's gradients, because the other hosts' still wait for the step's last pass: "
    "call engine.set_gradient_accumulation_boundary(True) before that pass, and not after it"
)


class _HostSums:
    """This host's part of the mean gradient, for the rows of a flat group that this process handles."""

    def __init__(self, group: FlatGroup, exchange: FullShard, dtype: torch.dtype) -> None:
        self.group = group
        self._exchange = exchange
        self._like = group.buffer.new_empty(0, dtype=dtype)
        self._gradient_bucket = exchange.gradient_bucket(group.rows(), self._like)
        self._own: Tensor | None = None  # [width], of this pass
        self._others: Tensor | None = None  # [H - 1, width], of this step

    def allocate(self) -> tuple[Tensor, Tensor]:
        if self._own is None:
            self._own = self._like.new_zeros(self.group.width)
        if self._others is None:
            self._others = self._like.new_zeros(self._exchange.hosts.num_hosts - 1, self.group.width)
        return self._own, self._others

    def add(self, parameter: Tensor, hosts_mean: Tensor) -> None:
        hosts = self._exchange.hosts
        for _, entries, host, columns in self.group.slices[parameter]:
            own, others = self.allocate()
            row = own if host == hosts.host else others[hosts.other_hosts.index(host)]
            row[columns].add_(hosts_mean[entries], alpha=1 / hosts.num_hosts)

    def take(self, sends: bool) -> Tensor:
        """Returns the own partition's sum since the last call. If it ``sends``, that includes the other hosts' whole step."""
        own, others = self.allocate()
        self._own = None
        if sends:
            self._others = None
            self._exchange.hosts.across.run(
                partial(self._gradient_bucket.add_received_, own, others, self._exchange.present_scale())
            )
        return own


class FlatGradients:
    """Averages the gradients of an ``engine`` until ``undo`` is closed. ``baseline`` counts DeepSpeed's own bytes."""

    def __init__(
        self, engine: Any, groups: Sequence[FlatGroup], exchange: FullShard, baseline: BaselineTraffic, undo: ExitStack
    ) -> None:
        optimizer = engine.optimizer
        self._engine = engine
        self._exchange = exchange
        self._baseline = baseline
        self._sent_dtype = optimizer.communication_data_type
        self._prove(groups[0].own.to(self._sent_dtype))
        dtype = torch.promote_types(self._sent_dtype, optimizer.gradient_accumulation_dtype)
        self._sums = [_HostSums(group, exchange, dtype) for group in groups]
        self._sums_of = {parameter: sums for sums in self._sums for parameter in sums.group.slices}
        self.sums_bytes = sum(group.copy.numel() for group in groups) * dtype.itemsize
        self._bucket: list[tuple[Tensor, Tensor]] = []  # parameters with their gradients
        self._bucket_entries = 0
        self._in_flight: tuple[list[Tensor], InFlight] | None = None  # the last bucket's parameters, and its mean
        self._streams = ModelStreams(engine.device)  # autograd runs a gradient's hook on the stream of its layer
        self._has_unsent_sums = False
        self._into_deepspeeds_bucket = optimizer.reduce_independent_p_g_buckets_and_remove_grads
        undo.enter_context(wrapped(optimizer, "reduce_independent_p_g_buckets_and_remove_grads", self._in_place_of_the_bucket))
        undo.enter_context(wrapped(optimizer, "independent_gradient_partition_epilogue", self._end_the_pass))
        undo.enter_context(wrapped(optimizer, "step", self._step))

    # --- inside the host -----------------------------------------------------------------------------------------------

    def _in_place_of_the_bucket(self, _: Any, parameter: Tensor, group_index: int) -> None:
        if getattr(parameter, "ds_grad_is_ready", True):  # DeepSpeed's tiled layers add to a gradient several times
            self._take_the_gradient(parameter)

    def _take_the_gradient(self, parameter: Tensor) -> None:
        if parameter.grad is None:
            return
        self._streams.note_the_current()
        self._bucket.append((parameter, parameter.grad.detach().reshape(-1)))
        self._bucket_entries += parameter.numel()
        self._has_unsent_sums = True
        parameter.grad = None
        if self._bucket_entries >= BUCKET_ENTRIES:
            with self._streams.joined():
                self._start_the_bucket()

    def _start_the_bucket(self) -> None:
        self._finish_the_last_bucket()
        if not self._bucket:
            return
        inside = self._exchange.hosts.inside
        if inside.size == 1:  # a mean would connect a communicator of one rank, which takes a GPU's memory
            for parameter, gradient in self._bucket:
                self._sums_of[parameter].add(parameter, gradient.to(self._sent_dtype))
        else:
            flat = torch.cat([gradient for _, gradient in self._bucket]).to(self._sent_dtype)
            self._in_flight = ([parameter for parameter, _ in self._bucket], inside.start_overlapping(inside.mean, flat[None]))
        num_bytes = self._bucket_entries * self._sent_dtype.itemsize
        self._baseline.num_bytes += ring_bytes("all_reduce", num_bytes, self._engine.device.type == "cuda")
        self._bucket = []
        self._bucket_entries = 0

    def _finish_the_last_bucket(self) -> None:
        if self._in_flight is None:
            return
        parameters, in_flight = self._in_flight
        self._in_flight = None
        with in_flight.borrowed() as means:
            for parameter, mean in zip(parameters, means[0].split([each.numel() for each in parameters]), strict=True):
                self._sums_of[parameter].add(parameter, mean)

    # --- between the hosts, and back into DeepSpeed --------------------------------------------------------------------

    def _end_the_pass(self, epilogue: Callable[[], None]) -> None:
        for parameter in self._sums_of:  # ZeRO-1 with overlap_comm leaves out those that only earlier passes have used
            self._take_the_gradient(parameter)
        sends = self._engine.is_gradient_accumulation_boundary()
        with self._streams.joined(), self._without_a_collective():
            self._start_the_bucket()
            self._finish_the_last_bucket()
            for sums in self._sums:
                self._replay(sums.group, sums.take(sends))
            epilogue()
        if sends:
            self._has_unsent_sums = False
            entries = sum(sums.group.buffer.numel() for sums in self._sums)
            self._baseline.cast_bytes += 2 * all_to_all_wire_bytes(2 * entries, self._exchange.hosts.num_hosts)

    def _replay(self, group: FlatGroup, own: Tensor) -> None:
        for parameter, entries, _, columns in group.slices_for(self._exchange.hosts.host):
            parameter.grad = torch.zeros_like(parameter)
            parameter.grad.view(-1)[entries] = own[columns]
            self._into_deepspeeds_bucket(parameter, group.index)

    @contextmanager
    def _without_a_collective(self) -> Iterator[None]:
        """Context in which DeepSpeed takes its buckets for reduced. Without ``reduce_scatter``, one function reduces them.

        With ``overlap_comm``, some versions would free a large gradient while their stream for reductions still copies it.
        """
        optimizer = self._engine.optimizer
        as_it_is = wrapped(optimizer, "gradient_reduction_w_predivide", lambda _, bucket, dtype: bucket)
        with replaced(optimizer, "reduce_scatter", False), replaced(optimizer, "overlap_comm", False), as_it_is:
            yield

    def _step(self, step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._has_unsent_sums:
            with ending_with_the_message():
                raise UserError(NO_LAST_PASS)
        return step(*args, **kwargs)

    # --- the proof -----------------------------------------------------------------------------------------------------

    def _prove(self, sample: Tensor) -> None:
        exchange = self._exchange
        prove_reduce_scatter(exchange, sample, 1 / exchange.world.size, self._by_deepspeed, library())
        mark = exchange.world.rank % 128 + 1  # every dtype has these integers
        bucket = sample.new_full((exchange.world.size,), mark)
        with self._without_a_collective():
            self._average_by_deepspeed(bucket)
        what = "" if (bucket == mark).all() else "it reduces its buckets in a way that disttrain does not know"
        refuse_a_difference(exchange, "reduce-scatter", library(), what)

    def _by_deepspeed(self, output: Tensor, sample: Tensor) -> None:
        with replaced(self._engine.optimizer, "reduce_scatter", False):  # the other way needs the parameters of a real bucket
            self._average_by_deepspeed(sample)
        output.copy_(sample.view(self._exchange.world.size, -1)[self._exchange.world.rank])

    def _average_by_deepspeed(self, bucket: Tensor) -> None:
        from deepspeed.accelerator import get_accelerator

        get_accelerator().synchronize()  # under overlap_comm, DeepSpeed reduces on a stream of its own
        self._engine.optimizer.average_tensor(bucket, bucket.dtype)
        get_accelerator().synchronize()
