"""Elementwise operations on long vectors, at about memory bandwidth. A docstring's torch expression gives the same bits.

Three things make torch slow here on a CPU. Its comparisons and masked writes handle one entry at a time, where numpy's are seven
times as fast. An operation on mixed dtypes first converts whole operands. And the system maps a large new tensor in small pages,
which takes as long as five copies. On other devices, torch is used unless a docstring says otherwise.
"""

from collections.abc import Callable, Iterator
from math import prod

import numpy as np
import torch
from torch import Tensor

from disttrain.core.tensors import is_on_cpu

CHUNK_ENTRIES = {"cpu": 2**19}
"""The number of entries, over all rows, in a chunk that is processed at a time. That is 2 MB in float32."""
CHUNK_ENTRIES_ELSEWHERE = 2**25
"""The number of entries in a chunk on other devices, where only the temporaries' size matters."""
INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}
"""By a float's size in bytes, the dtype in which its bits can be viewed."""
ONES_IN_BYTE = np.array([each.bit_count() for each in range(256)], dtype=np.int64)


def chunk_entries(x: Tensor) -> int:
    """Returns the number of entries in a chunk on the device of ``x``."""
    return CHUNK_ENTRIES.get(x.device.type, CHUNK_ENTRIES_ELSEWHERE)


def chunks(x: Tensor, d: int, block: int = 1) -> Iterator[slice]:
    """Yields the slices that cut ``d`` entries into chunks, for as many rows as ``x [..., any]`` has.

    Slices begin at multiples of ``8 * block``, so that they split neither a block nor a byte of packed integers.
    """
    alignment = 8 * block
    entries_per_row = chunk_entries(x) // max(1, prod(x.shape[:-1]))
    step = max(1, entries_per_row // alignment) * alignment
    for start in range(0, max(1, d), step):  # a vector without entries has one empty chunk
        yield slice(start, min(d, start + step))


def in_chunks(function: Callable[..., object], *vectors: Tensor) -> None:
    """Calls ``function`` with one chunk after the other of ``vectors [..., d]``, so that its temporaries stay in the cache."""
    for chunk in chunks(vectors[0], vectors[0].shape[-1]):
        function(*(each[..., chunk] for each in vectors))


def is_zero(x: Tensor) -> Tensor:
    """``x == 0`` for floats ``[..., d]``."""
    if not is_on_cpu(x):
        return x == 0
    if x.element_size() > 2:
        return torch.from_numpy(x.detach().numpy() == 0)
    bits = x.detach().view(torch.int16).numpy()  # numpy has no bfloat16
    zero = np.empty(x.shape, dtype=bool)
    for chunk in chunks(x, x.shape[-1]):
        np.equal(bits[..., chunk] & 0x7FFF, 0, out=zero[..., chunk])  # without the sign bit, so that −0 is zero
    return torch.from_numpy(zero)


def num_zeros(x: Tensor) -> int:
    """``int((x == 0).sum())`` for floats ``[..., d]`` on a CPU."""
    bits = x.detach().view(INTEGERS[x.element_size()]).numpy()
    # The shift drops the sign bit, so that −0 is zero.
    num_nonzero = sum(int(np.count_nonzero(bits[..., chunk] << 1)) for chunk in chunks(x, x.shape[-1]))
    return x.numel() - num_nonzero


def is_at_least(x: Tensor, least: float) -> Tensor:
    """``x >= least`` for floats ``[..., d]``."""
    if not is_on_cpu(x) or x.element_size() == 2:
        return x >= least
    return torch.from_numpy(x.detach().numpy() >= least)


def count(mask: Tensor) -> Tensor:
    """``mask.sum(-1)`` for booleans."""
    if not is_on_cpu(mask):
        return mask.sum(-1)
    if prod(mask.shape[:-1]) == 1:
        return torch.full(mask.shape[:-1], int(np.count_nonzero(mask.numpy())), device=mask.device)
    return torch.from_numpy(ONES_IN_BYTE.take(np.packbits(mask.numpy(), axis=-1)).sum(-1))


def all_along(mask: Tensor) -> Tensor:
    """``mask.all(-1)``."""
    return torch.from_numpy(np.asarray(mask.numpy().all(-1))) if is_on_cpu(mask) else mask.all(-1)


def may_be_any(mask: Tensor) -> bool:
    """Whether any entry is true. On a GPU the answer is always yes, because the host would have to wait."""
    return not is_on_cpu(mask) or bool(mask.numpy().any())


def fill_(x: Tensor, mask: Tensor, value: float) -> Tensor:
    """``x.masked_fill_(mask, value)`` for float32 or float64."""
    if not is_on_cpu(x):
        return x.masked_fill_(mask, value)
    np.copyto(x.detach().numpy(), value, where=mask.numpy())
    return x
