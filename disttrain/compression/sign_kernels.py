"""Compiled loops for long vectors of signs on a CPU. They are optional: torch gives the same bits, in more time.

A process compiles `sign_kernels.c` when it first meets a long vector, with the system's C compiler, in less than a second. The
library is not kept, because hosts with unlike processors may share a home folder.
"""

import ctypes
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from ctypes import c_int64, c_void_p
from functools import cache
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from disttrain.compression.passes import is_on_cpu
from disttrain.log import logger

LEAST_ENTRIES = 2**17
"""For shorter vectors, compiling does not pay."""
SOURCE = Path(__file__).with_suffix(".c")
COMPILER = ("cc", "-O3", "-march=native", "-ffp-contract=off", "-shared", "-fPIC")
"""Contraction would round a product and a sum once, where torch rounds twice."""
PATIENCE_SECONDS = 60


@cache
def library() -> ctypes.CDLL | None:
    """Returns the compiled loops, or None if this host cannot make them."""
    if sys.platform != "linux":  # on macOS, cc may open a window that offers to install it
        return None
    try:
        with tempfile.TemporaryDirectory(prefix="disttrain-", ignore_cleanup_errors=True) as folder:
            path = f"{folder}/sign_kernels.so"
            subprocess.run([*COMPILER, SOURCE, "-o", path], check=True, capture_output=True, timeout=PATIENCE_SECONDS)
            loaded = ctypes.CDLL(path)
    except (OSError, subprocess.SubprocessError) as error:
        logger.info(f"signs take longer to code on this host, with the same result: install gcc to make them faster ({error})")
        return None
    loaded.add_decoded.argtypes = [c_void_p, c_int64, c_int64, c_void_p, c_int64, c_void_p, c_int64]
    loaded.add_decoded.restype = None
    loaded.split.argtypes = [c_void_p, c_int64, c_void_p, c_void_p]
    return loaded


def serve(x: Tensor, block: int) -> bool:
    """Whether the loops are there for vectors ``x [..., d]`` in blocks of this size."""
    fits = x.shape[-1] >= LEAST_ENTRIES and x.dtype == torch.float32 and x.stride(-1) == 1 and block % 8 == 0
    return fits and is_on_cpu(x) and library() is not None


def split(x: Tensor) -> tuple[Tensor, Tensor, bool]:
    """Returns ``x.abs()``, ``x >= 0``, and whether any entry is zero."""
    loops, x = library(), x.contiguous()
    assert loops is not None
    sizes, is_positive = torch.empty_like(x), torch.empty_like(x, dtype=torch.bool)
    return sizes, is_positive, bool(loops.split(x.data_ptr(), x.numel(), sizes.data_ptr(), is_positive.data_ptr()))


def add_decoded_(out: Tensor, payloads: Tensor, weights: Sequence[float], block: int) -> None:
    """``out [..., d] +=`` the weighted sum of decoded ``payloads [..., n, bytes]``, whose length the caller has checked."""
    loops, factors = library(), np.array(weights, dtype=np.float32)
    assert loops is not None
    senders = payloads.expand(*out.shape[:-1], len(weights), -1)
    for index in np.ndindex(*out.shape[:-1]):
        row, heard = out[index], senders[index]
        loops.add_decoded(row.data_ptr(), len(row), block, heard.data_ptr(), heard.stride(0), factors.ctypes.data, len(factors))
