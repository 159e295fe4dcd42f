"""The reducers: collectives that turn the workers' payloads into one mean.

They gather payloads, average them in two phases, or all-reduce them. All parameters of a bucket travel in one message, but each
is compressed alone, so results do not depend on the buckets. Parameters of one shape are stacked, ``[c, ...]``, and compressed by
the same kernels.

``Exchange.run`` blocks, in the thread that called ``CompressedMean.exchange_update``. That is usually a lane's thread.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor

from disttrain.compression.base import Compressor, is_finite
from disttrain.compression.codecs import Encoded, PackedFloats
from disttrain.compression.error_feedback import Exchanged, State
from disttrain.compression.quantize import OddLevels
from disttrain.compression.zeros import TINY
from disttrain.core import random
from disttrain.core.parameters import Unit
from disttrain.worlds.messages import PLAIN, Attendance, Header, Message
from disttrain.worlds.traffic import all_gather_wire_bytes, all_reduce_wire_bytes, transpose_wire_bytes
from disttrain.worlds.world import World

SERVER_ERROR = "server_error"


@dataclass(frozen=True)
class Proposal:
    """The vectors that this process's workers want averaged, for c parameters of one shape."""

    unit: Unit
    x: Tensor
    """The vectors to compress, ``[c, L, d]``. ``old`` and ``new`` are their present and next states."""
    old: State
    new: State
    keys: Tensor | None = None
    """int64 ``[c, L]``, for a compressor that draws random numbers."""
    into: Tensor | None = None
    """Zeros ``[c, 1, d]`` to which the mean may be written. It saves memory if the parameter is large."""
    hold_back: Callable[[Tensor], Tensor] | None = None
    """Turns ``x`` into a copy in which frozen entries are zero, so that their errors are not sent."""

    def to_send(self) -> Tensor:
        """Returns the vectors to encode. They may be a copy, which is made only now, so that not all need memory at once."""
        return self.x if self.hold_back is None else self.hold_back(self.x)

    @property
    def sum_dtype(self) -> torch.dtype:
        """float32 for sums over workers, or float64 for float64 vectors."""
        return torch.promote_types(self.x.dtype, torch.float32)


class Exchange:
    """The base of reducers, which turn proposals into means. ``local`` and ``shared`` name its states, as in a feedback rule."""

    local: ClassVar[tuple[str, ...]] = ()
    shared: ClassVar[tuple[str, ...]] = ()

    def sizes(self, unit: Unit, num_workers: int) -> Mapping[str, int]:
        """Returns the number of entries in each of the reducer's states, for one parameter."""
        return {}

    def start(self, number: int, state: Mapping[str, Tensor], seed: int) -> None:
        """Fills in the first states ``[rows, entries]`` of the layout's parameter ``number``; they are zero."""

    def wire_bytes(self, units: Sequence[Unit], num_workers: int) -> int:
        raise NotImplementedError

    def run(self, world: World, proposals: Sequence[Proposal], weighing: Header = PLAIN) -> Iterable[Exchanged]:
        """Averages the proposals. All workers must call it for the same parameters. ``weighing`` is sent with each message."""
        raise NotImplementedError


@dataclass(frozen=True)
class Gather(Exchange):
    """Every worker gathers all payloads, and sums the decoded vectors in the workers' order.

    One message, and bitwise equal results on all workers; but the bytes that a worker sends grow with the number of workers.
    In an elastic run, a coordinator may answer with the mean instead: see `coordinator_mean.py`.
    """

    compressor: Compressor

    def wire_bytes(self, units: Sequence[Unit], num_workers: int) -> int:
        return all_gather_wire_bytes(sum(self.compressor.payload_bytes(unit.numel) for unit in units), num_workers)

    def run(self, world: World, proposals: Sequence[Proposal], weighing: Header = PLAIN) -> Iterator[Exchanged]:
        """Decodes a payload when it is asked for, so that not all vectors need memory at once."""
        payloads = [self.compressor.encode(each.to_send(), each.keys) for each in proposals]
        message = as_message(payloads)
        payloads = taken_apart(message, payloads)  # now they are views, and need no memory of their own

        codec = Encoded(self.compressor, [(len(each.x), each.unit.numel) for each in proposals], proposals[0].sum_dtype)
        rows, is_mean, attendance = world.exchange_update(Message(message, codec, weighing))
        codec, shares = codec.of_the_mean if is_mean else codec, attendance.weights.shares
        weights = () if is_mean or shares is None else (shares,)  # a user's compressor may know nothing of them
        # ``own`` need not be among the received payloads: a round of an elastic run may close without it.
        for each, own, received in zip(proposals, payloads, codec.split(rows), strict=True):
            mean = each.x.new_zeros(len(each.x), 1, each.unit.numel, dtype=each.sum_dtype) if each.into is None else each.into
            if attendance.contributors:
                codec.compressor.add_decoded_mean_(mean[:, 0], received, *weights)
            yield Exchanged(mean, is_finite(received).all(), partial(self.compressor.add_decoded_, payload=own), attendance)


@dataclass(frozen=True)
class TwoPhase(Exchange):
    """Every worker averages one part of each parameter, and sends the others the mean, compressed by ``mean_compressor``.

    A worker sends about two payloads, whatever the number of workers. With ``remembers``, what the second compression leaves out
    is added to the next mean. This is the server's side of EF21-BC ("EF21 with Bells & Whistles", arXiv 2110.03294, section 4),
    where the difference of the server's estimate and the one it has sent is that very error.
    """

    compressor: Compressor
    mean_compressor: Compressor
    remembers: bool

    @property
    def local(self) -> tuple[str, ...]:  # type: ignore[override]
        return (SERVER_ERROR,) if self.remembers else ()

    def sizes(self, unit: Unit, num_workers: int) -> Mapping[str, int]:
        return {kind: part_of(unit, num_workers) for kind in self.local}

    def wire_bytes(self, units: Sequence[Unit], num_workers: int) -> int:
        sizes = [part_of(unit, num_workers) for unit in units]
        part, mean = (sum(map(each.payload_bytes, sizes)) for each in (self.compressor, self.mean_compressor))
        return transpose_wire_bytes(num_workers * part, num_workers) + all_gather_wire_bytes(mean, num_workers)

    def run(self, world: World, proposals: Sequence[Proposal], weighing: Header = PLAIN) -> Iterator[Exchanged]:
        assert weighing.work is None, "vectors are scaled before two phases"
        to_servers = [self._for_servers(each, world.size) for each in proposals]
        parts = zip(proposals, taken_apart(world.transpose(as_message(to_servers)), to_servers), strict=True)
        means = [self._as_server(each, part, world) for each, part in parts]
        everybodys = taken_apart(world.gather(as_message(means))[0], means)
        for each, own, received in zip(proposals, to_servers, everybodys, strict=True):  # [c, size, bytes]
            mean = self.mean_compressor.decode(received, part_of(each.unit, world.size)).flatten(1)[:, None, : each.unit.numel]
            yield Exchanged(mean.to(each.sum_dtype), is_finite(received).all(), partial(self._add_own_, own))

    def _for_servers(self, each: Proposal, size: int) -> Tensor:
        parts = cut(each.to_send(), size, _filling(self.compressor))
        return self.compressor.encode(parts, None if each.keys is None else random.bits(each.keys, size))

    def _as_server(self, each: Proposal, received: Tensor, world: World) -> Tensor:
        """Compresses the mean of the payloads that a server received, ``[c, L, size, bytes]`` to ``[c, L, bytes]``."""
        part = part_of(each.unit, world.size)
        mean = each.x.new_zeros(*each.x.shape[:2], part, dtype=each.sum_dtype)
        self.compressor.add_decoded_mean_(mean, received)
        # An old error is held back where no worker has sent anything: odd levels would move that entry to and fro for ever.
        resting = mean == 0 if self.remembers and isinstance(self.compressor, OddLevels) else None
        if self.remembers:
            mean += each.old[SERVER_ERROR]
        if each.unit.numel < world.size * part:  # entries after the end belong to nobody, whatever they decode to
            entries = torch.arange(part, device=mean.device)
            inside = world.positions.to(mean.device, non_blocking=True)[:, None] * part + entries < each.unit.numel
            mean.mul_(inside).add_(~inside, alpha=_filling(self.mean_compressor))
            resting = None if resting is None else resting & inside
        keys = None if each.keys is None else random.bits(each.keys, world.size + 1)[..., -1]
        payload = self.mean_compressor.encode(mean if resting is None else mean.masked_fill(resting, 0), keys)
        if self.remembers:
            each.new[SERVER_ERROR].copy_(mean)
            self.mean_compressor.add_decoded_(each.new[SERVER_ERROR], payload, -1.0)
        return payload

    def _add_own_(self, sent: Tensor, out: Tensor, scale: float) -> None:
        decoded = self.compressor.decode(sent, -(-out.shape[-1] // sent.shape[-2])).flatten(-2)[..., : out.shape[-1]]
        out.add_(decoded.to(out.dtype), alpha=scale)


def _filling(compressor: Compressor) -> float:
    """Returns the padding after a parameter's end. A zero would cost precision in compressors that code zeros specially."""
    return 0.0 if compressor.has_level_zero else TINY


class AllReduce(Exchange):
    """The plain mean, for the identity, whose payloads may be summed, and for every step of a warm-up."""

    def wire_bytes(self, units: Sequence[Unit], num_workers: int) -> int:
        return all_reduce_wire_bytes(4 * sum(unit.numel for unit in units), num_workers)

    def run(self, world: World, proposals: Sequence[Proposal], weighing: Header = PLAIN) -> list[Exchanged]:
        own = [each.to_send().to(each.sum_dtype, copy=True) for each in proposals]
        means, attendance = averaged(world, own, weighing)
        return [as_sent(mean, each, attendance) for mean, each in zip(means, own, strict=True)]


def averaged(world: World, parts: Sequence[Tensor], header: Header) -> tuple[list[Tensor], Attendance]:
    """Returns the means ``[c, 1, d]`` of parts ``[c, L, d]``, which travel in one message."""
    result = world.exchange_update(Message(as_message(parts), PackedFloats(), header))
    return taken_apart(result.rows, parts), result.attendance


def as_sent(mean: Tensor, own: Tensor, attendance: Attendance | None = None) -> Exchanged:
    """Returns the result of an uncompressed exchange, in which the payload is exactly the vector ``own``."""
    return Exchanged(mean, mean.isfinite().all(), lambda out, scale: out.add_(own, alpha=scale), attendance)


def as_message(parts: Sequence[Tensor]) -> Tensor:
    """Joins parts ``[c, ..., b]``, whose c and b may differ, to one message ``[..., total]``."""
    return torch.cat([each for part in parts for each in part], dim=-1)


def taken_apart(message: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """The reverse of :func:`as_message`: views of ``message [..., total]``, each ``[c, ..., b]`` as in ``like``."""
    places = message.split([len(part) * part.shape[-1] for part in like], dim=-1)
    return [place.unflatten(-1, (len(part), -1)).movedim(-2, 0) for place, part in zip(places, like, strict=True)]


def part_of(unit: Unit, num_workers: int) -> int:
    """Returns the entries in the part of a parameter that one worker averages in two phases."""
    return -(-unit.numel // num_workers)


def cut(x: Tensor, num_parts: int, filling: float = 0.0) -> Tensor:
    """Cuts vectors ``[..., d]`` into equal parts ``[..., num_parts, ⌈d / num_parts⌉]``, with ``filling`` after the end."""
    missing = -x.shape[-1] % num_parts
    padded = F.pad(x, (0, missing), value=filling) if missing else x  # without padding, pad() would copy
    return padded.view(*x.shape[:-1], num_parts, -(-x.shape[-1] // num_parts))
