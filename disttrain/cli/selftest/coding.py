"""Checks that a device decodes gradients to the CPU's bits, in plain torch and with Triton's kernels."""

from collections.abc import Callable
from functools import partial
from types import ModuleType

import torch
from torch import Tensor

from disttrain.cli.selftest.problem import Mismatch
from disttrain.compression.base import Recurrence
from disttrain.compression.exact import backends, launches
from disttrain.compression.exact.layout import format_of
from disttrain.compression.row_column import in_torch, on_gpu
from disttrain.compression.row_column.geometry import TILE_HEIGHTS, TILE_WIDTHS, Geometry
from disttrain.compression.row_column.kernels import STATES
from disttrain.compression.row_column.launches import DTYPES
from disttrain.compression.row_column.row_blocks import SPACING
from disttrain.compression.row_column.start_check import KernelMismatch, check_kernels

TILE = Geometry.of_tiles(1, max(TILE_HEIGHTS), max(TILE_WIDTHS), bits=4)


def check_coding(device: torch.device) -> str:
    _check_decoding(in_torch, "in plain torch", device)
    reason = on_gpu.why_unavailable() if device.type == "cuda" else "they need a GPU"
    reason = reason or _why_kernels_do_not_run(device)
    if reason:
        return f"plain torch decodes to the CPU's bits; no fused kernels: {reason}"
    _check_decoding(on_gpu, "with Triton's kernels", device)
    return "plain torch and Triton's kernels decode to the CPU's bits"


def _why_kernels_do_not_run(device: torch.device) -> str | None:
    """Checks every number of bits, and every dtype. Kernels that run and are wrong raise, because that is worth a report."""
    cases = [(bits, torch.float32) for bits in SPACING if bits != TILE.bits] + [(TILE.bits, dtype) for dtype in DTYPES]
    checks: dict[str, Callable[[], None]] = {}
    for bits, dtype in cases:
        checks[f"{bits} bits of {dtype}"] = partial(check_kernels, device, TILE._replace(bits=bits), dtype, STATES)
    checks |= {f"weights of {dtype}": partial(backends.check_kernels, launches, device, format_of(dtype)) for dtype in DTYPES}
    for name, check in checks.items():
        try:
            check()
        except KernelMismatch as error:
            raise Mismatch(f"with Triton's kernels for {name}, {error}; such runs use plain torch") from error
        except Exception as error:  # as at a run's start, which then takes plain torch
            return f"Triton does not work here ({on_gpu.summary_of(error)})"
    return None


def _check_decoding(backend: ModuleType, name: str, device: torch.device) -> None:
    g = _gradients(TILE, device)
    for bits in SPACING:
        geometry = TILE._replace(bits=bits)
        payloads = backend.encode(g, geometry, Recurrence(), {}, {})
        if not torch.equal(_decoded(backend, payloads, geometry).cpu(), _decoded(in_torch, payloads.cpu(), geometry)):
            raise Mismatch(f"{name}, this device decodes to other bits than the CPU, so the workers' models would drift apart")


def _gradients(geometry: Geometry, device: torch.device) -> Tensor:
    return torch.randn(1, geometry.row_blocks * geometry.row_block_entries, generator=torch.Generator().manual_seed(0)).to(device)


def _decoded(backend: ModuleType, payloads: Tensor, geometry: Geometry) -> Tensor:
    decoded = payloads.new_zeros(geometry.row_blocks * geometry.row_block_entries, dtype=torch.float32)
    backend.add_decoded_(decoded, payloads, [1.0], geometry)
    return decoded
