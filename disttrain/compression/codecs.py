"""The codecs of a compressed exchange, which describe the layout of its messages to a world: plain floats, or payloads.

A world needs a codec to guard a message, to join it from shards, or to have a coordinator average it. Both layouts have one
parameter after another, in the order of :func:`by_shape`.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from disttrain.compression.base import Compressor
from disttrain.compression.coordinator_mean import Runs, by_vectors, codec_spec_for, compressor_of_mean
from disttrain.core.parameters import Layout, Unit
from disttrain.hub.protocol.messages import CodecSpec
from disttrain.worlds.messages import Codec, Floats, packed


class PackedFloats(Floats):
    """Plain floats, without gaps between parameters."""

    def places(self, layout: Layout) -> tuple[dict[str, slice], int]:
        return packed(_in_order(layout), int)


@dataclass(frozen=True)
class Encoded(Codec):
    """A compressor's payloads, one after another. ``runs`` has the vectors' sizes, and ``dtype`` is the dtype of their sums."""

    compressor: Compressor
    runs: Runs
    dtype: torch.dtype

    def split(self, rows: Tensor) -> list[Tensor]:
        """Returns views ``[c, n, bytes]`` of ``rows [n, b]``, one for each run of c vectors."""
        return by_vectors(rows, self.runs, self.compressor)

    def norm_of(self, row: Tensor) -> float:
        parts = zip(self.split(row[None]), self.runs, strict=True)
        return math.hypot(*(self.compressor.norm_of(part[:, 0], size) for part, (_, size) in parts))

    def codec_spec(self, rows: Tensor) -> CodecSpec | None:
        return codec_spec_for(self.compressor, [size for count, size in self.runs for _ in range(count)], self.dtype)

    def places(self, layout: Layout) -> tuple[dict[str, slice], int]:
        return packed(_in_order(layout), self.compressor.payload_bytes)

    def of(self, layout: Layout) -> "Encoded":
        return replace(self, runs=[(1, unit.numel) for unit in _in_order(layout)])

    @property
    def of_the_mean(self) -> "Encoded":
        return replace(self, compressor=compressor_of_mean(self.compressor))

    def zeros(self, entries: int, like: Tensor) -> Tensor:
        return self.compressor.encode(torch.zeros(1, entries, device=like.device))


def by_shape(units: Sequence[Unit]) -> list[list[int]]:
    """Groups the indices of parameters by shape. Their order is the order in a message, and is the same on every device."""
    numbers: dict[tuple[int, ...], list[int]] = {}
    for number, unit in enumerate(units):
        numbers.setdefault(unit.shape, []).append(number)
    return list(numbers.values())


def _in_order(layout: Layout) -> list[Unit]:
    return [layout.units[number] for numbers in by_shape(layout.units) for number in numbers]
