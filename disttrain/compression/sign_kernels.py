"""C kernels that encode and decode long vectors of signs on a CPU. They are optional: torch gives the same bits, in more time.

A process compiles `sign_kernels.c` when it first meets a long vector. The kernels keep no state, so any thread may call them.
"""

import ctypes
from collections.abc import Sequence
from ctypes import c_int64, c_void_p
from functools import cache
from itertools import compress
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from disttrain.compression.base import ceil_div
from disttrain.compression.native import compiled_library
from disttrain.compression.vector_passes import chunks
from disttrain.core.tensors import is_on_cpu

LEAST_ENTRIES = 2**17
"""For shorter vectors, compiling does not pay."""


@cache
def library() -> ctypes.CDLL | None:
    """Returns the compiled loops, or None if this host cannot make them."""
    loaded = compiled_library(
        Path(__file__).with_suffix(".c"), "-O3", "signs take longer to compress on this host, with the same result"
    )
    if loaded is not None:
        loaded.add_decoded.argtypes = [c_void_p, c_int64, c_int64, c_void_p, c_int64, c_void_p, c_int64]
        loaded.add_decoded.restype = None
        loaded.split.argtypes = [c_void_p, c_int64, c_void_p, c_void_p]
    return loaded


def supports(x: Tensor, block: int) -> bool:
    """Whether the kernels are available for vectors ``x [..., d]`` in blocks of this size."""
    is_long = x.shape[-1] >= max(LEAST_ENTRIES, block)
    is_plain = x.dtype == torch.float32 and x.stride(-1) == 1 and is_on_cpu(x)
    return is_long and is_plain and block % 8 == 0 and library() is not None  # library() comes last, because it compiles


def sum_and_pack(x: Tensor, block: int, sums: Tensor, packed: Tensor) -> list[slice]:
    """Writes the ``sums [..., blocks]`` of the magnitudes of ``x [..., d]``, and its signs to ``packed [..., ⌈d / 8⌉]``.

    Returns the slices of the d entries in which any vector has a zero. The caller encodes these again: see `zeros.py`.
    """
    loops = library()
    cuts = list(chunks(x, x.shape[-1], block))
    assert loops is not None
    buffer = x.new_empty(ceil_div(cuts[0].stop, block), block)  # for one chunk; the first is the longest
    has_zeros = [False] * len(cuts)
    for index in np.ndindex(*x.shape[:-1]):
        row_address = x[index].data_ptr()
        signs_address = packed[index].data_ptr()
        sums_by_chunk = sums[index].split(len(buffer))
        for number, chunk in enumerate(cuts):
            length = chunk.stop - chunk.start
            magnitudes = buffer
            if length < buffer.numel():
                magnitudes = buffer[: ceil_div(length, block)]
                magnitudes[-1] = 0  # the entries after the end
            # split() writes the magnitudes and the signs. An entry has 4 bytes, and a byte has 8 signs.
            has_zero = loops.split(row_address + 4 * chunk.start, length, magnitudes.data_ptr(), signs_address + chunk.start // 8)
            has_zeros[number] |= bool(has_zero)
            torch.sum(magnitudes, -1, out=sums_by_chunk[number])
    return list(compress(cuts, has_zeros))


def add_decoded_(out: Tensor, payloads: Tensor, weights: Sequence[float], block: int) -> None:
    """``out [..., d] +=`` the weighted sum of decoded ``payloads [..., n, bytes]``, whose length the caller has checked."""
    loops = library()
    factors = np.array(weights, dtype=np.float32)
    assert loops is not None
    senders = payloads.expand(*out.shape[:-1], len(weights), -1)
    for index in np.ndindex(*out.shape[:-1]):
        row = out[index]
        received = senders[index]
        loops.add_decoded(
            row.data_ptr(), len(row), block, received.data_ptr(), received.stride(0), factors.ctypes.data, len(factors)
        )
