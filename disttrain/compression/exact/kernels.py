"""The functions of `in_torch.py` as loops in C, for a CPU. They keep no state, so any thread may call them."""

import ctypes
from collections.abc import Sequence
from ctypes import c_int64, c_void_p
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from disttrain.compression.exact.layout import EntryFormat, num_blocks
from disttrain.compression.native import compiled_library


@cache
def library() -> ctypes.CDLL | None:
    """Returns the compiled `kernels.c`, or None if this host cannot compile it."""
    return compiled_library(Path(__file__).with_suffix(".c"), "-O2", "weights take longer to send on this host")


def measure(old: Tensor, new: Tensor, form: EntryFormat) -> Tensor:
    sizes = old.new_empty(num_blocks(len(old)), dtype=torch.int32)
    _call("measure", form, sizes, old, new, len(old))
    return sizes


def encode_(message: Tensor, old: Tensor, new: Tensor, form: EntryFormat) -> None:
    _call("encode", form, message, len(message), old, new, len(old))


def decode_(rows: Tensor, messages: Tensor, sizes: Sequence[int], form: EntryFormat) -> Tensor:
    pairs = zip(rows, messages.split(list(sizes)), strict=True)
    return messages.new_tensor([_call("decode", form, row, len(row), each, len(each)) if len(each) else 0 for row, each in pairs])


def _call(name: str, form: EntryFormat, *arguments: Tensor | int) -> Any:
    """Every function ends with a format and with room for a block, which is too large for some threads' stacks."""
    loaded = library()
    assert loaded is not None
    room = (c_int64 * (loaded.block_bytes() // 8))()
    values = [c_void_p(each.data_ptr()) if isinstance(each, Tensor) else c_int64(each) for each in arguments]
    return getattr(loaded, name)(*values, (c_int64 * len(form))(*form), room)
