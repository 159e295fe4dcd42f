"""Lays out messages for other compressors than ``row_column`` in tiles, and for the deltas of a round.

Each stack is a matrix with the rows of neighbouring parameters of one width, which is the length of their rows. A very large
parameter fills several stacks, and all biases and norms lie in flat ones.

A stack is cut into equal parts, one for each process of a host. Two phases (`compression/means/reducers.py`) cut each part again,
so that each host averages one slice. Zeros pad a stack, so that all its slices have equally many whole row blocks
(`compression/row_column/geometry.py`). Saved states are laid out by the stacks: a change to their sizes changes the format of
checkpoints.
"""

from collections.abc import Callable, Iterator, Sequence

from disttrain.compression.base import ceil_div
from disttrain.compression.messages.plan import MESSAGES_IN_A_STEP, MOST_ENTRIES, MOST_ENTRIES_OF_SHARDS, MessagePlan
from disttrain.compression.messages.stacks import Segment, Stack
from disttrain.compression.row_column.geometry import ROW_BLOCK_HEIGHT, Geometry
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.worlds.parts import SHORT_SIDE

LEAST_ENTRIES = 2**20
LEAST_FOR_A_SERVER = 2**16
"""With fewer entries of a message for each host to average, the scales would cost over a tenth of a bit."""
FLAT = 1
"""The width of parameters whose entries may be joined in any way."""
WidthOf = Callable[[ParameterSlice], int | None]
"""Returns the length of a parameter's rows, or :data:`FLAT`. With None, the parameter is a stack of its own."""


class Stacking(MessagePlan):
    """Joins parameters of one width. ``num_servers`` hosts divide each part again; that is 1 without two phases."""

    def __init__(self, layout: Layout, width_of: WidthOf, num_parts: int, num_servers: int) -> None:
        self.num_parts = num_parts
        self._num_slices = num_parts * num_servers
        min_part = max(LEAST_ENTRIES, LEAST_FOR_A_SERVER * num_servers)
        max_part = MOST_ENTRIES_OF_SHARDS if num_parts == 1 else MOST_ENTRIES
        wanted_part = layout.numel // num_parts // MESSAGES_IN_A_STEP
        self._max_entries = num_parts * min(max_part, max(min_part, wanted_part))  # of a stack, and of a message
        numbers = {param.name: number for number, param in enumerate(layout.params)}
        stacks = self._stacks([param for param in layout.params if param.numel], width_of)
        self.stacks = sorted(stacks, key=lambda stack: numbers[stack.segments[0].param.name])
        super().__init__(self.stacks, list(self._messages()), num_parts)

    def _stacks(self, params: Sequence[ParameterSlice], width_of: WidthOf) -> Iterator[Stack]:
        """Fills a stack for each width, and yields it when it is full. It begins with the last parameter, as backward does."""
        open_segments: dict[int, list[Segment]] = {}  # by width, in reverse order
        entries: dict[int, int] = {}
        for param in reversed(params):
            width = width_of(param)
            whole = Segment(param, 0, param.numel)
            if width is None or param.numel % width:
                yield Stack((whole,), param.shape)
            elif param.numel > self._capacity(width):
                yield from self._slices(param, width)
            else:
                if entries.get(width, 0) + param.numel > self._capacity(width):
                    yield self._padded(open_segments.pop(width)[::-1], width)
                    del entries[width]
                open_segments.setdefault(width, []).append(whole)
                entries[width] = entries.get(width, 0) + param.numel
        for width, segments in open_segments.items():
            yield self._padded(segments[::-1], width)

    def _size_multiple(self, width: int) -> int:
        """Returns the number of entries of which a full stack has a multiple.

        That is a row block for each slice. If a stack has no room for that, it is a row for each slice, or else a single row.
        """
        sizes = (self._num_slices * ROW_BLOCK_HEIGHT * width, self._num_slices * width)
        return next((size for size in sizes if size <= self._max_entries), width)

    def _capacity(self, width: int) -> int:
        """Returns the entries of a full stack."""
        return max(1, self._max_entries // self._size_multiple(width)) * self._size_multiple(width)

    def _slices(self, param: ParameterSlice, width: int) -> Iterator[Stack]:
        """Cuts a large parameter into stacks of about equal size. Only the last is padded, so its states stay in one chunk."""
        multiple = self._size_multiple(width)
        count = ceil_div(param.numel, self._capacity(width))
        size = ceil_div(param.numel, count * multiple) * multiple
        *starts, last = range(0, param.numel, size)
        for start in starts:
            yield Stack((Segment(param, start, start + size),), _shape(size // width, width))
        yield self._padded([Segment(param, last, param.numel)], width)

    def _padded(self, segments: Sequence[Segment], width: int) -> Stack:
        """Returns a stack whose rows are padded to equally many whole row blocks for each slice, or else for each part.

        With too few rows even for that, it is not padded. ``Parts.of`` then usually cuts it by columns.
        """
        rows = sum(segment.numel for segment in segments) // width
        for count in (self._num_slices, self.num_parts):
            if rows >= SHORT_SIDE * count:
                geometry = Geometry.of(ceil_div(rows, count), columns=1, bits=1)  # only its division of the rows is used
                return Stack(tuple(segments), _shape(count * geometry.row_blocks * geometry.height, width))
        return Stack(tuple(segments), _shape(rows, width))

    def _messages(self) -> Iterator[list[Stack]]:
        """Groups the stacks into messages, from the last to the first, which is the order of backward."""
        message: list[Stack] = []
        entries = 0
        for stack in reversed(self.stacks):
            if message and entries + stack.numel > self._max_entries:
                yield message
                message = []
                entries = 0
            message.append(stack)
            entries += stack.numel
        if message:
            yield message


def _shape(rows: int, width: int) -> tuple[int, int]:
    """A flat stack has one row, by which a compressor knows that it is no matrix."""
    return (1, rows) if width == FLAT else (rows, width)
