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
from disttrain.routes.base import BaselineTraffic
from disttrain.routes.deepspeed.accumulated import AccumulatedGradients
from disttrain.routes.deepspeed.backend import ring_bytes
from disttrain.routes.deepspeed.flat_groups import FlatGroup
from disttrain.routes.deepspeed.flat_sums import HostSums
from disttrain.routes.deepspeed.streams import ModelStreams
from disttrain.routes.deepspeed.support import average_a_bucket, library, refuse_lost_passes
from disttrain.routes.shard_exchange.exchange import FullShard
from disttrain.routes.shard_exchange.proof import prove_reduce_scatter, refuse_a_difference
from disttrain.worlds.world import InFlight

BUCKET_ENTRIES = 2**26
"""So many entries of gradients are added inside the host at a time, while backward computes the next ones."""
NO_LAST_PASS = (
    "DeepSpeed is about to step with only this host's gradients, because the other hosts' still wait for the step's last pass: "
    "call engine.set_gradient_accumulation_boundary(True) before that pass, and not after it"
)
UNFINISHED_PASS = (
    "an earlier backward pass has not reached its end, as after an error, and a part of its gradients cannot be discarded. "
    "DeepSpeed alone fails here too: let such an error end the program, and resume from a checkpoint"
)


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
        self._sums = [HostSums(group, exchange, dtype, engine.is_gradient_accumulation_boundary) for group in groups]
        self._sums_of = {parameter: sums for sums in self._sums for parameter in sums.group.slices}
        accumulates = engine.zero_optimization_stage() == 2 and engine.gradient_accumulation_steps() > 1
        self.sums_bytes = sum(sums.nbytes(accumulates) for sums in self._sums)
        self._bucket: list[tuple[Tensor, Tensor]] = []  # parameters with their gradients
        self._bucket_entries = 0
        self._in_flight: tuple[list[Tensor], InFlight] | None = None  # the last bucket's parameters, and its mean
        self._streams = ModelStreams(engine.device)  # autograd runs a gradient's hook on the stream of its layer
        self._taken: set[Tensor] = set()  # the parameters that have had a gradient in this pass
        self._left_over: set[Tensor] = set()  # those of a pass that has had no end
        self._has_unsent_sums = False
        self._passes = 0  # that have ended since sums were last sent
        self._accumulated = AccumulatedGradients(optimizer)
        self._while_waiting = undo.enter_context(ExitStack())
        self._into_deepspeeds_bucket = optimizer.reduce_independent_p_g_buckets_and_remove_grads
        undo.enter_context(wrapped(optimizer, "reduce_independent_p_g_buckets_and_remove_grads", self._in_place_of_the_bucket))
        undo.enter_context(wrapped(optimizer, "independent_gradient_partition_epilogue", self._end_the_pass))
        undo.enter_context(wrapped(optimizer, "step", self._step))

    # --- inside the host -----------------------------------------------------------------------------------------------

    def before_forward(self) -> None:
        if torch._C._current_graph_task_id() < 0:  # activation checkpoints repeat a forward pass during backward
            self._left_over = set(self._taken)

    def _in_place_of_the_bucket(self, _: Any, parameter: Tensor, group_index: int) -> None:
        if getattr(parameter, "ds_grad_is_ready", True):  # DeepSpeed's tiled layers add to a gradient several times
            self._take_the_gradient(parameter)

    def _take_the_gradient(self, parameter: Tensor) -> None:
        if parameter.grad is None:
            return
        if parameter in self._left_over:
            with ending_with_the_message():
                raise UserError(UNFINISHED_PASS)
        self._taken.add(parameter)
        self._drop_what_the_loop_has_dropped()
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
        self._drop_what_the_loop_has_dropped()
        for parameter in self._sums_of:  # ZeRO-1 with overlap_comm leaves out those that only earlier passes have used
            self._take_the_gradient(parameter)
        self._taken.clear()
        self._left_over.clear()
        sends = self._engine.is_gradient_accumulation_boundary()
        self._passes += 1
        with ending_with_the_message():
            refuse_lost_passes(self._engine, self._passes)  # a loop may name the last pass itself, whatever the config says
        with self._streams.joined():
            self._start_the_bucket()
            self._finish_the_last_bucket()
            self._replay(epilogue, sends)
        if not sends:
            self._wait_for_the_last_pass()
            return
        self._stop_waiting()
        self._has_unsent_sums = False
        entries = sum(sums.group.buffer.numel() for sums in self._sums)
        self._baseline.cast_bytes += self._exchange.cast_bytes(entries)

    def _replay(self, epilogue: Callable[[], None], sends: bool) -> None:
        headroom = self._headroom() if sends else 1
        with self._without_a_collective(headroom):
            for sums in self._sums:
                self._replay_a_group(sums.group, sums.take(sends), headroom)
            epilogue()

    def _replay_a_group(self, group: FlatGroup, own: Tensor, headroom: int) -> None:
        if headroom > 1:
            own.div_(headroom)
        for parameter, entries, _, columns in group.slices_for(self._exchange.hosts.host):
            parameter.grad = torch.zeros_like(parameter)
            parameter.grad.view(-1)[entries] = own[columns]
            self._into_deepspeeds_bucket(parameter, group.index)

    def _headroom(self) -> int:
        """Returns a power of two, by which a step's sum is divided so that it fits into a gradient as each of its passes does.

        DeepSpeed may add gradients in fp16 to sums in float32. Those can exceed the range of fp16.
        """
        adds_in_float32 = self._engine.optimizer.gradient_accumulation_dtype == torch.float32
        return 1 << (self._passes - 1).bit_length() if self._engine.fp16_enabled() and adds_in_float32 else 1

    @contextmanager
    def _without_a_collective(self, headroom: int = 1) -> Iterator[None]:
        """Context in which DeepSpeed takes its buckets for reduced. Without ``reduce_scatter``, one function reduces them.

        With ``overlap_comm``, some versions would free a large gradient while their stream for reductions still copies it.
        """
        optimizer = self._engine.optimizer
        as_it_is = wrapped(optimizer, "gradient_reduction_w_predivide", lambda _, bucket, *dtype: _times(bucket, headroom))
        with replaced(optimizer, "reduce_scatter", False), replaced(optimizer, "overlap_comm", False), as_it_is:
            yield

    def _step(self, step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._has_unsent_sums:
            with ending_with_the_message():
                raise UserError(NO_LAST_PASS)
        return step(*args, **kwargs)

    # --- between the passes of a step. There, no zero_grad reaches the sums of ZeRO-2, so none reaches ours -------------

    def _wait_for_the_last_pass(self) -> None:
        """Lets ``safe_get_full_grad`` and ``safe_set_full_grad`` include our sums.

        Their seams are wrapped anew in each step, because loading a checkpoint replaces them.
        """
        self._accumulated.note()
        if self._passes > 1 or self._engine.zero_use_cpu_optimizer():  # they do not reach DeepSpeed's offloaded sums either
            return
        for parameter in self._sums_of:
            self._while_waiting.enter_context(wrapped(parameter, "get_full_hp_grad", partial(self._get_full, parameter)))
            self._while_waiting.enter_context(wrapped(parameter, "set_full_hp_grad", partial(self._set_full, parameter)))

    def _stop_waiting(self) -> None:
        self._while_waiting.close()
        self._passes = 0

    def _drop_what_the_loop_has_dropped(self) -> None:
        if self._accumulated.check():
            self._stop_waiting()
            for sums in self._sums:
                sums.drop()

    def _get_full(self, parameter: Tensor, get: Callable[[], Tensor]) -> Tensor:
        from deepspeed import comm

        gradient = get()
        waiting = gradient.new_zeros(gradient.numel())
        for entries, sums in self._sums_of[parameter].parts_of(parameter):
            waiting[entries] = sums
        comm.all_reduce(waiting, group=self._engine.optimizer.dp_process_group)
        return gradient + waiting.view_as(gradient)

    def _set_full(self, parameter: Tensor, set_: Callable[[Tensor], None], value: Tensor) -> None:
        set_(value)
        for _, sums in self._sums_of[parameter].parts_of(parameter):
            sums.zero_()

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
        average_a_bucket(self._engine.optimizer, bucket)
        get_accelerator().synchronize()


def _times(bucket: Tensor, factor: int) -> Tensor:
    """Multiplies a bucket in place. A version of DeepSpeed that adds in float32 takes the returned product instead."""
    if factor == 1:
        return bucket
    product = bucket.float().mul_(factor)
    bucket.mul_(factor)
    return product
