"""Keeps a host's copy of a model's weights bitwise equal to the shards of all processes.

Each process compares its shards with its own row of the copy, and sends the difference in the lossless code of
`compression/exact/`. So it does not matter why a weight has changed: by a step, a load, a clamp or a hook. The copy is never
saved.

A message turns the sender's old values into its new ones, so it never repairs a copy that has gone wrong. But it has a checksum
of the new values. Where any host finds that wrong, all send the piece whole.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor

from disttrain.compression.exact import code
from disttrain.core.older_torch import streams_of
from disttrain.core.tensors import copy_each_, joined
from disttrain.routes.shard_exchange.exchange import FullShard
from disttrain.routes.shard_exchange.hosts import HostGroups, piece_entries
from disttrain.worlds.alignment import ALIGNED_BYTES

COMPARED_EVERY = 32
"""Hosts compare the checksums of weights whenever those change, and otherwise after so many looks."""
HAS_DIFFERED = (
    "a host's copy of the weights has differed from their owner's, so a part of it is sent whole. The last pass may have "
    "computed with wrong weights. The cause is faulty memory, a faulty link or a faulty kernel: if this recurs, check the hosts, "
    "set DISTTRAIN_TRITON=0, and resume from a checkpoint"
)
WORD_BYTES = 4
WHOLE = -1
"""Stands for a message's size if the piece must travel whole."""


class Piece:
    """Some columns of a copy, for which each host sends one message. All processes must make the same calls.

    Call :meth:`measure`, :meth:`encode` and :meth:`send` in this order, in jobs of the lane ``hosts.across``.

    Args:
        rows: the values ``[H, n]`` that this host has of the processes with this local rank.
        is_filled: whether the rows have such values already.
    """

    def __init__(self, hosts: HostGroups, rows: Tensor, is_filled: bool) -> None:
        self._hosts = hosts
        self.rows = rows
        self.is_filled = is_filled
        self._has_failed: Tensor | None = None  # whether a checksum of the last messages was wrong
        self._table: Tensor | None = None
        self._message: Tensor | None = None
        self._sizes: list[int] = []  # of all hosts' messages, until these are sent

    @property
    def least_size(self) -> int:
        """The words of a message that changes nothing, and only has the checksum."""
        return code.least_size(self.rows[0])

    def measure(self, new: Tensor) -> Tensor:
        """Returns the words of this process's message as a scalar, or ``WHOLE``. The host does not read it."""
        if not self.is_filled:
            return new.new_full((), WHOLE, dtype=torch.int32)
        self._table, size = code.measure(self.rows[self._hosts.host], new)
        has_failed, self._has_failed = self._has_failed, None
        return size if has_failed is None else size.masked_fill(has_failed, WHOLE)

    def encode(self, new: Tensor | None, sizes: list[int]) -> None:
        """Takes all hosts' ``sizes``, from :func:`agreed_sizes`. ``new`` is needed only if this host's is not 0."""
        own = self.rows[self._hosts.host]
        size = sizes[self._hosts.host]
        self._sizes = sizes if any(sizes) else []
        if size:
            assert new is not None
            if size != WHOLE:
                assert self._table is not None
                self._message = code.encode(own, new, self._table, size)
            own.copy_(new)
        self._table = None

    @property
    def is_stale(self) -> bool:
        return bool(self._sizes)

    def send(self) -> None:
        """Brings the other hosts' rows up to date."""
        hosts = self._hosts
        sizes, self._sizes = self._sizes, []
        message, self._message = self._message, None
        if WHOLE in sizes:
            self.rows.copy_(hosts.across.gather(self.rows[None, hosts.host])[0])
            self.is_filled = True
        elif sizes:
            own = self.rows.new_empty(0, dtype=torch.int32) if message is None else message
            sizes[hosts.host] = 0
            received = hosts.across.swap_with_all(own, sizes)
            self._has_failed = code.decode_(self.rows, received, sizes).any() if any(sizes) else None


def agreed_sizes(measured: Tensor, least: Tensor) -> Tensor:
    """Returns the sizes that travel, given those that all have ``measured [H, G, pieces]``, and the ``least [pieces]``."""
    multiple = ALIGNED_BYTES // WORD_BYTES
    aligned = (torch.maximum(measured, least) + multiple - 1) // multiple * multiple
    return aligned.masked_fill((measured == WHOLE).any(0), WHOLE)


class ShardFormat(NamedTuple):
    """A shard has ``numel`` entries in every process. The library gathers it in ``dtype``, and the copy has it in ``kept``."""

    numel: int
    dtype: torch.dtype
    kept: torch.dtype

    @property
    def dtypes(self) -> tuple[torch.dtype, torch.dtype]:
        return self.dtype, self.kept

    @property
    def kept_bytes(self) -> int:
        return self.numel * self.kept.itemsize


class _Vector:
    """The ``rows [H, n]`` of a copy, in one dtype. ``read`` returns the present values of this process's row."""

    def __init__(self, hosts: HostGroups, rows: Tensor, read: Callable[[], Tensor], is_filled: bool) -> None:
        self.rows = rows
        self.read = read
        self._length = piece_entries(hosts.num_hosts, rows.dtype)
        self.pieces = [Piece(hosts, columns, is_filled) for columns in rows.split(self._length, dim=1)]

    def measure(self) -> list[Tensor]:
        return [piece.measure(new) for piece, new in zip(self.pieces, self.read().split(self._length), strict=True)]

    def encode(self, sizes: Mapping[Piece, list[int]], host: int) -> None:
        """Reads the values again, because keeping those of all vectors would take as much memory as the shards."""
        is_needed = any(sizes[piece][host] for piece in self.pieces)
        values = self.read().split(self._length) if is_needed else [None] * len(self.pieces)
        for piece, new in zip(self.pieces, values, strict=True):
            piece.encode(new, sizes[piece])


class CopiedPart:
    """Weights that travel together, such as a layer's.

    Attributes:
        refreshed: on a GPU, the event after which the rows may be read.
        num_looks: how often the processes have looked for changes in it.
    """

    refreshed: Any = None
    num_looks = 0

    def __init__(self, vectors: Iterable[_Vector]) -> None:
        self.vectors = [vector for vector in vectors if vector.rows.numel()]
        self.pieces = [piece for vector in self.vectors for piece in vector.pieces]

    @classmethod
    def of_rows(cls, hosts: HostGroups, rows: Tensor, new: Tensor) -> "CopiedPart":
        """Takes the library's own ``rows [H, n]`` for the copy. This process's row is to become ``new``."""
        return cls([_Vector(hosts, rows, lambda: new, is_filled=True)])


class CopiedShards(CopiedPart):
    """A part that has memory of its own, for some shards of each process that ``hosts.peer_ranks`` lists.

    Args:
        read: returns the flat shard of this process that has some index, in any dtype and on any device.
    """

    def __init__(self, hosts: HostGroups, formats: Sequence[ShardFormat], read: Callable[[int], Tensor]) -> None:
        self.formats = formats
        self._columns: dict[int, tuple[_Vector, int]] = {}  # each shard's vector, and its first column there
        vectors = []
        for kept in dict.fromkeys(each.kept for each in formats):
            indices = [index for index, each in enumerate(formats) if each.kept == kept]
            sizes = [formats[index].numel for index in indices]
            with torch.inference_mode(False):  # an evaluation may come first
                rows = torch.empty(hosts.num_hosts, sum(sizes), dtype=kept, device=hosts.across.device)
                vectors.append(_Vector(hosts, rows, partial(_joined_shards, rows, read, indices, sizes), is_filled=False))
            starts = accumulate(sizes, initial=0)
            self._columns |= {index: (vectors[-1], start) for index, start in zip(indices, starts, strict=False)}
        super().__init__(vectors)

    def bytes_of(self, indices: Iterable[int]) -> Tensor:
        """Returns some shards as the library gathers them, in bytes ``[H, n]``. The result may be a view of the copy."""
        return joined([rows.to(dtype).view(torch.uint8) for rows, dtype in self._runs(indices)])

    def _runs(self, indices: Iterable[int]) -> Iterator[tuple[Tensor, torch.dtype]]:
        """Yields the shards' columns, each with the library's dtype. It joins neighbours."""
        runs: list[list[int]] = []
        for index in indices:
            if runs and runs[-1][-1] == index - 1 and self.formats[index - 1].dtypes == self.formats[index].dtypes:
                runs[-1].append(index)
            else:
                runs.append([index])
        for run in runs:
            vector, start = self._columns[run[0]]
            yield vector.rows.narrow(1, start, sum(self.formats[index].numel for index in run)), self.formats[run[0]].dtype


def _joined_shards(rows: Tensor, read: Callable[[int], Tensor], indices: Sequence[int], sizes: list[int]) -> Tensor:
    own = rows.new_empty(rows.shape[1])
    copy_each_(own.split(sizes), [read(index).detach() for index in indices])
    return own


class FoundChanges(NamedTuple):
    """The parts in which any process has ``changed`` weights, and whether any copy has ``differed`` from its owner's."""

    changed: set[CopiedPart]
    differed: bool


class WeightCopy:
    """Brings the parts of a model's copy up to date. All processes must make the same calls.

    On a GPU, it works on a stream of its own, and only :meth:`find_changes` makes the host wait.
    """

    def __init__(self, exchange: FullShard) -> None:
        self._exchange = exchange
        self._hosts = exchange.hosts
        self._streams = streams_of(exchange.world.device)
        self._stream = self._streams.Stream(priority=-1)
        self._readers: dict[Any, None] = {}  # the streams that have read rows
        self._next: dict[CopiedPart, CopiedPart] = {}  # in the last look's order

    def find_changes(self, parts: Sequence[CopiedPart], compares: bool = False, may_differ: bool = False) -> FoundChanges:
        """Encodes what has changed in this process's shards, and lets all processes agree on the messages' sizes.

        It reads the shards in the order of the current stream. If it ``compares``, hosts also get the checksums of what has not
        changed. The next call for a part reports whether the checksums have matched. Unless the copy ``may_differ``,
        because the library writes it too, a difference is a fault, and gets a warning.
        """
        parts = list(dict.fromkeys(parts))
        for part in parts:
            self._send(part)
        for stream in (self._streams.current_stream(), *self._readers):
            self._stream.wait_stream(stream)
        with self._streams.stream(self._stream):
            changes: FoundChanges = self._hosts.across.run(partial(self._find_changes, parts, compares))
        self.wait()
        if changes.differed and not may_differ:
            self._exchange.warn(HAS_DIFFERED)
        if len(parts) > 1:
            self._next = dict(pairwise(parts))
        return changes

    def _find_changes(self, parts: Sequence[CopiedPart], compares: bool) -> FoundChanges:
        hosts = self._hosts
        part_of = {piece: part for part in parts for piece in part.pieces}
        if not part_of:
            return FoundChanges(set(), differed=False)
        own = torch.stack([size for part in parts for vector in part.vectors for size in vector.measure()])
        measured = hosts.gather_from_all(own.cpu())
        for part in parts:
            part.num_looks += 1
        least = [piece.least_size * (compares or part.num_looks % COMPARED_EVERY == 0) for piece, part in part_of.items()]
        sizes = agreed_sizes(measured, measured.new_tensor(least))
        self._exchange.count_changes(WORD_BYTES * sizes.clamp(min=0).sum(2))

        of_the_peers = dict(zip(part_of, sizes[:, hosts.local_rank].T.tolist(), strict=True))
        for part in parts:
            for vector in part.vectors:
                vector.encode(of_the_peers, hosts.host)
        found = dict(zip(part_of, measured.flatten(0, 1).T.tolist(), strict=True))
        changed = {part for piece, part in part_of.items() if max(found[piece]) > 0}
        return FoundChanges(changed, differed=any(piece.is_filled and WHOLE in found[piece] for piece in part_of))

    def refresh(self, part: CopiedPart, ahead: bool = False) -> None:
        """Sends what a part lacks, so that the current stream may read it. With ``ahead``, the next part travels too."""
        self._send(part)
        if ahead and part in self._next:
            self._send(self._next[part])
        reader = self._streams.current_stream()
        self._readers[reader] = None
        if part.refreshed is not None:
            reader.wait_event(part.refreshed)

    def _send(self, part: CopiedPart) -> None:
        stale = [piece for piece in part.pieces if piece.is_stale]
        with self._streams.stream(self._stream):
            for piece in stale:
                self._hosts.across.run(piece.send)
        if stale:
            part.refreshed = self._stream.record_event()

    def wait(self) -> None:
        """Lets the current stream wait for all that has been started, as it must before it frees a part."""
        self._streams.current_stream().wait_stream(self._stream)
