"""Replaces the reduce-scatter of ZeRO-3's buckets. DeepSpeed still fills them, and converts, adds and offloads the results.

DeepSpeed flattens each parameter, and cuts it into N equal shards, of which the last may be partly padding. Before a step's last
pass, it gets only this host's sums. The other hosts' wait, if they fit, and come with the last pass.

In fp16, some hosts' sum of several passes may overflow although that of all hosts does not. So this host's waits too, in float32.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from disttrain.core.tensors import joined
from disttrain.core.wrapping import replaced, wrapped
from disttrain.routes.base import BaselineTraffic
from disttrain.routes.deepspeed.accumulated import AccumulatedGradients, refuse_a_write
from disttrain.routes.deepspeed.backend import ring_bytes
from disttrain.routes.deepspeed.stage3_shards import rows_of, shard_entries, without_padding
from disttrain.routes.deepspeed.support import AVERAGE_AND_SCATTER, library
from disttrain.routes.shard_exchange.exchange import FullShard
from disttrain.routes.shard_exchange.gradients import GradientBucket
from disttrain.routes.shard_exchange.proof import prove_reduce_scatter


class Stage3Gradients:
    """Averages the gradients of an ``engine`` until ``undo`` is closed.

    Args:
        copy_bytes: the memory of this process's part of the copy of the weights.
        baseline: counts what DeepSpeed would send.
    """

    def __init__(self, engine: Any, exchange: FullShard, copy_bytes: int, baseline: BaselineTraffic, undo: ExitStack) -> None:
        optimizer = engine.optimizer
        self._engine = engine
        self._exchange = exchange
        self._copy_bytes = copy_bytes
        self._baseline = baseline
        trained = [parameter for group in optimizer.fp16_groups for parameter in group]
        self._names = {parameter: f"parameter {index}" for index, parameter in enumerate(trained)}
        self._entries = sum(map(shard_entries, trained))
        self._deferred: dict[GradientBucket, int] = {}  # the buckets that have deferred sums in this step, with their entries
        self._is_fp16 = engine.fp16_enabled() or optimizer.communication_data_type == torch.float16
        self._held: dict[str, Tensor] = {}  # in fp16, the sums for this process that DeepSpeed has not got yet
        self._has_sent = False  # in this step
        self._accumulated = AccumulatedGradients(optimizer)
        sample = without_padding(trained[0].ds_tensor, trained[0]).to(engine.device, optimizer.communication_data_type)
        prove_reduce_scatter(exchange, sample, 1 / exchange.world.size, self._by_deepspeed, library())
        undo.enter_context(wrapped(optimizer, AVERAGE_AND_SCATTER, self._average_and_scatter))
        undo.enter_context(wrapped(optimizer, "independent_gradient_partition_epilogue", self._end_the_pass))
        undo.enter_context(wrapped(optimizer, "step", self._step))
        undo.enter_context(wrapped(optimizer, "zero_grad", self._zero_grad))
        undo.enter_context(wrapped(optimizer, "get_fp32_grad_for_param", self._with_all_sums))
        undo.enter_context(wrapped(optimizer, "set_fp32_grad_for_param", self._with_all_sums))
        undo.enter_context(wrapped(optimizer, "set_local_grad_for_param", self._set_the_local_gradient))

    def _by_deepspeed(self, output: Tensor, sample: Tensor) -> None:
        """Passes the sample as the gradients of two parameters, so that their order in a row is proven too."""
        from deepspeed.runtime.zero.stage3 import reduce_scatter_coalesced

        gradients = [each.flatten() for each in sample.view(self._exchange.world.size, -1).chunk(2, dim=1)]
        output.copy_(torch.cat(reduce_scatter_coalesced(gradients, self._engine.optimizer.dp_process_group)))

    # --- a bucket ------------------------------------------------------------------------------------------------------

    def _average_and_scatter(self, original: Callable[..., Any], parameters: Sequence[Tensor], /, *args: Any) -> Any:
        from deepspeed.runtime.zero import stage3

        with replaced(stage3, "reduce_scatter_coalesced", partial(self._reduce_scatter, parameters)):
            return original(parameters, *args)

    def _reduce_scatter(self, parameters: Sequence[Tensor], gradients: Sequence[Tensor], group: Any) -> list[Tensor]:
        exchange = self._exchange
        size = exchange.world.size
        self._accumulated.check()
        buffer = joined([_as_rows(gradient, size) for gradient in gradients])
        names = [self._names[each] for each in parameters]
        rows = rows_of(parameters, names, [buffer.dtype] * len(names), exchange.hosts)
        bucket = exchange.gradient_bucket(rows, buffer, exactly=True)
        defers = not self._engine.is_gradient_accumulation_boundary() and self._can_defer
        self._baseline.num_bytes += ring_bytes("reduce_scatter", buffer.nbytes, buffer.is_cuda)
        if defers:
            self._deferred[bucket] = buffer.shape[1]
        else:
            self._baseline.cast_bytes += exchange.cast_bytes(buffer.numel())
        self._has_sent |= not defers
        holds = self._is_fp16 and (defers or bool(self._held))
        own = buffer.new_empty(buffer.shape[1], dtype=torch.float32 if holds else None)
        exchange.reduce_scatter_(bucket, own, buffer, 1 / size, names, defers)
        sizes = [shard_entries(each) for each in parameters]
        if holds:
            self._hold(dict(zip(names, own.split(sizes), strict=True)))
            own = buffer.new_zeros(len(own))
        return [without_padding(shard, parameter) for shard, parameter in zip(own.split(sizes), parameters, strict=True)]

    def _hold(self, sums: Mapping[str, Tensor]) -> None:
        for name, shard in sums.items():
            self._held[name] = self._held[name].add_(shard) if name in self._held else shard

    @cached_property
    def _can_defer(self) -> bool:
        held_bytes = 4 * self._entries if self._is_fp16 else 0
        return self._exchange.can_defer(self._entries, self._copy_bytes + held_bytes)

    # --- sums that no bucket of the last pass has sent -----------------------------------------------------------------

    def _end_the_pass(self, epilogue: Callable[[], None]) -> None:
        self._accumulated.check()
        epilogue()
        have_buckets_changed = sum(self._deferred.values()) > self._entries  # more sums wait than there is memory for
        if self._engine.is_gradient_accumulation_boundary() or have_buckets_changed:
            self._send_deferred()
        elif self._deferred:
            self._accumulated.note()

    def _step(self, step: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self._send_deferred()  # a loop may name the last pass after it has made it
        self._has_sent = False
        return step(*args, **kwargs)

    def _send_deferred(self) -> None:
        from deepspeed.accelerator import get_accelerator

        self._accumulated.check()
        self._deferred.clear()
        if not self._exchange.has_deferred_sums and not self._held:
            return
        self._has_sent = True
        self._hold(self._exchange.send_deferred())
        optimizer = self._engine.optimizer
        parameters = [each for each, name in self._names.items() if name in self._held]
        with replaced(optimizer, "micro_step_id", max(1, optimizer.micro_step_id)):  # at 0, most versions would overwrite
            optimizer.partition_grads(parameters, [without_padding(self._held[self._names[p]], p) for p in parameters])
        get_accelerator().synchronize()  # as DeepSpeed's epilogue does, after which the CPU may read offloaded gradients
        self._held.clear()

    # --- what a loop does to the gradients -----------------------------------------------------------------------------

    def _zero_grad(self, zero_grad: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """Only this ``zero_grad`` discards DeepSpeed's sums. Those of the engine and the model do not reach them."""
        self._accumulated.forget()
        self._deferred.clear()
        self._held.clear()
        self._exchange.drop_deferred(set(self._names.values()))
        if self._has_sent and self._exchange.keeps_errors:
            self._exchange.restore({})  # the next steps would get the discarded gradient's error
        self._has_sent = False
        zero_grad(*args, **kwargs)

    def _with_all_sums(self, get_or_set: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Serves ``safe_get_full_grad`` and ``safe_set_full_grad``, which all processes call."""
        if torch._C._current_graph_task_id() < 0:  # during backward, DeepSpeed's buckets still need the parameters' gradients
            self._send_deferred()
        return get_or_set(*args, **kwargs)

    def _set_the_local_gradient(self, set_: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        """One process may call ``safe_set_local_grad`` alone, and could not get the other hosts' sums."""
        if self._deferred:
            refuse_a_write()
        set_(*args, **kwargs)


def _as_rows(gradient: Tensor, num_processes: int) -> Tensor:
    """Returns the shards ``[N, n]``. They are padded with zeros, because the compressor's scales would see anything else."""
    flat = gradient.reshape(-1)
    missing = -len(flat) % num_processes
    return (F.pad(flat, (0, missing)) if missing else flat).view(num_processes, (len(flat) + missing) // num_processes)
