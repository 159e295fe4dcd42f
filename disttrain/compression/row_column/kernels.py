"""Fused loops in C that encode, feed back and decode on a CPU. They are optional: `in_torch.py` can do the same.

Both decode to the same bits. Their sums have other orders, so an entry on the border between two levels may be encoded as either.
The kernels keep no state, so any thread may call them.
"""

import ctypes
from collections.abc import Mapping, Sequence
from ctypes import c_float, c_int64, c_void_p
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from disttrain.compression.base import Recurrence
from disttrain.compression.native import compiled_library
from disttrain.compression.row_column.geometry import Geometry
from disttrain.compression.row_column.row_blocks import SPACING
from disttrain.compression.row_column.scattered import ScatteredRows
from disttrain.core.tensors import is_on_cpu

LEAST_ENTRIES = 2**11
"""For shorter vectors, compiling does not pay. Only the length of one vector decides, so that a real worker and a simulation of
many take the same code."""
STATES = ("error", "estimate")
"""The states of error feedback, in the order in which `kernels.c` expects them."""


@cache
def library() -> ctypes.CDLL | None:
    """Returns the compiled `kernels.c`, or None if this host cannot compile it."""
    loaded = compiled_library(Path(__file__).with_suffix(".c"), "-O2", "gradients take longer to compress on this host")
    if loaded is not None:
        loaded.encode.argtypes = [c_void_p, c_int64, c_int64, c_void_p, c_void_p, c_void_p]
        loaded.add_decoded.argtypes = [c_void_p, c_int64, c_int64, c_void_p, c_int64, c_void_p, c_int64, c_int64, c_void_p]
        loaded.copy_rows.argtypes = [c_void_p, c_void_p, c_void_p, c_int64, c_int64, c_int64]
    return loaded


def supports(x: Tensor, *written: Tensor) -> bool:
    """Whether the kernels can take vectors ``x [..., d]``, and use the ``written`` tensors in place. They check no bounds."""
    are_plain = all(tensor.shape == x.shape and tensor.dtype == torch.float32 and tensor.stride(-1) == 1 for tensor in written)
    return x.shape[-1] >= LEAST_ENTRIES and are_plain and all(map(is_on_cpu, (x, *written))) and library() is not None


def encode(g: Tensor, geometry: Geometry, rule: Recurrence, old: Mapping[str, Tensor], new: Mapping[str, Tensor]) -> Tensor:
    """Returns the payloads of vectors ``[..., d]`` under a ``rule``, and writes its ``new`` states."""
    g = g.float() if g.stride(-1) == 1 else g.float().contiguous()
    payloads = torch.empty(*g.shape[:-1], geometry.payload_bytes, dtype=torch.uint8, device=g.device)
    old_states = [old.get(kind) for kind in STATES]
    new_states = [new.get(kind) for kind in STATES]
    # The three arrays are the structs Vector, Rule and Geometry of `kernels.c`, and must have the order of their fields.
    vectors = _addresses(g, *old_states, *new_states, payloads)
    rule_fields = _array(c_float, [SPACING[geometry.bits], *rule])
    _call("encode", vectors, g.shape[:-1].numel(), g.shape[-1], _array(c_int64, geometry), rule_fields, None)
    return payloads


def add_decoded_(out: Tensor, payloads: Tensor, weights: Sequence[float], geometry: Geometry, clears: bool = False) -> None:
    """``out [..., d] +=`` the weighted sum of decoded ``payloads [..., n, bytes]``. With ``clears``, ``out`` is overwritten."""
    _add_decoded_(out, out.shape[-1], payloads, weights, geometry, clears, None)


def supports_rows(geometry: Geometry, like: Tensor) -> bool:
    """Whether the kernels can take tiles whose rows are scattered over tensors ``like`` this one."""
    entries = geometry.row_blocks * geometry.row_block_entries
    return entries >= LEAST_ENTRIES and like.dtype == torch.float32 and is_on_cpu(like) and library() is not None


def encode_rows(rows: ScatteredRows, geometry: Geometry) -> Tensor:
    """Returns payloads ``[count, bytes]``, for as many vectors of this ``geometry`` as the rows fill."""
    tables = rows.table.view(-1, geometry.row_blocks * geometry.height)
    payloads = torch.empty(len(tables), geometry.payload_bytes, dtype=torch.uint8, device="cpu")
    vectors = _addresses(tables, None, None, None, None, payloads)
    rule_fields = _array(c_float, [SPACING[geometry.bits], *Recurrence()])
    entries = geometry.row_blocks * geometry.row_block_entries
    _call("encode", vectors, len(tables), entries, _array(c_int64, geometry), rule_fields, _starts(rows))
    return payloads


def decode_rows_(rows: ScatteredRows, payloads: Tensor, geometry: Geometry) -> None:
    """Overwrites the rows with the senders' mean of ``payloads [count, senders, bytes]``."""
    count, senders, num_bytes = payloads.shape
    assert num_bytes == geometry.payload_bytes
    tables = rows.table.view(count, geometry.row_blocks * geometry.height)
    _add_decoded_(
        tables, geometry.row_blocks * geometry.row_block_entries, payloads, [1 / senders] * senders, geometry, True, _starts(rows)
    )


def copy_rows(rows: ScatteredRows, tiles: Tensor, to_tiles: bool) -> None:
    """Copies between the rows and contiguous ``tiles`` in float32."""
    assert tiles.numel() == len(rows.table) * rows.width
    _call("copy_rows", rows.table.data_ptr(), _starts(rows), tiles.data_ptr(), len(rows.table), rows.width, to_tiles)


def _add_decoded_(
    out: Tensor, d: int, payloads: Tensor, weights: Sequence[float], geometry: Geometry, clears: bool, starts: Any
) -> None:
    """With the ``starts`` of some tensors, ``out`` has tables of their rows in place of vectors."""
    if payloads.stride(-1) != 1:
        payloads = payloads.contiguous()
    payloads = payloads.expand(*out.shape[:-1], len(weights), -1)
    senders = payloads.stride(-2), _array(c_float, weights), len(weights)
    _call(
        "add_decoded", _addresses(out, payloads), out.shape[:-1].numel(), d, _array(c_int64, geometry), *senders, clears, starts
    )


def _starts(rows: ScatteredRows) -> Any:
    return _array(c_void_p, [tensor.data_ptr() for tensor in rows.tensors])


def _call(name: str, *arguments: Any) -> None:
    if not getattr(library(), name)(*arguments):
        raise MemoryError("there is no memory to compress gradients")


def _addresses(first: Tensor, *others: Tensor | None) -> Any:
    """Returns a C array with a record for each vector of ``first [..., d]``: its address in each tensor, or 0 for None."""
    by_tensor = []
    for tensor in (first, *others):
        addresses = [0 if tensor is None else tensor.data_ptr()]
        for axis, length in enumerate(first.shape[:-1]):
            stride = 0 if tensor is None else tensor.stride(axis) * tensor.element_size()
            addresses = [address + index * stride for address in addresses for index in range(length)]
        by_tensor.append(addresses)
    return _array(c_void_p, [address for row in zip(*by_tensor, strict=True) for address in row])


def _array(kind: Any, values: Sequence[float]) -> Any:
    return (kind * len(values))(*values)
