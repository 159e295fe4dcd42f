"""Joins a model's gradients or deltas to a few large *stacks*, so that a GPU compresses many matrices with the same kernels.

A stack is a matrix with the rows of neighbouring parameters of one width, which is the length of their rows. A very large
parameter fills several stacks, and all biases and norms lie in flat ones.

A stack is cut into equal parts, one for each process of a host. ``TwoPhase`` of `compression/means/reducers.py` cuts each part
again, so that each host averages one slice. A stack thus has ``num_slices`` slices in all. Zeros pad it, so that all slices have
equally many whole row blocks (`row_column/geometry.py`). `compression/means/vector_parts.py` stacks the deltas of a round like
this. Gradients have stacks of tiles under ``row_column`` (`compression/messages/`), and these stacks under other compressors.

The stacks follow from the parameters' shapes and the numbers of processes alone. So neither DDP's buckets nor the device can
change a result. Saved states are laid out by the stacks: a change to their sizes changes the format of checkpoints.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from math import prod
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression.base import Compressor, ceil_div
from disttrain.compression.row_column.geometry import ROW_BLOCK_HEIGHT, Geometry
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.core.tensors import copy_each_
from disttrain.worlds.parts import SHORT_SIDE, Parts

MESSAGES_IN_A_STEP = 24
"""The number to aim for. More would let the link begin earlier in backward, and cost more launches."""
LEAST_ENTRIES = 2**20
MOST_ENTRIES = 2**25
"""The limits for one process's part of a message. Compressing needs some 30 bytes of temporary memory for each of its entries."""
MOST_ENTRIES_OF_SHARDS = 2**24
"""FSDP's own messages may have to wait for one of ours, so a sharded process sends smaller ones."""
LEAST_FOR_A_SERVER = 2**16
"""With fewer entries of a message for each host to average, the scales would cost over a tenth of a bit."""
FLAT = 1
"""The width of parameters whose entries may be joined in any way."""
WidthOf = Callable[[ParameterSlice], int | None]
"""Returns the length of a parameter's rows, or :data:`FLAT`. With None, the parameter is a stack of its own."""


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
