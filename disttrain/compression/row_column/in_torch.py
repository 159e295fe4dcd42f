"""Encodes and decodes whole vectors by the functions of `row_blocks.py`, on any device. `compressor.py` calls this.

Row blocks (`geometry.py`) are computed a chunk at a time, which limits the temporaries. In shapes, n counts the senders.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import prod

import torch
import torch.nn.functional as F
from torch import Tensor

from disttrain.compression.base import STATUS_BYTES, Recurrence, header
from disttrain.compression.row_column import row_blocks
from disttrain.compression.row_column.geometry import Geometry
from disttrain.compression.vector_passes import chunk_entries


def dtype_of_temporaries(x: Tensor) -> torch.dtype:
    """bfloat16 halves what a GPU reads and writes. A CPU would convert whole operands, and has them in its cache anyway."""
    return torch.float32 if x.device.type in ("cpu", "mps") else torch.bfloat16


def encode(g: Tensor, geometry: Geometry, rule: Recurrence, old: Mapping[str, Tensor], new: Mapping[str, Tensor]) -> Tensor:
    """Returns the payloads of vectors ``[..., d]`` under a ``rule``, and writes its ``new`` states."""
    payloads = []
    norms = []
    dtype = dtype_of_temporaries(g)
    for chunk in _chunks(g, geometry, chunk_entries(g)):
        x = chunk.in_row_blocks(g)
        error, estimate = (chunk.in_row_blocks(old[kind]) if kind in old else None for kind in ("error", "estimate"))
        # New states are written in place where that is possible, and otherwise copied below.
        outs = {f"new_{kind}": chunk.in_row_blocks(state) for kind, state in new.items() if chunk.is_a_view_of(state)}
        payload, row_norms, *states = row_blocks.encode_with_feedback(x, error, estimate, rule, geometry.bits, dtype, **outs)
        for kind, state in zip(("error", "estimate"), states, strict=True):
            if state is not None and state is not outs.get(f"new_{kind}"):
                new[kind][..., chunk.entries] = chunk.as_vectors(state, new[kind])
        payloads.append(payload.view(*g.shape[:-1], chunk.count * geometry.row_block_bytes))
        norms.append(row_norms.view(*g.shape[:-1], chunk.count * geometry.height))
    largest = (norms[0] if len(norms) == 1 else torch.cat(norms, dim=-1)).amax(-1)  # NaN, if any norm is
    statuses = header(largest < torch.inf).expand(*g.shape[:-1], geometry.status_bytes)
    return torch.cat([statuses, *payloads], dim=-1)


def add_decoded_(out: Tensor, payloads: Tensor, weights: Sequence[float], geometry: Geometry) -> None:
    """``out [..., d] +=`` the weighted sum of decoded ``payloads [..., n, bytes]``, in the senders' order."""
    for chunk in _chunks(payloads, geometry, chunk_entries(payloads)):
        levels, row_scales = _decoded(payloads, chunk)
        sums = out[..., chunk.entries]
        values = (levels * row_scales).flatten(-3)[..., : sums.shape[-1]]
        for sender, weight in zip(values.to(out.dtype).unbind(-2), weights, strict=True):
            if weight != 1:
                sender.mul_(weight)  # with add_(alpha=weight), some devices would round only once
            sums.add_(sender)


def decode_mean(payloads: Tensor, geometry: Geometry, in_any_order: bool, out: Tensor) -> Tensor:
    """Writes the mean of ``payloads [..., n, bytes]`` to float32 ``out [..., d]``, in fewer passes than :func:`add_decoded_`.

    If n is a power of two, an entry times 1 / n is still exact. A sum in the senders' order then has the same bits as there.
    """
    senders = payloads.shape[-2]
    for chunk in _chunks(payloads, geometry, 2 * chunk_entries(payloads)):  # it needs half the temporaries of encoding
        levels, row_scales = _decoded(payloads, chunk)
        shape = (chunk.count, geometry.height, geometry.columns)
        is_padded = chunk.entries.stop > out.shape[-1]
        if is_padded:
            mean = out.new_empty(*out.shape[:-1], *shape)
        else:
            mean = out[..., chunk.entries].unflatten(-1, shape)
        # `levels` is [..., n, row blocks, height, columns], so the senders are its axis -4.
        if in_any_order and senders > 1:
            torch.sum(levels * (row_scales / senders), dim=-4, out=mean)
        else:
            # The first sender overwrites `mean`, which need not be cleared. Its -0.0 becomes 0.0, as in every other back end.
            total = torch.zeros((), dtype=out.dtype, device=out.device)
            for sender_levels, sender_scales in zip(levels.unbind(-4), row_scales.unbind(-4), strict=True):
                total = torch.addcmul(total, sender_levels, sender_scales, value=1 / senders, out=mean)
        if is_padded:
            out[..., chunk.entries] = chunk.as_vectors(mean, out)
    return out


@dataclass(frozen=True)
class _Chunk:
    """The ``count`` row blocks of each vector, from row block ``first`` on, that are computed together."""

    geometry: Geometry
    first: int
    count: int

    @property
    def row_blocks(self) -> slice:
        return slice(self.first, self.first + self.count)

    @property
    def entries(self) -> slice:
        return slice(self.first * self.geometry.row_block_entries, (self.first + self.count) * self.geometry.row_block_entries)

    def in_row_blocks(self, x: Tensor) -> Tensor:
        """Returns this chunk of vectors ``[..., d]`` as contiguous row blocks ``[vectors · count, height, columns]``."""
        missing = self.entries.stop - x.shape[-1]
        x = F.pad(x[..., self.entries], (0, missing)) if missing > 0 else x[..., self.entries]
        return x.reshape(-1, self.geometry.height, self.geometry.columns).contiguous()

    def is_a_view_of(self, x: Tensor) -> bool:
        """Whether :meth:`in_row_blocks` copies nothing."""
        return self.entries.stop <= x.shape[-1] and x[..., self.entries].is_contiguous()

    def as_vectors(self, in_row_blocks: Tensor, like: Tensor) -> Tensor:
        """The reverse of :meth:`in_row_blocks`, for vectors ``like [..., d]``."""
        padded = in_row_blocks.view(*like.shape[:-1], self.count * self.geometry.row_block_entries)
        return padded[..., : like.shape[-1] - self.entries.start]


def _chunks(x: Tensor, geometry: Geometry, entries: int) -> Iterator[_Chunk]:
    """Yields chunks of about so many ``entries`` in all, for as many vectors as ``x [..., any]`` has."""
    max_row_blocks = max(1, entries // max(1, prod(x.shape[:-1]) * geometry.row_block_entries))
    for first in range(0, geometry.row_blocks, max_row_blocks):
        yield _Chunk(geometry, first, min(max_row_blocks, geometry.row_blocks - first))


def _decoded(payloads: Tensor, chunk: _Chunk) -> tuple[Tensor, Tensor]:
    """Returns a chunk's levels ``[..., count, height, columns]``, and its rows' scales: NaN if the input was not finite."""
    geometry = chunk.geometry
    by_row_block = payloads[..., geometry.status_bytes :].unflatten(-1, (geometry.row_blocks, geometry.row_block_bytes))[
        ..., chunk.row_blocks, :
    ]
    dtype = dtype_of_temporaries(payloads)
    factors = row_blocks.decode(by_row_block.flatten(0, -2), geometry.height, geometry.columns, geometry.bits, dtype)
    levels, rows = (each.unflatten(0, by_row_block.shape[:-1]) for each in factors)
    statuses = payloads[..., :STATUS_BYTES, None, None]
    widened = rows.new_empty(rows.shape, dtype=torch.float32)
    # rows + 0 · rows / status byte converts to float32, and is NaN where the status byte is 0. That takes only one launch.
    return levels, torch.addcdiv(rows, rows, statuses, value=0, out=widened)
