"""Rounds a matrix to few bits after dividing it by a scale for each row and each column.

With one scale for a block, small rows and columns get the rounding noise of large ones, which Adam and Muon then scale up to full
steps. Here each row is divided by its norm, and then each column by its own. The entries are rounded to evenly spaced levels that
suit a normal distribution. Last, each row's scale is fitted by least squares, so the error has a smaller norm than the row.

Rows and columns of zeros have the scale zero. A row with other zeros shifts its levels, so that zero is one of them.
Rows whose squares overflow count as not finite, as they do when gradients are clipped.

Callers first ask ``for_shape`` of `base.py` for a parameter's compressor. That calls ``columns_for`` and ``with_columns``, and so
returns an ``_OfMatrices``, or a cast to bfloat16 for a small parameter.

The work is done by `kernels.py` for long vectors on a CPU with a C compiler, by `on_gpu.py` for tiles on a GPU with
Triton, and otherwise by `in_torch.py`.
"""

from collections.abc import Mapping, Sequence
from functools import cache
from types import ModuleType
from typing import ClassVar, Literal

import torch
from torch import Tensor

from disttrain.compression.base import Bound, Cast, Compressor, Contraction, Recurrence, compressors
from disttrain.compression.row_column import geometry, in_torch, kernels, on_gpu
from disttrain.compression.row_column.geometry import ROW_BLOCK_HEIGHT, ROW_OF_A_VECTOR, Geometry
from disttrain.core.tensors import fresh_empty, is_on_cpu
from disttrain.worlds.parts import Parts

STABLE_SHARE = {1: 0.4, 2: 0.5, 3: 0.6, 4: 0.8}
"""By bits, the share of its error that EControl can feed back. The worst case of :meth:`RowColumn.bound` is far smaller."""


@compressors.register
class RowColumn(Compressor):
    """One to four bits for each entry of a matrix, and a scale for each row and column. With error feedback, AdamW and Muon
    learn from such gradients about as from exact ones. Biases and norms are sent in 16 bits."""

    name: Literal["row_column"] = "row_column"
    bits: Literal[1, 2, 3, 4] = 2
    """Bits of an entry."""
    fuses_feedback: ClassVar[bool] = True

    def columns_for(self, shape: Sequence[int]) -> int:
        return geometry.columns_for(tuple(shape))

    def with_columns(self, columns: int) -> Compressor:
        return _with_columns(self.bits, columns)

    def parts(self, shape: Sequence[int], count: int) -> Parts:
        """Cuts between rows or columns, so that each worker's part is still a matrix."""
        return Parts.of(shape, count)

    def geometry(self, d: int) -> Geometry:
        """Returns the payload's layout for a vector of unknown shape, which is read as rows of a fixed length."""
        return Geometry.of(d, ROW_OF_A_VECTOR, self.bits)

    def payload_bytes(self, d: int) -> int:
        return self.geometry(d).payload_bytes

    def bound(self, d: int) -> Bound:
        """Returns the worst case: a row whose entries lie in columns where the rows that share its column scales are zero.

        Normally distributed entries have δ = 0.64, 0.88, 0.96 and 0.99 with one to four bits.
        """
        return Contraction(1 / (64 * ROW_BLOCK_HEIGHT * 4**self.bits))

    @property
    def nominal_delta(self) -> float:
        return STABLE_SHARE[self.bits]

    def encode(self, x: Tensor, keys: Tensor | None = None) -> Tensor:
        return self.encode_with_feedback_(x, Recurrence(), {}, {})  # without old and new states, nothing is fed back

    def encode_with_feedback_(self, g: Tensor, rule: Recurrence, old: Mapping[str, Tensor], new: Mapping[str, Tensor]) -> Tensor:
        layout = self.geometry(g.shape[-1])
        payloads: Tensor = _backend_for(layout, g, *old.values(), *new.values()).encode(g.detach(), layout, rule, old, new)
        return payloads

    def decode(self, payload: Tensor, d: int) -> Tensor:
        return self.decode_mean(payload[..., None, :], d, torch.float32)

    def decode_mean(
        self, payloads: Tensor, d: int, dtype: torch.dtype, in_any_order: bool = False, out: Tensor | None = None
    ) -> Tensor:
        """Writes the mean directly if kernels or a GPU can. Otherwise, the base class adds the senders to zeros."""
        senders = payloads.shape[-2]
        layout = self._geometry_of(payloads, d)
        if out is None:
            out = fresh_empty(payloads.new_empty((), dtype=dtype).expand(*payloads.shape[:-2], d))
        backend = _backend_for(layout, out, out)
        if backend is not in_torch and payloads.device == out.device:
            backend.add_decoded_(out, payloads, [1 / senders] * senders, layout, clears=True)
            return out
        is_exact = senders.bit_count() == 1  # multiplying by 1 / n rounds nothing if n is a power of two
        if is_on_cpu(payloads) or dtype != torch.float32 or not (is_exact or in_any_order):
            return super().decode_mean(payloads, d, dtype, out=out)
        return in_torch.decode_mean(payloads, layout, in_any_order, out)

    def add_decoded_(self, out: Tensor, payload: Tensor, scale: float = 1.0) -> None:
        self.add_decoded_mean_(out, payload[..., None, :], [scale])

    def add_decoded_mean_(self, out: Tensor, payloads: Tensor, weights: Sequence[float] | None = None) -> None:
        layout = self._geometry_of(payloads, out.shape[-1])
        senders = payloads.shape[-2]
        backend = _backend_for(layout, out, out) if payloads.device == out.device else in_torch
        backend.add_decoded_(out, payloads, weights or [1 / senders] * senders, layout)

    def _geometry_of(self, payloads: Tensor, d: int) -> Geometry:
        layout = self.geometry(d)
        if payloads.dtype != torch.uint8 or payloads.shape[-1] != layout.payload_bytes:
            raise RuntimeError(f"{d} entries need {layout.payload_bytes} bytes, got {payloads.shape[-1]}")
        return layout


def _backend_for(layout: Geometry, x: Tensor, *written: Tensor) -> ModuleType:
    """Returns the fastest module that can read ``x``, and use the ``written`` tensors in place."""
    if x.is_cuda:
        return on_gpu if on_gpu.supports(layout, x, *written) else in_torch
    return kernels if kernels.supports(x, *written) else in_torch


class _OfMatrices(RowColumn):
    """The compressor for vectors whose rows are known."""

    columns: int

    def geometry(self, d: int) -> Geometry:
        return Geometry.of(d, self.columns, self.bits)


@cache
def _with_columns(bits: Literal[1, 2, 3, 4], columns: int) -> Compressor:
    """Returns the compressor for rows of this length. 0 stands for a parameter that is too small for scales."""
    return _OfMatrices(bits=bits, columns=columns) if columns else Cast(dtype="bf16")


class RowColumnInTiles(RowColumn):
    """Takes a shape of three axes for tiles, and any other for small parameters, which are sent in 16 bits."""

    def for_shape(self, shape: Sequence[int]) -> Compressor:
        return _of_tiles(self.bits, shape[1], shape[2]) if len(shape) == 3 else self.with_columns(0)

    def parts(self, shape: Sequence[int], count: int) -> Parts:
        return Parts.along_first_axis(shape, count) if len(shape) == 3 else Parts.of(shape, count)


class _OfTiles(RowColumn):
    """The compressor for vectors of whole tiles."""

    height: int
    width: int

    def geometry(self, d: int) -> Geometry:
        return Geometry.of_tiles(d // (self.height * self.width), self.height, self.width, self.bits)


@cache
def _of_tiles(bits: Literal[1, 2, 3, 4], height: int, width: int) -> Compressor:
    return _OfTiles(bits=bits, height=height, width=width)
