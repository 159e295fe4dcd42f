"""Describes the rows of a full shard to `plan.py`, which lays out their messages.

The library's buffer has a row for each process, with that process's shards of some parameters, one after another. Under FSDP2,
all rows have the same shapes. DeepSpeed cuts flattened parameters, so its rows differ.

A shard may have only a few rows of its matrix. Unlike columns would then share a tile's scales, and Adam would magnify the error
of the small ones. So each shard gets tiles of its own height, if all rows have it and whole tiles fill its width. That costs a
byte for each column of a shard. Other shards share one shape of tiles, as a whole model's matrices do.

Saved error feedback is laid out by these messages, so a change to them changes the format of checkpoints.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise
from math import gcd
from typing import NamedTuple

import torch

from disttrain.compression.base import Cast, Compressor, Identity, ceil_div
from disttrain.compression.messages.plan import GradientRow, TiledMatrix, columns_of, tile_stack, tiled_messages
from disttrain.compression.messages.stacks import ROW, Segment, Stack, StackPerHost
from disttrain.compression.messages.tile_shapes import TileShape
from disttrain.compression.row_column.compressor import RowColumnInTiles
from disttrain.compression.row_column.geometry import TILE_HEIGHTS, TILE_WIDTHS
from disttrain.compression.row_column.scattered import MOST_TENSORS
from disttrain.core.batching import in_batches
from disttrain.worlds.parts import as_matrix

MOST_ENTRIES = 2**25
"""The limit for a message, over the rows of all hosts. It bounds the temporary memory for compressing."""


class Shard(NamedTuple):
    """The ``numel`` entries that one process has of a parameter, including the library's padding."""

    name: str
    shape: tuple[int, ...]
    """The whole parameter's."""
    numel: int
    dtype: torch.dtype
    start: int = 0
    """The index of the first entry in the flattened parameter. It matters only if the shard may begin inside a matrix's row."""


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

    @property
    def num_tiled_rows(self) -> int:
        """The number of whole rows, if those begin with the shard. A lone one is left out, because it needs 16 bits anyway."""
        num_rows = self.numel // columns_of(self.shape)
        return num_rows - 1 if num_rows % max(TILE_HEIGHTS) == 1 else num_rows

    @property
    def tiled_entries(self) -> int:
        return self.num_tiled_rows * columns_of(self.shape)


ShardRanges = tuple[ShardRange, ...]


Message = list[StackPerHost]


def plan_messages(rows: tuple[ShardRanges, ...], compressor: Compressor, fits_shards: bool = True) -> list[Message]:
    """Returns the messages for some ranges of each host's row. Unless it ``fits_shards``, a message has one shape of tiles."""
    most = max(1, MOST_ENTRIES // len(rows))
    if isinstance(compressor, RowColumnInTiles):
        return _in_tiles(rows, most, compressor.bits, fits_shards)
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


def _in_tiles(rows: Sequence[ShardRanges], most: int, bits: int, fits_shards: bool) -> list[Message]:
    distinct = list(dict.fromkeys(rows))
    tiles = _own_tiles(distinct) if fits_shards else {}
    fitted = [(each, tiles[each.offset]) for each in rows[0] if each.offset in tiles and each.numel]
    in_own_tiles = [[(stack,) * len(distinct) for stack in stacks] for stacks in _in_own_tiles(fitted, most, bits)]
    last_rows = [Segment(ROW, each.offset + each.tiled_entries, each.offset + each.numel) for each, _ in fitted]
    others = [_gradient_row([each for each in row if each.offset not in tiles], last_rows) for row in distinct]
    messages = tiled_messages(others, _equal_sizes, most, bits, earlier=in_own_tiles)
    indices = [distinct.index(row) for row in rows]
    return [[StackPerHost(tuple(stacks[index] for index in indices)) for stacks in message] for message in messages]


def _gradient_row(shards: Sequence[ShardRange], further_small: Sequence[Segment]) -> GradientRow:
    """Counts the entries before a matrix's first whole row as small."""
    matrices = []
    small = []
    for shard in shards:
        columns = columns_of(shard.shape)
        border = shard.offset + (shard.head if columns else shard.numel)
        small.append(Segment(ROW, shard.offset, border))
        if border < shard.offset + shard.numel:
            matrices.append(TiledMatrix(Segment(ROW, border, shard.offset + shard.numel), columns))
    return GradientRow(tuple(matrices), tuple(each for each in (*small, *further_small) if each.numel))


def _equal_sizes(entries: int, most: int) -> list[int]:
    count = ceil_div(entries, most)
    return [ceil_div(entries, count)] * count


def _own_tiles(rows: Sequence[ShardRanges]) -> dict[int, TileShape]:
    """Returns the tile of each shard that gets its own, by the shard's offset.

    A shard may begin inside a matrix's row. Its strips still have the same columns, as long as no tile's row spans two.
    """
    tiles = {}
    for of_each_row in zip(*rows, strict=False):
        first = of_each_row[0]
        columns = columns_of(first.shape)
        width = gcd(max(TILE_WIDTHS), columns, *(each.head for each in of_each_row))
        is_in_all_rows = all(each._replace(head=first.head) == first for each in of_each_row)
        if is_in_all_rows and 0 < columns <= first.numel and width in TILE_WIDTHS:
            tiles[first.offset] = TileShape(_height_for(max(1, first.num_tiled_rows)), width)
    return tiles


def _height_for(num_rows: int) -> int:
    """Returns a height that divides the rows, unless that would cost many more scales."""
    highest = max(TILE_HEIGHTS)
    heights = range(min(num_rows, highest), min(num_rows, highest // 2) - 1, -1)
    return next((height for height in heights if num_rows % height == 0), highest)


def _in_own_tiles(shards: Sequence[tuple[ShardRange, TileShape]], most: int, bits: int) -> Iterator[list[Stack]]:
    """Yields each message's stacks, one for each shape of tiles."""
    message: dict[TileShape, list[TiledMatrix]] = {}
    room = most
    for tile, start, entries, columns in sorted(_whole_tiles(shards)):
        row_block = tile.height * columns
        while entries:
            if message and (room < row_block or len(message.get(tile, ())) == MOST_TENSORS):
                yield _full_stacks(message, bits)
                message = {}
                room = most
            taken = min(entries, max(1, room // row_block) * row_block)
            message.setdefault(tile, []).append(TiledMatrix(Segment(ROW, start, start + taken), columns))
            start += taken
            entries -= taken
            room -= taken
    if message:
        yield _full_stacks(message, bits)


def _whole_tiles(shards: Sequence[tuple[ShardRange, TileShape]]) -> Iterator[tuple[TileShape, int, int, int]]:
    """Yields the tile, offset, entries and columns of matrices that fill their tiles. Rows that are left over get lower ones."""
    for shard, tile in shards:
        columns = columns_of(shard.shape)
        rest = shard.tiled_entries % (tile.height * columns)
        border = shard.tiled_entries - rest
        yield tile, shard.offset, border, columns
        if rest:
            yield tile._replace(height=rest // columns), shard.offset + border, rest, columns


def _full_stacks(by_tile: Mapping[TileShape, Sequence[TiledMatrix]], bits: int) -> list[Stack]:
    return [tile_stack(each, tile, tile.count_for([matrix.size for matrix in each], 1), bits) for tile, each in by_tile.items()]


Planner = Callable[[tuple[ShardRanges, ...], Compressor, bool], list[Message]]
"""Does what :func:`plan_messages` does, with a cache."""
