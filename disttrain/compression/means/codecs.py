"""The codecs of a compressed exchange, which describe the layout of its messages to a world: plain floats, or payloads.

A world needs a codec to check a message's norm, to join it from shards, or to have a coordinator average it. ``Codec`` in
`worlds/messages.py` explains the methods. Every row has one parameter after another, in the order of :func:`by_shape`.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression.base import Cast, Compressor
from disttrain.compression.quantize import Int8, LowBit
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.worlds.messages import Codec, Floats, packed
from disttrain.worlds.parts import Parts

OF_MEANS = (LowBit(bits=4), Int8(), Cast(dtype="bf16"), Cast(dtype="fp32"), Cast(dtype="fp64"))
"""The compressors by which a coordinator may send back a mean, from the smallest payload to the largest."""
A_LARGE_VECTOR = 2**20
"""The number of entries at which the sizes of two compressors' payloads are compared."""


class VectorRun(NamedTuple):
    """A ``number`` of vectors that follow each other in a message, each with ``size`` entries in rows of ``columns``.

    ``columns`` is what ``Compressor.columns_for`` returns: 0 if the compressor uses no rows. In this module's code, a ``run`` is
    one of these, and not a training run.
    """

    number: int
    size: int
    columns: int = 0

    def payload_bytes(self, compressor: Compressor) -> int:
        return compressor.with_columns(self.columns).payload_bytes(self.size)


Runs = Sequence[VectorRun]


class PackedFloats(Floats):
    """Plain floats, without gaps between parameters."""

    def slices(self, layout: Layout) -> tuple[dict[str, slice], int]:
        return packed(_in_order(layout), lambda param: param.numel)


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
        return norm_of_message(row, self.runs, self.compressor)

    def slices(self, layout: Layout) -> tuple[dict[str, slice], int]:
        return packed(_in_order(layout), lambda param: self.compressor.bytes_for(param.shape))

    def of(self, layout: Layout) -> "Encoded":
        """Returns the codec for other parameters, such as a whole model's in place of one process's."""
        return replace(self, runs=[run_of(param, self.compressor) for param in _in_order(layout)])

    @property
    def of_the_mean(self) -> "Encoded":
        """The codec of a coordinator's answer. It compresses the mean again, by one of :data:`OF_MEANS`."""
        return replace(self, compressor=compressor_of_mean(self.compressor))

    def zeros(self, entries: int, like: Tensor) -> Tensor:
        """Returns the payload of a vector of zeros. Zero bytes would not do, because a status byte of 0 means "not finite"."""
        return self.compressor.for_shape((entries,)).encode(torch.zeros(1, entries, device=like.device))


@dataclass(frozen=True)
class EncodedParts(Codec):
    """The messages of ``TwoPhase`` in `reducers.py`, which have a payload for one part of each parameter."""

    compressor: Compressor
    parts_of: Callable[[Sequence[int]], Parts]
    """Returns how a parameter of some shape is cut into a part for each worker."""

    def slices(self, layout: Layout) -> tuple[dict[str, slice], int]:
        return packed(_in_order(layout), lambda param: self.compressor.bytes_for(self.parts_of(param.shape).shape))


def run_of(param: ParameterSlice, compressor: Compressor, number: int = 1) -> VectorRun:
    return VectorRun(number, param.numel, compressor.columns_for(param.shape))


def by_shape(params: Sequence[ParameterSlice]) -> list[list[int]]:
    """Groups the indices of parameters by shape. Their order is the order in a message, and is the same on every device."""
    numbers: dict[tuple[int, ...], list[int]] = {}
    for number, param in enumerate(params):
        numbers.setdefault(param.shape, []).append(number)
    return list(numbers.values())


def _in_order(layout: Layout) -> list[ParameterSlice]:
    return [layout.params[number] for numbers in by_shape(layout.params) for number in numbers]


def compressor_of_mean(compressor: Compressor) -> Compressor:
    """Returns the smallest compressor of ``OF_MEANS`` whose payloads are about as large as those of ``compressor``, or larger."""
    min_bytes = 0.9 * compressor.payload_bytes(A_LARGE_VECTOR)  # at equal bits, block sizes change the bytes for scales a little
    return next((each for each in OF_MEANS if each.payload_bytes(A_LARGE_VECTOR) >= min_bytes), OF_MEANS[-1])


def by_vectors(messages: Tensor, runs: Runs, compressor: Compressor) -> list[Tensor]:
    """Returns views ``[c, n, bytes]`` of ``messages [n, b]``, one for each run of c vectors."""
    views = messages.split([run.number * run.payload_bytes(compressor) for run in runs], dim=-1)
    return [view.unflatten(-1, (run.number, -1)).movedim(-2, 0) for view, run in zip(views, runs, strict=True)]


def norm_of_message(message: Tensor, runs: Runs, compressor: Compressor) -> float:
    parts = zip(by_vectors(message[None], runs, compressor), runs, strict=True)
    return math.hypot(*(compressor.with_columns(run.columns).norm_of(part[:, 0], run.size) for part, run in parts))
