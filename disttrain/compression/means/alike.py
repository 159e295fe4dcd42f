"""Stacks the vectors of parameters that have the same shape, so that one kernel compresses them all.

``CompressedMean`` calls it before each exchange. A ``ParameterSlice`` describes a parameter, whose vectors are ``[L, d]``: d
entries for each of the L workers in this process. Stacking changes only speed and memory, and no result.
"""

from collections.abc import Sequence
from itertools import accumulate

import torch
from torch import Tensor

from disttrain.compression.means.codecs import by_shape
from disttrain.compression.vector_passes import chunk_entries
from disttrain.core.parameters import ParameterSlice

ALONE = {"cpu": 2**16}
"""On a CPU, parameters with more entries are compressed alone: copying them into a stack takes longer than it saves."""
Group = tuple[list[ParameterSlice], Tensor]
"""A list of c parameters of one shape, and their vectors ``[c, L, d]``."""


def alike(params: Sequence[ParameterSlice], vectors: Sequence[Tensor]) -> list[Group]:
    """Returns the groups to compress, in the order in which `codecs.py` expects them in a message.

    The first vectors of each shape are stacked. Each remaining one is a group of its own.
    """
    numbers_by_shape = by_shape(params)
    repeated = [number for numbers in numbers_by_shape if len(numbers) > 1 for number in numbers]
    stackable = _stackable(repeated, vectors)
    groups: list[list[int]] = []
    for numbers in numbers_by_shape:
        num_stacked = max(1, len(stackable.intersection(numbers)))
        groups.append(numbers[:num_stacked])
        groups.extend([number] for number in numbers[num_stacked:])
    return [([params[n] for n in numbers], stack([vectors[n] for n in numbers])) for numbers in groups]


def _stackable(numbers: Sequence[int], vectors: Sequence[Tensor]) -> set[int]:
    """Returns those of the indices ``numbers`` whose vectors may be copied into stacks.

    On a GPU every stack saves kernel launches. But the copies of all vectors and their states live until the exchange ends. So
    the smallest vectors are stacked, up to a total of ``chunk_entries()``.
    """
    like = vectors[0]
    max_entries = ALONE.get(like.device.type)
    if max_entries is not None:
        return {number for number in numbers if vectors[number].numel() <= max_entries}
    ascending = sorted(numbers, key=lambda number: vectors[number].numel())
    totals = accumulate(vectors[number].numel() for number in ascending)
    return {number for number, total in zip(ascending, totals, strict=True) if total <= chunk_entries(like)}


def stack(parts: Sequence[Tensor]) -> Tensor:
    """``torch.stack``, but a single part is not copied."""
    return parts[0][None] if len(parts) == 1 else torch.stack(list(parts))
