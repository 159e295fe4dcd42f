"""Launches the kernels of `triton_kernels.py` on the current stream. Callers ask `on_gpu.py` first whether they may.

The host never waits for the GPU here. The kernels check no bounds, so ``supports`` and these functions check the sizes.
"""

from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, NamedTuple

import torch
from torch import Tensor

from disttrain.compression.base import Recurrence, ceil_div
from disttrain.compression.row_column.geometry import TILE_HEIGHTS, Geometry
from disttrain.compression.row_column.row_blocks import SPACING
from disttrain.compression.row_column.scattered import ScatteredRows

DTYPES = {torch.float32: "float32", torch.bfloat16: "bfloat16", torch.float16: "float16"}
"""The dtypes of gradients that the kernels read and write, and their names there."""
BLOCK_ROWS = min(TILE_HEIGHTS)
"""The number of rows that one program decodes or copies."""
COLUMNS_OF_A_WARP = 64
KEPT_ADDRESS_LISTS = 1024
"""So many lists of addresses stay on the GPU. One takes at most 4 kB."""


class Launch(NamedTuple):
    """One call of a kernel."""

    kernel: str
    num_programs: int
    device: torch.device
    arguments: dict[str, Any]
    """They have the kernel's names. It gets a tensor as its address, and ``ScatteredRows`` as the address of a list of them."""

    @property
    def options(self) -> dict[str, Any]:
        """The compiler's options. A fused multiply-add would round a product and a sum once, where other hosts round twice."""
        return {"num_warps": max(1, self.arguments["WIDTH"] // COLUMNS_OF_A_WARP), "num_stages": 1, "enable_fp_fusion": False}


def run(launch: Launch) -> None:
    """Hands a launch to Triton, which compiles the kernel if its constants are new."""
    from disttrain.compression.row_column import triton_kernels

    kernel = getattr(triton_kernels, launch.kernel)
    values = {name: address_list(each) if isinstance(each, ScatteredRows) else each for name, each in launch.arguments.items()}
    numbers = {name: each.data_ptr() if isinstance(each, Tensor) else each for name, each in values.items()}
    with torch.cuda.device(launch.device):  # Triton launches on the current device
        kernel[(launch.num_programs,)](**numbers, **launch.options)


def address_list(rows: ScatteredRows) -> Tensor:
    """Returns the addresses of the rows' tensors on their device. They are uploaded only if they are new."""
    addresses = tuple(tensor.data_ptr() for tensor in rows.tensors)
    device = rows.table.device
    return _uploaded(addresses, device, torch.cuda.current_stream(device))


@lru_cache(maxsize=KEPT_ADDRESS_LISTS)
def _uploaded(addresses: tuple[int, ...], device: torch.device, stream: torch.cuda.Stream) -> Tensor:
    """Each stream has a copy of its own. So no kernel reads a list before it has arrived, or after its memory is reused."""
    return torch.tensor(addresses, dtype=torch.int64, device="cpu").pin_memory().to(device, non_blocking=True)


def encode(g: Tensor, geometry: Geometry, rule: Recurrence, old: Mapping[str, Tensor], new: Mapping[str, Tensor]) -> Tensor:
    """Returns the payloads of vectors ``[..., d]`` under a ``rule``, and writes its ``new`` states."""
    assert old.keys() == new.keys()
    payloads = _new_payloads(g.shape[:-1], geometry, g.device)
    tensors = {"g": _with_adjacent_entries(g), **old, **{f"new_{kind}": state for kind, state in new.items()}}
    for count, arguments in _batches(g.shape[:-1], tensors | {"payloads": payloads}):
        _encode(count, geometry, rule, g, arguments)
    return payloads


def encode_rows(rows: ScatteredRows, geometry: Geometry) -> Tensor:
    """Returns the payloads ``[count, bytes]`` of rows that fill the ``geometry`` ``count`` times."""
    count = _num_vectors(rows, geometry)
    payloads = _new_payloads([count], geometry, rows.table.device)
    arguments = {"g": rows, "table": rows.table, "payloads": payloads, "payloads_stride": geometry.payload_bytes}
    _encode(count, geometry, Recurrence(), rows.tensors[0], arguments)
    return payloads


def add_decoded_(out: Tensor, payloads: Tensor, weights: Sequence[float], geometry: Geometry, clears: bool = False) -> None:
    """``out [..., d] +=`` the weighted sum of decoded ``payloads [..., n, bytes]``. With ``clears``, ``out`` is overwritten."""
    payloads = _with_adjacent_entries(payloads).expand(*out.shape[:-1], len(weights), geometry.payload_bytes)
    if len(set(weights)) > 1:  # a launch has one weight
        for sender, weight in enumerate(weights):
            add_decoded_(out, payloads[..., sender : sender + 1, :], [weight], geometry, clears and sender == 0)
        return
    for count, arguments in _batches(out.shape[:-1], {"out": out, "payloads": payloads}):
        _decode(count, geometry, weights[0], clears, out, arguments | {"table": 0})


def decode_rows_(rows: ScatteredRows, payloads: Tensor, geometry: Geometry) -> None:
    """Overwrites the rows with the senders' mean of ``payloads [count, senders, bytes]``, which is computed in float32."""
    count = _num_vectors(rows, geometry)
    payloads = _with_adjacent_entries(payloads).expand(count, -1, geometry.payload_bytes)
    arguments = {"out": rows, "out_stride": 0, "table": rows.table, "payloads": payloads, "payloads_stride": payloads.stride(0)}
    _decode(count, geometry, 1 / payloads.shape[1], True, rows.tensors[0], arguments)


def copy_rows(rows: ScatteredRows, tiles: Tensor, to_tiles: bool) -> None:
    """Copies the rows to contiguous ``tiles``, or back. Those have the rows' dtype or float32."""
    num_rows = rows.table.numel()
    assert rows.table.is_contiguous()
    assert tiles.is_contiguous()
    assert tiles.numel() == num_rows * rows.width
    assert tiles.device == rows.table.device
    scattered = (rows, rows.table, DTYPES[rows.tensors[0].dtype])
    contiguous = (tiles, 0, DTYPES[tiles.dtype])
    names = ("source", "source_table", "SOURCE_DTYPE", "target", "target_table", "TARGET_DTYPE")
    arguments = dict(zip(names, scattered + contiguous if to_tiles else contiguous + scattered, strict=True))
    run(Launch("copy", ceil_div(num_rows, BLOCK_ROWS), tiles.device, arguments | {"num_rows": num_rows, "WIDTH": rows.width}))


_ABSENT = {name + suffix: 0 for name in ("g", "error", "estimate", "new_error", "new_estimate") for suffix in ("", "_stride")}


def _encode(count: int, geometry: Geometry, rule: Recurrence, like: Tensor, tensors: dict[str, Any]) -> None:
    arguments = {**_ABSENT, "table": 0, **tensors, **_shape_arguments(geometry, like)}
    arguments["fed_back"] = float(rule.fed_back)
    arguments["kept_beyond"] = float(rule.kept - rule.fed_back)
    arguments["inverse_spacing"] = 1 / SPACING[geometry.bits]
    run(Launch("encode", count * geometry.row_blocks, like.device, arguments))


def _decode(count: int, geometry: Geometry, weight: float, clears: bool, like: Tensor, tensors: dict[str, Any]) -> None:
    payloads = tensors["payloads"]
    assert payloads.dtype == torch.uint8
    assert payloads.device == like.device
    arguments = {**tensors, **_shape_arguments(geometry, like), "weight": float(weight), "clears": int(clears)}
    arguments["sender_stride"] = payloads.stride(-2)
    arguments["num_senders"] = payloads.shape[-2]
    run(Launch("decode", count * geometry.row_blocks * ceil_div(geometry.height, BLOCK_ROWS), like.device, arguments))


def _shape_arguments(geometry: Geometry, like: Tensor) -> dict[str, Any]:
    constants = {"WIDTH": geometry.columns, "BITS": geometry.bits, "DTYPE": DTYPES[like.dtype]}
    return {"num_tiles": geometry.row_blocks, "height": geometry.height, **constants}


def _new_payloads(leading: Sequence[int], geometry: Geometry, device: torch.device) -> Tensor:
    """Returns payloads whose status bytes say "finite". The kernel cannot write them, because its programs have no order."""
    payloads = torch.empty(*leading, geometry.payload_bytes, dtype=torch.uint8, device=device)
    payloads[..., : geometry.status_bytes].fill_(1)
    return payloads


def _num_vectors(rows: ScatteredRows, geometry: Geometry) -> int:
    count, rest = divmod(rows.table.numel(), geometry.row_blocks * geometry.height)
    assert rest == 0
    assert rows.width == geometry.columns
    assert rows.table.is_contiguous()
    return count


def _with_adjacent_entries(x: Tensor) -> Tensor:
    return x if x.stride(-1) == 1 else x.contiguous()


def _batches(leading: torch.Size, tensors: dict[str, Tensor]) -> list[tuple[int, dict[str, Any]]]:
    """Returns the number of vectors of each launch, and its tensors with their strides in bytes.

    A launch walks one of the ``leading`` axes. Only a simulation has several that are longer than 1.
    """
    axes = [axis for axis, length in enumerate(leading) if length != 1]
    if len(axes) > 1:
        slices = ({name: tensor[index] for name, tensor in tensors.items()} for index in range(leading[0]))
        return [batch for each in slices for batch in _batches(leading[1:], each)]
    strides = {f"{name}_stride": each.stride(axes[0]) * each.element_size() if axes else 0 for name, each in tensors.items()}
    return [(leading.numel(), {**tensors, **strides})]
