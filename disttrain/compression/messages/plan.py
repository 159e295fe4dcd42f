"""Lays out the gradients of a whole model, or of shards, in a few messages of tiles, once in a run.

A *tile* is a small block of a matrix, such as 128 rows by 256 columns, with a scale for each of its rows and columns. All tiles
of a stack have one shape, so the cost of compressing does not depend on the shapes of the parameters. Biases and norms are too
small for scales. They travel in 16 bits with the last message, and so do the few entries at a matrix's end that fill no row of a
tile.

:func:`tiled_messages` is the plan. :class:`Tiling` gives it one row, a model's gradients, and `shards.py` a row for each host.

The plan follows from the parameters' shapes and the numbers of processes alone, so neither DDP's buckets nor the device can
change a result. Saved states are laid out by it: a change to it, or to `tile_shapes.py`, changes the format of checkpoints.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import zip_longest
from typing import NamedTuple

from disttrain.compression.base import ceil_div
from disttrain.compression.messages.stacks import ROW, Segment, Stack, TileStack
from disttrain.compression.messages.tile_shapes import MatrixSize, TileShape, tile_shape_for
from disttrain.compression.row_column.geometry import ROW_OF_A_VECTOR, TILE_HEIGHTS, TILE_WIDTHS, columns_for
from disttrain.compression.row_column.scattered import MOST_TENSORS, ROW_BITS
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.worlds.parts import Parts, as_matrix

FEW_MESSAGES = 6
SMALL_MESSAGE = 24 * 2**20
"""A small model's step is too short for the launches of many messages. It has so few, while they have at most these entries."""
FIRST_DIVISOR = 4
"""The first message is so many times smaller than the others, so that the link begins early in backward."""
LEAST_ENTRIES = 2**22
"""Later messages are not divided below this size."""
LEAST_FOR_A_SLICE = 2**17
"""With fewer entries for each process that gets a part of a message, small tiles or padding would cost many bits."""
ALIGNED_ENTRIES = 8
"""Parts with a multiple of these entries are aligned for nccl, in 16 bits too."""
MOST_IN_A_SEGMENT = 2**ROW_BITS * min(TILE_WIDTHS) // 2
"""A table of rows could address twice as many entries of a parameter."""
MESSAGES_IN_A_STEP = 24
"""The number to aim for. More would let the link begin earlier in backward, and cost more launches."""
MOST_ENTRIES = 2**25
"""The limits for one process's part of a message. Compressing needs some 30 bytes of temporary memory for each of its entries."""
MOST_ENTRIES_OF_SHARDS = 2**24
"""FSDP's own messages may have to wait for one of ours, so a sharded process sends smaller ones."""


NO_ENTRIES = Segment(ROW, 0, 0)
"""Fills the place of a row that has nothing for a stack which other rows need."""
StackOfEachRow = tuple[Stack, ...]


class TiledMatrix(NamedTuple):
    """Consecutive entries of a matrix with so many ``columns``. They begin at its first column."""

    segment: Segment
    columns: int

    @property
    def size(self) -> MatrixSize:
        return MatrixSize(self.segment.numel, self.columns)

    def cut_for(self, tile: TileShape) -> tuple[Segment, Segment]:
        """Returns the entries that fill whole rows of tiles, and the few after them."""
        border = self.segment.stop - self.segment.numel % tile.width
        return self.segment._replace(stop=border), self.segment._replace(start=border)


class GradientRow(NamedTuple):
    """The gradients that one process sends: to all others for a whole model, or to one host in a full shard."""

    matrices: tuple[TiledMatrix, ...]
    small: tuple[Segment, ...]


class MessagePlan:
    """The stacks of a layout, and the messages in which they travel.

    Attributes:
        stacks: in the order in which states are laid out.
        messages: the stacks that are sent together, in the order in which backward usually completes them.
        num_parts: the number of processes among which each stack is divided.
        part_layout: the parts of the stacks that one process owns, as if they were parameters.
    """

    def __init__(self, stacks: list[Stack], messages: list[list[Stack]], num_parts: int) -> None:
        self.stacks = stacks
        self.messages = messages
        self.num_parts = num_parts
        params = []
        offset = 0
        for stack in stacks:
            params.append(ParameterSlice(stack.name, self.parts(stack).shape, offset))
            offset += params[-1].numel
        self.part_layout = Layout(tuple(params), offset)

    def parts(self, stack: Stack) -> Parts:
        return stack.parts(self.num_parts)


class Tiling(MessagePlan):
    """The messages for a process's ``layout``, which has the parameters of the ``whole`` model, or their shards.

    Args:
        num_parts: the number of processes of a host among which each message is divided.
        num_servers: the number of hosts among which each of those parts is divided again; 1 without two phases.
    """

    def __init__(self, layout: Layout, whole: Layout, num_parts: int, num_servers: int, bits: int) -> None:
        columns = {param.name: columns_of(param.shape) for param in whole.params}
        segments = [Segment(param, 0, param.numel) for param in layout.params if param.numel]
        row = GradientRow(
            matrices=tuple(TiledMatrix(each, columns[each.param.name]) for each in segments if columns[each.param.name]),
            small=tuple(each for each in segments if not columns[each.param.name]),
        )
        most = message_entries(layout.numel, num_parts, num_servers, is_sharded=layout.numel < whole.numel)
        planned = tiled_messages([row], message_sizes, most, bits, num_parts, num_servers)
        messages = [[stack for (stack,) in message] for message in planned]
        super().__init__([stack for message in messages for stack in message], messages, num_parts)


def tiled_messages(
    rows: Sequence[GradientRow],
    sizes_for: Callable[[int, int], list[int]],
    most: int,
    bits: int,
    num_parts: int = 1,
    num_servers: int = 1,
    earlier: Sequence[list[StackOfEachRow]] = (),
) -> list[list[StackOfEachRow]]:
    """Returns the stacks of each message. They have the same shapes in all ``rows``, so that one collective carries them.

    Args:
        sizes_for: returns the wanted entries of each message, given all entries of a row's matrices, and ``most``.
        most: the entries that no message of a row exceeds.
        num_parts: as for :class:`Tiling`, and so is ``num_servers``.
        earlier: messages that are laid out already. They come first.
    """
    num_slices = num_parts * num_servers
    messages = [list(message) for message in earlier]
    small = [list(row.small) for row in rows]
    for by_row in zip_longest(*(_divided(row.matrices, sizes_for, most) for row in rows), fillvalue=()):
        tile = tile_shape_for([matrix.size for matrices in by_row for matrix in matrices], num_slices)
        count = max(tile.count_for([matrix.size for matrix in matrices], num_slices) for matrices in by_row)
        for segments, matrices in zip(small, by_row, strict=True):
            segments += [end for matrix in matrices if (end := matrix.cut_for(tile)[1]).numel]
        if count:
            messages.append([tuple(tile_stack(matrices, tile, count, bits) for matrices in by_row)])
    multiple = num_slices * (1 if num_parts == 1 else ALIGNED_ENTRIES)
    entries = ceil_div(max(sum(segment.numel for segment in segments) for segments in small), multiple) * multiple
    if entries:
        flat = cache(lambda segments: Stack(segments or (NO_ENTRIES,), (entries,)))  # rows with equal ones are read together
        last = messages.pop() if messages else []
        messages.append([*last, tuple(flat(tuple(segments)) for segments in small)])
    return messages


def tile_stack(matrices: Sequence[TiledMatrix], tile: TileShape, count: int, bits: int) -> Stack:
    """Returns ``count`` tiles with some matrices, but without their ends that are shorter than a tile's row."""
    tiled = [TiledMatrix(segment, matrix.columns) for matrix in matrices if (segment := matrix.cut_for(tile)[0]).numel]
    if not tiled:
        return Stack((NO_ENTRIES,), (count, *tile))
    segments, columns = zip(*tiled, strict=True)
    return TileStack(segments, (count, *tile), columns, bits)


def message_entries(numel: int, num_parts: int, num_servers: int, is_sharded: bool) -> int:
    """Returns the size that the messages of a process with ``numel`` entries hardly exceed."""
    least = max(LEAST_ENTRIES, LEAST_FOR_A_SLICE * num_parts * num_servers)
    most = MOST_ENTRIES_OF_SHARDS if is_sharded else MOST_ENTRIES * num_parts
    wanted = max(numel // MESSAGES_IN_A_STEP, min(numel // (FEW_MESSAGES - 1), SMALL_MESSAGE))
    return min(most, max(least, wanted))


def columns_of(shape: tuple[int, ...]) -> int:
    """Returns the length of a parameter's rows; 0 if it is too small or too thin to have scales."""
    if not columns_for(shape):
        return 0
    _, columns = as_matrix(shape)
    return columns if columns > 1 else ROW_OF_A_VECTOR


def message_sizes(entries: int, most: int) -> list[int]:
    """Returns the entries of each message. Their sum may be slightly more than ``entries``."""
    num_later = max(0, ceil_div(entries - most // FIRST_DIVISOR, most))
    first = ceil_div(entries, 1 + FIRST_DIVISOR * num_later)
    return [first] + [FIRST_DIVISOR * first] * num_later


def _divided(
    matrices: Sequence[TiledMatrix], sizes_for: Callable[[int, int], list[int]], most: int
) -> Iterator[list[TiledMatrix]]:
    """Yields the matrices of each message. It begins with the last one, as backward does, and cuts them between row blocks."""
    if not matrices:
        return
    sizes = iter(sizes_for(sum(matrix.segment.numel for matrix in matrices), most))
    message: list[TiledMatrix] = []
    room = next(sizes)
    for (param, start, stop), columns in reversed(matrices):
        step = _cutting_step(columns, min(most // FIRST_DIVISOR, MOST_IN_A_SEGMENT))
        while start < stop:
            fitting = min(room, MOST_IN_A_SEGMENT)
            taken = stop - start if stop - start <= fitting else fitting // step * step
            if taken:
                message.append(TiledMatrix(Segment(param, start, start + taken), columns))
                start += taken
                room -= taken
            else:
                room += next(sizes)
            if message and (not taken or len(message) == MOST_TENSORS):
                yield message
                message = []
    if message:
        yield message


def _cutting_step(columns: int, most: int) -> int:
    """Returns the distance of the offsets at which a matrix may be cut: if possible, after the rows of the highest tiles."""
    sizes = (rows * columns for rows in (*reversed(TILE_HEIGHTS), 1))
    return next((size for size in sizes if size <= most), most)
