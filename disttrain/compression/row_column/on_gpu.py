"""Encodes tiles on a GPU with Triton's kernels. They are optional, and decode to the same bits as `in_torch.py` and `kernels.py`.

A run calls :func:`prepare` at its start. From then on, :func:`supports` and :func:`supports_rows` are true for tiles that have
passed `start_check.py` on that GPU, and the five functions of `launches.py` may be called for them. This file needs no Triton.
"""

import os
from collections.abc import Iterable
from importlib.util import find_spec

import torch
from torch import Tensor

from disttrain.compression.row_column import start_check
from disttrain.compression.row_column.geometry import Geometry
from disttrain.compression.row_column.launches import DTYPES, add_decoded_, copy_rows, decode_rows_, encode, encode_rows
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.worlds.traffic import compiling

__all__ = ["add_decoded_", "copy_rows", "decode_rows_", "encode", "encode_rows", "prepare", "supports", "supports_rows"]

SWITCH = "DISTTRAIN_TRITON"

Variant = tuple[torch.device, torch.dtype, int, int, int]
_passed: dict[Variant, set[frozenset[str]]] = {}
"""The variants that have passed the check, and with which states."""
_in_plain_torch: set[torch.device] = set()
"""The devices on which this process has given up the kernels, and has said so."""


def prepare(device: torch.device, geometries: Iterable[Geometry], dtype: torch.dtype, state_kinds: Iterable[str] = ()) -> None:
    """Compiles and checks the kernels for such tiles, of gradients in ``dtype`` and of float32, unless that has been done."""
    tiles = [geometry for geometry in geometries if geometry.has_tiles]
    if device.type != "cuda" or not tiles:  # AMD's GPUs have this name too
        return
    if device.index is None:
        device = torch.device("cuda", torch.cuda.current_device())
    if device in _in_plain_torch:
        return
    reason = why_unavailable()
    if reason:
        _in_plain_torch.add(device)
        if os.environ.get("LOCAL_RANK", "0") == "0":
            logger.info(f"note: gradients are compressed in plain torch, which is slower than the fused kernels: {reason}")
        return
    try:
        _check(device, tiles, dtype, frozenset(state_kinds))
    except Exception as error:  # Triton's compiler, its C compiler and the driver have no common class of errors
        _in_plain_torch.add(device)
        logger.warning(
            f"gradients are compressed in plain torch on {device}, because Triton's kernels failed their check "
            f"({summary_of(error)}). "
            f"That is only slower. Install gcc and the Triton that your torch requires, or set {SWITCH}=0 to skip the check"
        )


def why_unavailable() -> str | None:
    """Returns why this host does not try the kernels, or None if it does."""
    value = os.environ.get(SWITCH) or "1"
    if value not in ("0", "1"):
        raise UserError(f"{SWITCH} is {value!r}: set it to 0 to compress gradients in plain torch, or to 1 for Triton's kernels")
    if value == "0":
        return f"{SWITCH}=0 switches them off"
    return None if find_spec("triton") else "they need Triton, which comes with torch's builds for GPUs on Linux"


def summary_of(error: Exception) -> str:
    """Returns an error in one line. Those of Triton's compiler quote the source first, and end with the cause."""
    while isinstance(error.__cause__, Exception):  # the compiler wraps an error once for each function around it
        error = error.__cause__
    lines = str(error).strip().splitlines()
    return ": ".join([type(error).__name__, *lines[-1:]])


def supports(geometry: Geometry, x: Tensor, *written: Tensor) -> bool:
    """Whether the kernels can take vectors ``x [..., d]``, and use the ``written`` tensors in place."""
    if not supports_rows(geometry, x) or x.shape[-1] != geometry.row_blocks * geometry.row_block_entries:
        return False
    plain = (x.shape, x.device, torch.float32, 1)
    return all((each.shape, each.device, each.dtype, each.stride(-1)) == plain for each in written)


def supports_rows(geometry: Geometry, like: Tensor) -> bool:
    """Whether the kernels can take scattered rows of tensors ``like`` this one."""
    device = like.device
    return geometry.has_tiles and _variant(device, like.dtype, geometry) in _passed and device not in _in_plain_torch


def _variant(device: torch.device, dtype: torch.dtype, geometry: Geometry) -> Variant:
    return device, dtype, geometry.height, geometry.columns, geometry.bits


def _check(device: torch.device, geometries: list[Geometry], dtype: torch.dtype, state_kinds: frozenset[str]) -> None:
    dtypes = [each for each in DTYPES if each in (dtype, torch.float32)]
    for geometry in geometries:
        for each in dtypes:
            variant = _variant(device, each, geometry)
            if state_kinds not in _passed.get(variant, ()):
                with compiling.during():
                    start_check.check_kernels(device, geometry, each, state_kinds)
                _passed.setdefault(variant, set()).add(state_kinds)
