"""The *stacks* of a message. Each joins many gradients or deltas, so that a GPU compresses them with the same few kernels.

A stack knows where its entries lie, and reads, writes, encodes and decodes them. A :class:`TileStack` has them in tiles. A kernel
in C or Triton finds their rows by a table. Plain torch first joins the gradients, and then permutes their chunks: runs of
consecutive entries that each fill one row of a tile.

Gradients are ``[L, entries]``, by their parameters' names, for the L workers of this process. In a full shard, they are ranges
of one ``ROW`` of the library's buffer for each host.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import accumulate
from math import prod
from types import ModuleType
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from disttrain.compression.base import Compressor
from disttrain.compression.messages.tile_shapes import Indices, MatrixSize, TileShape
from disttrain.compression.row_column import kernels, on_gpu
from disttrain.compression.row_column.geometry import Geometry
from disttrain.compression.row_column.scattered import MOST_TENSORS, NO_ROW, ROW_BITS, ScatteredRows
from disttrain.core.parameters import ParameterSlice
from disttrain.core.tensors import copy_each_, fresh_empty
from disttrain.worlds.parts import Parts

Gradients = Mapping[str, Tensor]
Run = tuple[int | None, Indices]
"""The index of a segment, or None for the padding, and the indices of some of its chunks."""
ROW = ParameterSlice("row", (), 0)
"""Stands for a whole row, of which each stack takes some ranges."""


class Segment(NamedTuple):
    """Consecutive entries of a parameter."""

    param: ParameterSlice
    start: int
    stop: int

    @property
    def numel(self) -> int:
        return self.stop - self.start

    def of(self, vectors: Mapping[str, Tensor]) -> Tensor:
        """Returns a view of these entries. ``vectors`` has a tensor ``[L, numel]`` by each parameter's name."""
        vector = vectors[self.param.name]
        return vector if self.numel == vector.shape[1] else vector[:, self.start : self.stop]


@dataclass(frozen=True)
class Stack:
    """The entries of the ``segments``, and then zeros up to the ``shape``."""

    segments: tuple[Segment, ...]
    shape: tuple[int, ...]

    @property
    def name(self) -> str:
        first = self.segments[0]
        return f"{first.param.name} from {first.start}" if first.start else first.param.name

    @property
    def numel(self) -> int:
        return prod(self.shape)

    @cached_property
    def sizes(self) -> list[int]:
        """The entries of each segment, and last those of the padding."""
        sizes = [segment.numel for segment in self.segments]
        return [*sizes, self.numel - sum(sizes)]

    def parts(self, number: int) -> Parts:
        return Parts.of(self.shape, number)

    def read(self, vectors: Mapping[str, Tensor]) -> Tensor:
        """Returns the flattened stack ``[L, numel]`` of the parameters' ``vectors``. It may be a view of one of them."""
        return self.joined([segment.of(vectors) for segment in self.segments])

    def copy_of(self, vectors: Mapping[str, Tensor]) -> Tensor:
        return self.read(vectors).clone()

    def write(self, vectors: Mapping[str, Tensor], stack: Tensor) -> None:
        """The reverse of :meth:`read`. A ``stack`` of one row is written to all."""
        views = [segment.of(vectors) for segment in self.segments]
        copy_each_(views, self.split(stack.expand(len(views[0]), -1)))

    def encode(self, vectors: Mapping[str, Tensor], compressor: Compressor, count: int) -> Tensor:
        """Returns payloads ``[L, count, bytes]`` for so many equal slices of the stack."""
        return compressor.encode(self.read(vectors).unflatten(1, (count, -1)))

    def write_mean(self, vectors: Mapping[str, Tensor], compressor: Compressor, payloads: Tensor) -> None:
        """Overwrites the vectors with the senders' mean of ``payloads [count, senders, bytes]``."""
        self.write(vectors, compressor.decode_mean(payloads, self.numel // len(payloads), torch.float32).view(1, -1))

    def joined(self, views: list[Tensor]) -> Tensor:
        """Concatenates the segments' entries and the padding."""
        padding = self.sizes[-1]
        if padding:
            views = [*views, views[0].new_zeros(len(views[0]), padding)]
        return views[0] if len(views) == 1 else torch.cat(views, dim=1)

    def split(self, stack: Tensor) -> tuple[Tensor, ...]:
        """Returns a view of ``stack [L, numel]`` for each segment."""
        return stack.split(self.sizes, dim=1)[:-1]

    def sizes_in_a_part(self, parts: Parts, index: int) -> list[int]:
        """Like :attr:`sizes`, for the part with the index ``index``, and without sizes of 0."""
        if parts.by_columns and parts.rows > 1:  # every part has some columns of every row
            return [size // parts.columns * parts.shape[1] for size in self.sizes if size]
        return sizes_in_a_range(self.sizes[:-1], index * parts.numel, parts.numel)


def sizes_in_a_range(sizes: Sequence[int], first: int, length: int) -> list[int]:
    """Returns how much of some consecutive runs lies in a range, without sizes of 0, and last the rest of the range."""
    overlaps = []
    start = -first  # of the next run, relative to the start of the range
    for size in sizes:
        overlap = min(start + size, length) - max(start, 0)
        if overlap > 0:
            overlaps.append(overlap)
        start += size
    padding = length - sum(overlaps)
    return [*overlaps, padding] if padding else overlaps


@dataclass(frozen=True)
class TileStack(Stack):
    """A stack ``[tiles, height, width]``. Each segment is a whole number of chunks, of a matrix with so many ``columns``."""

    columns: tuple[int, ...]
    bits: int = field(compare=False)
    _tables: dict[tuple[str, torch.device], Tensor] = field(default_factory=dict, compare=False, repr=False)

    @property
    def tile(self) -> TileShape:
        return TileShape(*self.shape[1:])

    @cached_property
    def geometry(self) -> Geometry:
        return Geometry.of_tiles(self.shape[0], *self.tile, self.bits)

    def parts(self, number: int) -> Parts:
        return Parts.along_first_axis(self.shape, number)

    def sizes_in_a_part(self, parts: Parts, index: int) -> list[int]:
        sizes = [len(chunks) * self.tile.width for segment, chunks in self.runs() if segment is not None]
        return sizes_in_a_range(sizes, index * parts.numel, parts.numel)

    # --- copies ------------------------------------------------------------------------------------------------------

    def read(self, vectors: Gradients) -> Tensor:
        views = self._views(vectors)
        backend = _kernels_for(views, self.geometry)
        if backend is None:
            joined = self.joined(views)
            chunks = joined.view(len(joined), -1, self.tile.width)
            return chunks.index_select(1, self._order(joined.device)).flatten(1)
        tiles = fresh_empty(views[0][:, :1].expand(1, self.numel))
        backend.copy_rows(self._rows(views), tiles, to_tiles=True)
        return tiles

    def copy_of(self, vectors: Gradients) -> Tensor:
        return self.read(vectors)  # tiles are never a view

    def write(self, vectors: Gradients, stack: Tensor) -> None:
        views = self._views(vectors)
        backend = _kernels_for(views, self.geometry)
        if backend is not None and stack.dtype in (views[0].dtype, torch.float32) and stack.device == views[0].device:
            backend.copy_rows(self._rows(views), stack.contiguous(), to_tiles=False)
            return
        tiles = stack.reshape(len(stack), -1, self.tile.width)
        chunks = torch.empty_like(tiles).index_copy_(1, self._order(stack.device).long(), tiles)
        copy_each_(views, self.split(chunks.flatten(1).expand(len(views[0]), -1)))

    # --- payloads ----------------------------------------------------------------------------------------------------

    def encode(self, vectors: Gradients, compressor: Compressor, count: int) -> Tensor:
        views = self._views(vectors)
        geometry = self._geometry_of_a_slice(count)
        backend = _kernels_for(views, geometry)
        if backend is None:
            return super().encode(vectors, compressor, count)
        payloads: Tensor = backend.encode_rows(self._rows(views), geometry)
        return payloads[None]

    def write_mean(self, vectors: Gradients, compressor: Compressor, payloads: Tensor) -> None:
        views = self._views(vectors)
        geometry = self._geometry_of_a_slice(len(payloads))
        backend = _kernels_for(views, geometry)
        if backend is None:
            super().write_mean(vectors, compressor, payloads)
        else:
            backend.decode_rows_(self._rows(views), payloads, geometry)

    def _geometry_of_a_slice(self, count: int) -> Geometry:
        """Returns the geometry of one of ``count`` equal slices. Each tile is one of its row blocks."""
        return self.geometry._replace(row_blocks=self.geometry.row_blocks // count)

    # --- the rows' addresses -----------------------------------------------------------------------------------------

    def runs(self) -> list[Run]:
        """Returns the tiles' rows. Whole tiles come first, and the padding last."""
        pairs = zip(self.segments, self.columns, strict=True)
        orders = [self.tile.order_of(MatrixSize(segment.numel, columns)) for segment, columns in pairs]
        whole, others = zip(*orders, strict=True)
        return [*enumerate(whole), *enumerate(others), (None, np.arange(self.sizes[-1] // self.tile.width, dtype=np.int32))]

    def _order(self, device: torch.device) -> Tensor:
        """Returns each row's index among the chunks of the joined segments, which the padding follows."""
        if ("order", device) not in self._tables:
            starts = list(accumulate((size // self.tile.width for size in self.sizes), initial=0))
            self._keep("order", device, [chunks + starts[-2 if index is None else index] for index, chunks in self.runs()])
        return self._tables["order", device]

    def _rows(self, views: Sequence[Tensor]) -> ScatteredRows:
        device = views[0].device
        if ("rows", device) not in self._tables:
            runs = [np.full_like(each, NO_ROW) if index is None else each + (index << ROW_BITS) for index, each in self.runs()]
            self._keep("rows", device, runs)
        return ScatteredRows(views, self._tables["rows", device], self.tile.width)

    def _keep(self, name: str, device: torch.device, runs: Sequence[Indices]) -> None:
        """The copy to a GPU blocks, once in a run. Any stream may read the table afterwards."""
        table = np.concatenate(runs)
        assert len(table) == prod(self.shape[:2])
        self._tables[name, device] = torch.from_numpy(table).to(device)

    def _views(self, vectors: Gradients) -> list[Tensor]:
        """Kernels check no bounds, so a gradient of another size must not reach them."""
        views = [segment.of(vectors) for segment in self.segments]
        for segment, view in zip(self.segments, views, strict=True):
            _check_size(segment, view)
        return views


@dataclass(frozen=True)
class JoinedTileStacks(TileStack):
    """The tiles of some ``members`` one after another, each with its padding. One launch then reads them all."""

    members: tuple[TileStack, ...] = ()

    @classmethod
    def of(cls, members: Sequence[TileStack]) -> "JoinedTileStacks":
        segments = tuple(segment for member in members for segment in member.segments)
        columns = tuple(each for member in members for each in member.columns)
        shape = (sum(member.shape[0] for member in members), *members[0].tile)
        return cls(segments, shape, columns, members[0].bits, members=tuple(members))

    def runs(self) -> list[Run]:
        runs: list[Run] = []
        segments_before = 0
        padding_before = 0
        for member in self.members:
            *of_segments, (_, padding) = member.runs()
            runs += [(segments_before + (index or 0), chunks) for index, chunks in of_segments]
            runs.append((None, padding + padding_before))
            segments_before += len(member.segments)
            padding_before += len(padding)
        return runs


def _check_size(segment: Segment, view: Tensor) -> None:
    if view.shape[1:] != (segment.numel,):
        raise ValueError(f"the gradient of {segment.param.name} must have the shape [workers, {segment.param.numel}]")


def _kernels_for(views: Sequence[Tensor], geometry: Geometry) -> ModuleType | None:
    """Returns the back end whose kernels can use these gradients in place; None for plain torch."""
    first = views[0]
    backend = on_gpu if first.is_cuda else kernels
    if len(first) > 1 or not backend.supports_rows(geometry, first):
        return None
    are_alike = all(view.dtype == first.dtype and view.device == first.device and view.is_contiguous() for view in views)
    return backend if are_alike else None


@dataclass(frozen=True)
class StackPerHost:
    """One stack for each host's row, all of one shape, so that one call compresses them."""

    stacks: tuple[Stack, ...]
    _joined_stacks: dict[tuple[int, ...], Stack | None] = field(default_factory=dict, compare=False, repr=False)

    @property
    def shape(self) -> tuple[int, ...]:
        return self.stacks[0].shape

    @property
    def geometries(self) -> list[Geometry]:
        """The layouts of tiles that a GPU's kernels must support."""
        return [stack.geometry for stack in self.stacks if isinstance(stack, TileStack)][:1]

    def read(self, rows: Tensor, hosts: Sequence[int]) -> Tensor:
        """Returns the stacks ``[L, entries]`` of ``rows [L, n]``, which are for these L ``hosts``. The result may be a view."""
        if self._are_alike(hosts):
            return self.stacks[hosts[0]].read({ROW.name: rows})
        if (joined := self._joined(tuple(hosts))) is not None:
            return joined.read({str(host): row for host, row in zip(hosts, rows.split(1), strict=True)}).view(len(hosts), -1)
        return torch.cat([self.stacks[host].read({ROW.name: row}) for host, row in zip(hosts, rows.split(1), strict=True)])

    def write(self, rows: Tensor, hosts: Sequence[int], stacks: Tensor) -> None:
        """The reverse of :meth:`read`."""
        if self._are_alike(hosts):
            self.stacks[hosts[0]].write({ROW.name: rows}, stacks)
            return
        for host, row, stack in zip(hosts, rows.split(1), stacks.split(1), strict=True):
            self.stacks[host].write({ROW.name: row}, stack)

    def _joined(self, hosts: tuple[int, ...]) -> Stack | None:
        """Returns one stack for rows that are named by their hosts; None unless all have tiles."""
        if hosts not in self._joined_stacks:
            members = [_of_a_host(stack, host) for host in hosts if isinstance(stack := self.stacks[host], TileStack)]
            can_join = len(members) == len(hosts) and sum(len(each.segments) for each in members) <= MOST_TENSORS
            self._joined_stacks[hosts] = JoinedTileStacks.of(members) if can_join else None
        return self._joined_stacks[hosts]

    def _are_alike(self, hosts: Sequence[int]) -> bool:
        return all(self.stacks[host] is self.stacks[hosts[0]] for host in hosts)


def _of_a_host(stack: TileStack, host: int) -> TileStack:
    row = ParameterSlice(str(host), (), 0)
    return TileStack(tuple(segment._replace(param=row) for segment in stack.segments), stack.shape, stack.columns, stack.bits)
