"""The reducers: collectives that turn the workers' payloads into one mean.

They are :class:`Gather`, :class:`TwoPhase` and :class:`AllReduce`. All parameters of a call travel in one message, but each is
compressed alone. The caller may have fused many of the model's parameters into one. Those of one shape are batched, ``[c, ...]``,
and compressed by the same kernels. L counts the workers of this process, and d a parameter's entries.

A reducer takes a :class:`ReduceRequest` for each stack, and returns a :class:`ReduceResult`. A payload's status byte is 0 if the
vector was not finite, else ``FINITE``, or ``NO_SPIKE`` if it also was not far larger than before
(`compression/feedback/spikes.py`). These are 0, 1 and 2, so the least of all workers' status bytes tells the worst case. The
class ``Header`` is unrelated: it has a message's metadata, such as the senders' work.

``Exchange.run`` blocks, in the thread that called ``CompressedMean.exchange_update``. That is usually a lane's thread.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import ClassVar, NamedTuple

import torch
from torch import Tensor

from disttrain.compression.base import Compressor, Recurrence, all_finite, is_built_in
from disttrain.compression.feedback.compact_error import COMPACT_SERVER_ERROR, add_error_, error_bytes, store_error_
from disttrain.compression.feedback.rules import State
from disttrain.compression.means.codecs import Encoded, EncodedParts, PackedFloats, run_of
from disttrain.compression.quantize import OddLevels
from disttrain.compression.zeros import TINY
from disttrain.core import random
from disttrain.core.parameters import ParameterSlice
from disttrain.core.tensors import fresh_zeros
from disttrain.worlds.messages import EMPTY_HEADER, Attendance, Header, Message
from disttrain.worlds.parts import Parts
from disttrain.worlds.traffic import all_gather_wire_bytes, all_reduce_wire_bytes, all_to_all_wire_bytes
from disttrain.worlds.world import World

SERVER_ERROR = "server_error"
"""The name of the state in which :class:`TwoPhase` keeps what its second compression has left out."""


@dataclass(frozen=True)
class ReduceRequest:
    """The vectors that this process's workers want averaged, for c parameters of one shape."""

    param: ParameterSlice
    """The first of the parameters, which gives their shape."""
    x: Tensor
    """The vectors to compress, ``[c, L, d]``. ``old`` and ``new`` are their present and next states."""
    old: State
    new: State
    keys: Tensor | None = None
    """int64 ``[c, L]``, for a compressor that draws random numbers."""
    into: Tensor | None = None
    """Memory ``[c, 1, d]`` for the mean, which may be that of ``x``. With None, the mean gets new memory."""
    hold_back: Callable[[Tensor], Tensor] | None = None
    """Turns ``x`` into a copy in which frozen entries are zero, so that their errors are not sent."""
    fused: Recurrence | None = None
    """With a rule here, ``x`` has the plain gradients. The compressor then applies the rule, and writes the local states."""
    is_spike_free: Tensor | None = None
    """Booleans ``[c, L]``: which payloads get the status byte ``NO_SPIKE``. None if the status bytes are not to be marked."""

    def encoded(self, compressor: Compressor, keys: Tensor | None, view: Callable[[Tensor], Tensor] = lambda x: x) -> Tensor:
        """Returns the payloads of a ``view`` of the vectors, such as their parts."""
        if self.fused is None:
            payloads = compressor.encode(view(self.to_send()), keys)
        else:
            kinds = self.old.keys() & {"error", "estimate"}
            old = {kind: view(self.old[kind]) for kind in kinds}
            new = {kind: view(self.new[kind]) for kind in kinds}
            payloads = compressor.encode_with_feedback_(view(self.x), self.fused, old, new)
        if self.is_spike_free is not None:
            statuses = payloads[..., 0]  # [c, L], or [c, L, parts]
            shifts = self.is_spike_free.view(torch.uint8)
            statuses.bitwise_left_shift_(shifts if statuses.dim() == 2 else shifts[..., None])  # FINITE becomes NO_SPIKE
        return payloads

    def to_send(self) -> Tensor:
        """Returns the vectors to encode. They may be a copy, which is made only now, so that not all need memory at once."""
        return self.x if self.hold_back is None else self.hold_back(self.x)

    @property
    def sum_dtype(self) -> torch.dtype:
        """float32 for sums over workers, or float64 for float64 vectors."""
        return torch.promote_types(self.x.dtype, torch.float32)


class ReduceResult(NamedTuple):
    """The payloads that have arrived for one :class:`ReduceRequest`."""

    least_status: Tensor
    """uint8 ``[c]``, equal on all workers: the least of all workers' status bytes for each parameter."""
    decode_mean: Callable[[Tensor | None], Tensor]
    """Takes :attr:`ReduceRequest.into`, which it may use, and returns the mean ``[c, 1, d]``. The caller may write to that."""
    add_own_: Callable[..., None]
    """``add_own_(out, scale=scale)`` adds ``scale ·`` the decoded payloads of this process's own workers to ``out [c, L, d]``."""
    attendance: Attendance | None = None
    """The workers that have counted. None stands for all, with equal weights."""

    @classmethod
    def of(cls, mean: Tensor, add_own_: Callable[..., None], attendance: Attendance | None = None) -> "ReduceResult":
        """Wraps the ``mean`` of an exchange that has summed floats. These have no status byte, so it follows from the mean."""
        return cls(all_finite(mean)[:, 0].to(torch.uint8), lambda _: mean, add_own_, attendance)


class Exchange:
    """The base of reducers, which turn requests into means.

    A reducer may have states, which ``CompressedMean`` keeps, and passes in each request. ``local`` names those with a row for
    each worker, and ``shared`` those that are equal on all.
    """

    local: ClassVar[tuple[str, ...]] = ()
    shared: ClassVar[tuple[str, ...]] = ()

    def sizes(self, param: ParameterSlice, num_workers: int) -> Mapping[str, int]:
        """Returns the number of entries in each of the reducer's states, for one parameter."""
        return {}

    def start(self, number: int, state: Mapping[str, Tensor], seed: int) -> None:
        """Initializes the states ``[rows, entries]`` of the model's parameter ``number``, once. By default, they stay zero."""

    def wire_bytes(self, params: Sequence[ParameterSlice], num_workers: int) -> int:
        """Returns the bytes that one worker sends in an exchange of these parameters."""
        raise NotImplementedError

    def can_fuse(self, param: ParameterSlice, num_workers: int) -> bool:
        """Whether the reducer takes a :attr:`ReduceRequest.fused` rule for this parameter."""
        return False

    @property
    def marks_payloads(self) -> bool:
        """Whether the reducer can mark spikes in the status bytes. A user's compressor may expect only 0 and 1 there."""
        return False

    def run(self, world: World, requests: Sequence[ReduceRequest], weighing: Header = EMPTY_HEADER) -> Iterable[ReduceResult]:
        """Averages the requests. All workers must call it for the same parameters. ``weighing`` is sent with each message."""
        raise NotImplementedError


@dataclass(frozen=True)
class Gather(Exchange):
    """Every worker gathers all payloads, and sums the decoded vectors in the workers' order.

    One message, and bitwise equal results on all workers; but the bytes that a worker sends grow with the number of workers.
    In an elastic run, a coordinator may answer with the mean instead: see `hub/averaging/coordinator_mean.py`.
    """

    compressor: Compressor
    in_any_order: bool = False
    """Whether each worker receives other payloads anyway, as in a full shard, so that the order of its sum is free."""

    def wire_bytes(self, params: Sequence[ParameterSlice], num_workers: int) -> int:
        return all_gather_wire_bytes(sum(self.compressor.bytes_for(param.shape) for param in params), num_workers)

    def can_fuse(self, param: ParameterSlice, num_workers: int) -> bool:
        return self.compressor.for_shape(param.shape).fuses_feedback

    @property
    def marks_payloads(self) -> bool:
        return is_built_in(self.compressor)

    def run(self, world: World, requests: Sequence[ReduceRequest], weighing: Header = EMPTY_HEADER) -> Iterator[ReduceResult]:
        payloads = [request.encoded(self.compressor.for_shape(request.param.shape), request.keys) for request in requests]
        message = as_message(payloads)
        payloads = taken_apart(message, payloads)  # now they are views, and need no memory of their own

        runs = [run_of(request.param, self.compressor, len(request.x)) for request in requests]
        codec = Encoded(self.compressor, runs, requests[0].sum_dtype)
        rows, is_mean, attendance = world.exchange_update(Message(message, codec, weighing))
        if is_mean:
            codec = codec.of_the_mean
        weights = None if is_mean else attendance.weights.shares
        by_request = codec.split(rows) if is_mean else taken_apart(rows, payloads)
        # ``own`` need not be among the received payloads: a round of an elastic run may close without it.
        for request, own, received in zip(requests, payloads, by_request, strict=True):
            decoder = codec.compressor.for_shape(request.param.shape)
            # The faster decode_mean() is only for equal weights and for what encode() has made. Elastic sites may send any bytes.
            if weights is not None or world.elastic:
                decode_mean = partial(_weighted_mean, request, decoder, received, weights)
            else:
                decode_mean = partial(_plain_mean, request, decoder, received, self.in_any_order)
            add_own_ = partial(self.compressor.for_shape(request.param.shape).add_decoded_, payload=own)
            yield ReduceResult(_least_status(received), decode_mean, add_own_, attendance)


def _plain_mean(request: ReduceRequest, decoder: Compressor, received: Tensor, in_any_order: bool, into: Tensor | None) -> Tensor:
    if into is None:
        return decoder.decode_mean(received, request.param.numel, request.sum_dtype, in_any_order, out=None)[:, None]
    decoder.decode_mean(received, request.param.numel, request.sum_dtype, in_any_order, out=into[:, 0])
    return into


def _weighted_mean(
    request: ReduceRequest, decoder: Compressor, received: Tensor, weights: Sequence[float] | None, into: Tensor | None
) -> Tensor:
    mean = fresh_zeros(request.x[:, :1], request.sum_dtype) if into is None else into.zero_()
    if weights is None:  # a user's compressor may lack that argument
        decoder.add_decoded_mean_(mean[:, 0], received)
    else:
        decoder.add_decoded_mean_(mean[:, 0], received, weights)
    return mean


@dataclass(frozen=True)
class TwoPhase(Exchange):
    """Every worker is the *server* of one slice of each parameter: it averages it, and sends the mean by ``mean_compressor``.

    A worker sends about two payloads, whatever the number of workers. With ``remembers``, what the second compression leaves out
    is added to the next mean. This is the server's side of EF21-BC ("EF21 with Bells & Whistles", arXiv 2110.03294, section 4),
    where the difference of the server's estimate and the one it has sent is that very error.
    """

    compressor: Compressor
    mean_compressor: Compressor
    remembers: bool
    is_compact: bool = False
    """Whether the server's error is kept in four bits."""

    @property
    def local(self) -> tuple[str, ...]:  # type: ignore[override]
        if not self.remembers:
            return ()
        return (COMPACT_SERVER_ERROR,) if self.is_compact else (SERVER_ERROR,)

    @property
    def marks_payloads(self) -> bool:
        return is_built_in(self.compressor) and is_built_in(self.mean_compressor)

    def sizes(self, param: ParameterSlice, num_workers: int) -> Mapping[str, int]:
        parts = self.compressor.parts(param.shape, num_workers)
        return dict.fromkeys(self.local, error_bytes(parts.shape, self.compressor) if self.is_compact else parts.numel)

    def wire_bytes(self, params: Sequence[ParameterSlice], num_workers: int) -> int:
        shapes = [self.compressor.parts(param.shape, num_workers).shape for param in params]
        part_bytes = sum(self.compressor.bytes_for(shape) for shape in shapes)
        mean_bytes = sum(self.mean_compressor.bytes_for(shape) for shape in shapes)
        return all_to_all_wire_bytes(num_workers * part_bytes, num_workers) + all_gather_wire_bytes(mean_bytes, num_workers)

    def can_fuse(self, param: ParameterSlice, num_workers: int) -> bool:
        """A fused rule writes the new states part by part, so the parts must be views of them, and not copies."""
        parts = self.compressor.parts(param.shape, num_workers)
        return parts.are_views and self.compressor.for_shape(parts.shape).fuses_feedback

    def run(self, world: World, requests: Sequence[ReduceRequest], weighing: Header = EMPTY_HEADER) -> Iterator[ReduceResult]:
        assert weighing.work is None, "vectors are scaled before two phases"
        parts_of = partial(self.compressor.parts, count=world.size)
        cuts = [parts_of(request.param.shape) for request in requests]

        # Phase 1, an all-to-all: every server gets all workers' payloads of its part, and averages them.
        to_servers = [self._for_servers(request, parts) for request, parts in zip(requests, cuts, strict=True)]
        transposed = world.transpose_parts(as_message(to_servers), EncodedParts(self.compressor, parts_of))
        served = taken_apart(transposed, to_servers)
        means = [
            self._as_server(request, parts, received, world)
            for request, parts, received in zip(requests, cuts, served, strict=True)
        ]
        for request, mean, received in zip(requests, means, served, strict=True):
            if request.is_spike_free is not None:  # only a server sees all senders' statuses, so it passes on the least
                mean[..., 0].mul_(_least_status(received))

        # Phase 2, an all-gather: every worker gets all servers' compressed means.
        gathered = world.gather_parts(as_message(means), EncodedParts(self.mean_compressor, parts_of))
        from_servers = taken_apart(gathered[0], means)  # [c, size, bytes]
        for request, parts, own, received in zip(requests, cuts, to_servers, from_servers, strict=True):
            decode_mean = partial(self._decode_mean, parts, received, request.sum_dtype)
            yield ReduceResult(_least_status(received), decode_mean, partial(self._add_own_, parts, own))

    def _decode_mean(self, parts: Parts, received: Tensor, dtype: torch.dtype, into: Tensor | None) -> Tensor:
        """Joins the servers' means ``received [c, size, bytes]`` to ``[c, 1, d]``; ``size`` is the number of workers."""
        decoder = self.mean_compressor.for_shape(parts.shape)
        if into is None or not parts.are_views:
            return parts.join(decoder.decode(received, parts.numel))[:, None].to(dtype)
        # The mean of a single sender is its decoded payload, and decode_mean() can write that in place.
        decoder.decode_mean(received[..., None, :], parts.numel, dtype, out=parts.cut(into[:, 0]))
        return into

    def _for_servers(self, request: ReduceRequest, parts: Parts) -> Tensor:
        """Returns each worker's payload for each server, ``[c, L, size, bytes]``."""
        keys = None if request.keys is None else random.bits(request.keys, parts.number)
        cut = partial(parts.cut, filling=_padding_value(self.compressor))
        return request.encoded(self.compressor.for_shape(parts.shape), keys, cut)

    def _as_server(self, request: ReduceRequest, parts: Parts, received: Tensor, world: World) -> Tensor:
        """Compresses the mean of the payloads that a server received, ``[c, L, size, bytes]`` to ``[c, L, bytes]``.

        With ``remembers``, it adds the old server error first, and writes the new one. There are three ways to do so: for an
        error in four bits, by a compressor that fuses the feedback, and step by step.
        """
        encoder = self.mean_compressor.for_shape(parts.shape)
        decoder = self.compressor.for_shape(parts.shape)
        # Only this server adds these payloads, so the order of the sum cannot make the workers differ.
        mean = decoder.decode_mean(received, parts.numel, request.sum_dtype, in_any_order=True)
        keys = None if request.keys is None else random.bits(request.keys, world.size + 1)[..., -1]  # phase 1 took the others
        if self.is_compact:
            add_error_(mean, request.old[COMPACT_SERVER_ERROR], parts.shape, compressor=self.compressor)
            payload = encoder.encode(mean, keys)
            encoder.add_decoded_(mean, payload, -1.0)
            store_error_(request.new[COMPACT_SERVER_ERROR], mean, parts.shape, self.compressor)
            return payload
        if self.remembers and encoder.fuses_feedback and mean.dtype == torch.float32:
            old = {"error": request.old[SERVER_ERROR]}
            new = {"error": request.new[SERVER_ERROR]}
            return encoder.encode_with_feedback_(mean, Recurrence(fed_back=1.0, kept=1.0), old, new)
        return self._encode_step_by_step(request, parts, mean, keys, world)

    def _encode_step_by_step(
        self, request: ReduceRequest, parts: Parts, mean: Tensor, keys: Tensor | None, world: World
    ) -> Tensor:
        """Adds the old server error to the ``mean`` in place, encodes the sum, and stores what its payload leaves out."""
        encoder = self.mean_compressor.for_shape(parts.shape)
        is_held_back = None
        if self.remembers:
            # Where all workers have sent zero, the old error is held back. `compression/feedback/held_errors.py` says why.
            if isinstance(self.compressor, OddLevels):
                is_held_back = mean == 0
            mean += request.old[SERVER_ERROR]
        if parts.padding and not parts.by_columns:  # resets the padding, which may have decoded to other values
            is_real_entry = _real_entries(request.param, parts, world.positions, mean.device)
            mean.mul_(is_real_entry).add_(~is_real_entry, alpha=_padding_value(self.mean_compressor))
            if is_held_back is not None:
                is_held_back = is_held_back & is_real_entry
        payload = encoder.encode(mean if is_held_back is None else mean.masked_fill(is_held_back, 0), keys)
        if self.remembers:
            request.new[SERVER_ERROR].copy_(mean)
            encoder.add_decoded_(request.new[SERVER_ERROR], payload, -1.0)
        return payload

    def _add_own_(self, parts: Parts, sent: Tensor, out: Tensor, scale: float) -> None:
        decoder = self.compressor.for_shape(parts.shape)
        if parts.are_views and decoder.fuses_feedback:  # such a compressor decodes in chunks, without a large temporary
            decoder.add_decoded_(parts.cut(out), sent, scale)
        else:
            out.add_(parts.join(decoder.decode(sent, parts.numel)).to(out.dtype), alpha=scale)


def _least_status(payloads: Tensor) -> Tensor:
    """Returns the least status byte ``[...]`` of n senders' ``payloads [..., n, bytes]``; ``FINITE`` if a round has no sender."""
    return payloads[..., 0].amin(-1) if payloads.shape[-2] else payloads.new_ones(payloads.shape[:-2])


def _real_entries(param: ParameterSlice, parts: Parts, servers: Tensor, device: torch.device) -> Tensor:
    """Returns booleans ``[L, entries of a part]`` for the ``servers [L]``: False in the padding after the parameter's end."""
    entries = torch.arange(parts.numel, device=device)
    starts = servers.to(device, non_blocking=True)[:, None] * parts.numel
    return starts + entries < param.numel


def _padding_value(compressor: Compressor) -> float:
    """Returns the padding after a parameter's end. A zero would cost precision in compressors that encode zeros specially."""
    return 0.0 if compressor.has_level_zero else TINY


class AllReduce(Exchange):
    """The plain mean, for the identity, whose payloads may be summed, and for every step of a warm-up."""

    def wire_bytes(self, params: Sequence[ParameterSlice], num_workers: int) -> int:
        return all_reduce_wire_bytes(4 * sum(param.numel for param in params), num_workers)

    def run(self, world: World, requests: Sequence[ReduceRequest], weighing: Header = EMPTY_HEADER) -> list[ReduceResult]:
        own = [request.to_send().to(request.sum_dtype, copy=True) for request in requests]
        means, attendance = averaged(world, own, weighing)
        return [as_sent(mean, sent, attendance) for mean, sent in zip(means, own, strict=True)]


def averaged(world: World, parts: Sequence[Tensor], header: Header) -> tuple[list[Tensor], Attendance]:
    """Returns the means ``[c, 1, d]`` of parts ``[c, L, d]``, which travel in one message."""
    result = world.exchange_update(Message(as_message(parts), PackedFloats(), header))
    return taken_apart(result.rows, parts), result.attendance


def as_sent(mean: Tensor, own: Tensor, attendance: Attendance | None = None) -> ReduceResult:
    """Returns the result of an uncompressed exchange, in which the payload is exactly the vector ``own``."""
    return ReduceResult.of(mean, lambda out, scale: out.add_(own, alpha=scale), attendance)


def as_message(parts: Sequence[Tensor]) -> Tensor:
    """Joins parts ``[c, ..., b]``, whose c and b may differ, to one message ``[..., total]``."""
    vectors = [vector for part in parts for vector in part]
    is_one_payload = len(vectors) == 1 and vectors[0].dtype == torch.uint8  # floats need a copy: they may be summed in place
    return vectors[0].contiguous() if is_one_payload else torch.cat(vectors, dim=-1)


def taken_apart(message: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """The reverse of :func:`as_message`: views of ``message [..., total]``, each ``[c, ..., b]`` as in ``like``."""
    views = message.split([len(part) * part.shape[-1] for part in like], dim=-1)
    return [view.unflatten(-1, (len(part), -1)).movedim(-2, 0) for view, part in zip(views, like, strict=True)]


def statuses_are_finite(least_statuses: Sequence[Tensor]) -> Tensor:
    """Returns whether no status byte is 0, as a boolean on the device. The cases of length 1 only save kernel launches."""
    joined = least_statuses[0] if len(least_statuses) == 1 else torch.cat(list(least_statuses))
    least = joined[0] if len(joined) == 1 else joined.amin()
    return least != 0
