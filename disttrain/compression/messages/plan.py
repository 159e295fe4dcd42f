"""Divides a model's gradients into a few messages of tiles, once in a run.

The plan follows from the parameters' shapes and the numbers of processes alone, so neither DDP's buckets nor the device can
change a result. Saved states are laid out by it: a change to it, or to `tile_shapes.py`, changes the format of checkpoints.

Biases and norms are too small for scales. They travel in 16 bits with the last message, and so do the few entries at a matrix's
end that fill no row of a tile.
"""

from collections.abc import Iterator, Mapping, Sequence

from disttrain.compression.base import ceil_div
from disttrain.compression.messages.stacks import Segment, Stack, TileStack
from disttrain.compression.messages.tile_shapes import MatrixSize, tile_shape_for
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
        num_slices = num_parts * num_servers
        columns = {param.name: columns_of(param.shape) for param in whole.params}
        matrices = [param for param in layout.params if param.numel and columns[param.name]]
        small = [Segment(param, 0, param.numel) for param in layout.params if not columns[param.name]]
        size = message_entries(layout.numel, num_parts, num_servers, is_sharded=layout.numel < whole.numel)
        messages: list[list[Stack]] = []
        for segments in divided(matrices, columns, message_sizes(sum(param.numel for param in matrices), size), size):
            stack, ends = _in_tiles(segments, columns, num_slices, bits)
            small += ends
            if stack.segments:
                messages.append([stack])
        small = [segment for segment in small if segment.numel]
        if small:
            multiple = num_slices * (1 if num_parts == 1 else ALIGNED_ENTRIES)
            entries = ceil_div(sum(segment.numel for segment in small), multiple) * multiple
            last = messages.pop() if messages else []
            messages.append([*last, Stack(tuple(small), (entries,))])
        super().__init__([stack for message in messages for stack in message], messages, num_parts)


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


def divided(
    params: Sequence[ParameterSlice], columns: Mapping[str, int], wanted: Sequence[int], most: int
) -> Iterator[list[Segment]]:
    """Yields the segments of messages with about the ``wanted`` sizes, none of which is above ``most``.

    It begins with the last parameter, as backward does, and cuts matrices between row blocks.
    """
    sizes = iter(wanted)
    message: list[Segment] = []
    room = next(sizes)
    for param in reversed(params):
        step = _cutting_step(columns[param.name], min(most // FIRST_DIVISOR, MOST_IN_A_SEGMENT))
        start = 0
        while start < param.numel:
            left = param.numel - start
            fitting = min(room, MOST_IN_A_SEGMENT)
            taken = left if left <= fitting else fitting // step * step
            if taken:
                message.append(Segment(param, start, start + taken))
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


def _in_tiles(
    segments: Sequence[Segment], columns: Mapping[str, int], num_slices: int, bits: int
) -> tuple[TileStack, list[Segment]]:
    """Returns the tiles of some segments, and the segments' ends that are shorter than a tile's row."""
    matrices = [MatrixSize(segment.numel, columns[segment.param.name]) for segment in segments]
    tile = tile_shape_for(matrices, num_slices)
    tiled = []
    ends = []
    for segment in segments:
        border = segment.stop - segment.numel % tile.width
        ends.append(segment._replace(start=border))
        if border > segment.start:
            tiled.append(segment._replace(stop=border))
    shape = (tile.count_for(matrices, num_slices), *tile)
    return TileStack(tuple(tiled), shape, tuple(columns[segment.param.name] for segment in tiled), bits), ends
