"""Divides the rows of a full shard into messages for a compressor.

The library's buffer has a row for each process, with that process's shards of some parameters, one after another. Under FSDP2,
all rows have the same shapes. DeepSpeed cuts flattened parameters, so its rows differ. The messages of all rows have equal shapes
all the same, so that one collective carries them, and one call compresses them. In a message, each ``Stack`` fuses many shards
into one tensor for the compressor.

The plan follows from the shapes alone. Saved error feedback is laid out by it, so a change to it changes the format of
checkpoints.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise, zip_longest
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression.base import Cast, Compressor, Identity, ceil_div
from disttrain.compression.row_column.geometry import Geometry
from disttrain.compression.stacks import Segment, Stack
from disttrain.compression.tiles.compressor import RowColumnInTiles
from disttrain.compression.tiles.plan import columns_of, divided
from disttrain.compression.tiles.shapes import MatrixSize, TileShape, tile_shape_for
from disttrain.compression.tiles.stack import TileStack
from disttrain.core.batching import in_batches
from disttrain.core.parameters import ParameterSlice
from disttrain.worlds.parts import as_matrix

MOST_ENTRIES = 2**25
"""The limit for a message, over the rows of all hosts. It bounds the temporary memory for compressing."""
ROW = ParameterSlice("row", (), 0)
"""Stands for a whole row, of which each stack takes some ranges."""


class Shard(NamedTuple):
    """The ``numel`` entries that one process has of a parameter, including the library's padding."""

    name: str
    shape: tuple[int, ...]
    """The whole parameter's."""
    numel: int
    dtype: torch.dtype
    start: int = 0
    """The index of the first entry in the flattened parameter. It matters only if the shard may begin inside a matrix's row."""

    @property
    def nbytes(self) -> int:
        return self.numel * self.dtype.itemsize


RowOfShards = tuple[Shard, ...]


class ShardRange(NamedTuple):
    """The entries of a row that hold a shard. It has no name, so that a model's equal layers share a plan."""

    offset: int
    numel: int
    shape: tuple[int, ...]
    head: int
    """The number of entries before the first whole row of the matrix."""

    @classmethod
    def of(cls, shard: Shard, offset: int) -> "ShardRange":
        return cls(offset, shard.numel, shard.shape, min(shard.numel, -shard.start % (columns_of(shard.shape) or 1)))


ShardRanges = tuple[ShardRange, ...]


@dataclass(frozen=True)
class StackPerHost:
    """One stack for each host's row, all of one shape, so that one call compresses them."""

    stacks: tuple[Stack, ...]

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
        return torch.cat([self.stacks[host].read({ROW.name: row}) for host, row in zip(hosts, rows.split(1), strict=True)])

    def write(self, rows: Tensor, hosts: Sequence[int], stacks: Tensor) -> None:
        """The reverse of :meth:`read`."""
        if self._are_alike(hosts):
            self.stacks[hosts[0]].write({ROW.name: rows}, stacks)
            return
        for host, row, stack in zip(hosts, rows.split(1), stacks.split(1), strict=True):
            self.stacks[host].write({ROW.name: row}, stack)

    def _are_alike(self, hosts: Sequence[int]) -> bool:
        return all(self.stacks[host] is self.stacks[hosts[0]] for host in hosts)


Message = list[StackPerHost]


def plan_messages(rows: tuple[ShardRanges, ...], compressor: Compressor) -> list[Message]:
    """Returns the messages for some ranges of each host's row."""
    most = max(1, MOST_ENTRIES // len(rows))
    if isinstance(compressor, RowColumnInTiles):
        return _in_tiles(rows, most, compressor.bits)
    joins = isinstance(compressor, Cast | Identity)
    per_host = [StackPerHost((stack,) * len(rows)) for stack in _by_parameter(rows, most, joins)]
    return list(in_batches(per_host, lambda each: each.stacks[0].numel, most // 2))


def _by_parameter(rows: Sequence[ShardRanges], most: int, joins: bool) -> Iterator[Stack]:
    """Yields stacks for rows without gaps. Unless it ``joins`` them, no large parameter can drown a small one in its stack."""
    borders = sorted({border for row in rows for each in row for border in (each.offset, each.offset + each.numel)})
    matrices = {(each.offset, each.numel): as_matrix(each.shape)[1] for each in rows[0] if not each.head}
    for first, last in pairwise([*borders[:1], *borders[-1:]] if joins else borders):
        columns = 1 if joins else matrices.get((first, last - first), 1)
        step = max(1, most // columns) * columns
        for start in range(first, last, step):
            numel = min(step, last - start)
            shape = (numel // columns, columns) if columns > 1 and numel % columns == 0 else (numel,)
            yield Stack((Segment(ROW, start, start + numel),), shape)


class _Matrix(NamedTuple):
    """Consecutive entries that one process has of a matrix. They begin at the matrix's first column."""

    start: int
    size: MatrixSize


def _in_tiles(rows: Sequence[ShardRanges], most: int, bits: int) -> list[Message]:
    """Puts the matrices into tiles. What is too small for those travels with the last message, in 16 bits."""
    distinct = list(dict.fromkeys(rows))
    by_message = {row: _matrices_by_message(row, most) for row in distinct}
    small = {row: _small_segments(row) for row in distinct}
    messages: list[Message] = []
    for of_each_row in zip_longest(*by_message.values(), fillvalue=()):
        tile = tile_shape_for([matrix.size for matrices in of_each_row for matrix in matrices], num_slices=1)
        count = max(tile.count_for([matrix.size for matrix in matrices], 1) for matrices in of_each_row)
        stacks = {}
        for row, matrices in zip(distinct, of_each_row, strict=True):
            stacks[row], ends = _tile_stack(matrices, tile, count, bits)
            small[row] += ends
        if count:
            messages.append([StackPerHost(tuple(stacks[row] for row in rows))])
    entries = max(sum(segment.numel for segment in segments) for segments in small.values())
    if entries:
        flat = {row: Stack(tuple(segments) or (Segment(ROW, 0, 0),), (entries,)) for row, segments in small.items()}
        last = messages.pop() if messages else []
        messages.append([*last, StackPerHost(tuple(flat[row] for row in rows))])
    return messages


def _small_segments(row: ShardRanges) -> list[Segment]:
    sizes = [each.head if columns_of(each.shape) else each.numel for each in row]
    return [Segment(ROW, each.offset, each.offset + size) for each, size in zip(row, sizes, strict=True) if size]


def _matrices_by_message(row: ShardRanges, most: int) -> list[Sequence[_Matrix]]:
    large = [each for each in row if columns_of(each.shape) and each.numel > each.head]
    params = [ParameterSlice(str(each.offset), (each.numel - each.head,), each.offset + each.head) for each in large]
    columns = {param.name: columns_of(each.shape) for param, each in zip(params, large, strict=True)}
    entries = sum(param.numel for param in params)
    if not entries:
        return []
    count = ceil_div(entries, most)
    messages = divided(params, columns, [ceil_div(entries, count)] * count, most)
    return [
        [_Matrix(each.param.offset + each.start, MatrixSize(each.numel, columns[each.param.name])) for each in segments]
        for segments in messages
    ]


def _tile_stack(matrices: Sequence[_Matrix], tile: TileShape, count: int, bits: int) -> tuple[Stack, list[Segment]]:
    """Returns ``count`` tiles with some matrices, and the matrices' ends that are shorter than a tile's row."""
    segments = []
    columns = []
    ends = []
    for start, size in matrices:
        border = start + size.entries - size.entries % tile.width
        if border > start:
            segments.append(Segment(ROW, start, border))
            columns.append(size.columns)
        if border < start + size.entries:
            ends.append(Segment(ROW, border, start + size.entries))
    if not segments:
        return Stack((Segment(ROW, 0, 0),), (count, *tile)), ends
    return TileStack(tuple(segments), (count, *tile), tuple(columns), bits), ends


Planner = Callable[[tuple[ShardRanges, ...], Compressor], list[Message]]
"""Does what :func:`plan_messages` does, with a cache."""
