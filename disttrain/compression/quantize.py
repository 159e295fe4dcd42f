"""Quantizers: they round every entry to an integer of few bits, and send a scale for each block of entries.

:class:`Blockwise` lays out the payload, and its subclasses define the rounding. A vector of d entries is processed in chunks of m
entries, so that temporaries stay small. ``keys`` are random seeds, one for each vector. `base.py` has the interface.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import ClassVar, Literal

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor

from disttrain.compression import sign_kernels, zeros
from disttrain.compression.base import (
    STATUS_BYTES,
    Bound,
    Compressor,
    Contraction,
    Variance,
    ceil_div,
    compressors,
    from_bytes,
    header,
    nan_unless_finite,
    pack,
    packed_bytes,
    to_bytes,
    unpack,
    weighted_,
)
from disttrain.compression.vector_passes import chunks, count, is_at_least, is_zero, may_be_any
from disttrain.core import random
from disttrain.core.tensors import is_on_cpu

SCALE_BYTES = 4
INT8_MAX = 127


class Blockwise(Compressor):
    """Base of compressors with a scale for each block of entries, and an integer of few bits for each entry.

    Payload: status byte, a float32 scale for each block, the entries' integers.
    """

    block: int = Field(256, ge=1)
    """Entries per scale."""

    levels: ClassVar[int] = 1
    """An entry decodes to its integer times its block's *step*, which is the scale divided by this number."""

    @property
    def entry_bits(self) -> int:
        return getattr(self, "bits", 8)  # a setting of some subclasses

    def quantize(self, x: Tensor, keys: Tensor | None, start: int) -> tuple[Tensor, Tensor]:
        """Quantizes some blocks ``[..., m]``, which begin at entry ``start``, to scales ``[..., blocks]`` and packed integers.

        A block with a NaN or an infinity must get a scale that is not finite, because :meth:`encode` checks only the scales.
        """
        raise NotImplementedError

    def expand(self, packed: Tensor, m: int) -> Tensor:
        """Unpacks the integers to m floats, a fresh tensor ``[..., m]``."""
        raise NotImplementedError

    def payload_bytes(self, d: int) -> int:
        return STATUS_BYTES + SCALE_BYTES * self._num_blocks(d) + packed_bytes(d, self.entry_bits)

    def encode(self, x: Tensor, keys: Tensor | None = None) -> Tensor:
        d = x.shape[-1]
        payload = torch.empty(*x.shape[:-1], self.payload_bytes(d), dtype=torch.uint8, device=x.device)
        scales = torch.empty(*x.shape[:-1], self._num_blocks(d), device=x.device)
        for chunk in self._begin_encoding(x, scales, payload[..., self._bytes(d, slice(0, d))]):
            chunk_scales, packed = self.quantize(x[..., chunk], keys, chunk.start)
            scales[..., self._blocks(chunk)] = chunk_scales
            payload[..., self._bytes(d, chunk)] = packed
        payload[..., :STATUS_BYTES] = header(scales.isfinite().all(-1))
        payload[..., STATUS_BYTES : self._end_of_scales(d)] = to_bytes(scales)
        return payload

    def _begin_encoding(self, x: Tensor, scales: Tensor, packed: Tensor) -> Iterable[slice]:
        """Returns the chunks that :meth:`quantize` must encode. An override may fill ``scales`` and ``packed`` for the others."""
        return chunks(x, x.shape[-1], self.block)

    def decode(self, payload: Tensor, d: int) -> Tensor:
        out = torch.empty(*payload.shape[:-1], d, device=payload.device)
        for chunk in chunks(payload, d, self.block):
            out[..., chunk] = self._decoded(payload, d, chunk)
        return out

    def add_decoded_(self, out: Tensor, payload: Tensor, scale: float = 1.0) -> None:
        for chunk in chunks(payload, out.shape[-1], self.block):
            out[..., chunk].add_(self._decoded(payload, out.shape[-1], chunk).to(out.dtype), alpha=scale)

    def add_decoded_mean_(self, out: Tensor, payloads: Tensor, weights: Sequence[float] | None = None) -> None:
        for chunk in chunks(payloads, out.shape[-1], self.block):
            sums = out[..., chunk]
            decoded = self._decoded(payloads, out.shape[-1], chunk).to(out.dtype)
            for row in weighted_(decoded, weights).unbind(-2):
                sums += row

    def _decoded(self, payload: Tensor, d: int, chunk: slice) -> Tensor:
        """Returns the entries ``[..., chunk]`` of :meth:`decode`, as a fresh tensor."""
        blocks = self._blocks(chunk)
        m = chunk.stop - chunk.start
        scales = payload[..., STATUS_BYTES + SCALE_BYTES * blocks.start : STATUS_BYTES + SCALE_BYTES * blocks.stop]
        steps = nan_unless_finite(from_bytes(scales, torch.float32) / self.levels, payload)
        return self.scaled(payload[..., self._bytes(d, chunk)], steps, m)

    def scaled(self, packed: Tensor, steps: Tensor, m: int) -> Tensor:
        """Returns the packed integers times their blocks' ``steps [..., blocks]``: a fresh tensor ``[..., m]``."""
        values = self.expand(packed, m)
        whole, tail = divmod(m, self.block)
        if whole:
            values[..., : m - tail].unflatten(-1, (whole, self.block)).mul_(steps[..., :whole, None])
        if tail:
            values[..., m - tail :].mul_(steps[..., whole:])
        return values

    def blocks_of(self, x: Tensor, start: int) -> Tensor:
        """Reshapes ``x [..., m]``, which begins at entry ``start``, to float32 ``[..., blocks, block]``, padded with zeros.

        A vector shorter than a block is not padded: with thousands of simulated workers, the padding would fill the memory. A
        longer vector's last block always is, so that its sums do not depend on where the chunks end.
        """
        if start == 0 and 0 < x.shape[-1] < self.block:
            return x.float().contiguous()[..., None, :]
        padding = -x.shape[-1] % self.block
        padded: Tensor = F.pad(x.float(), (0, padding)) if padding else x.float()  # without padding, pad() would copy
        return padded.view(*x.shape[:-1], -1, self.block)

    def _num_blocks(self, d: int) -> int:
        return ceil_div(d, self.block)

    def _blocks(self, chunk: slice) -> slice:
        return slice(chunk.start // self.block, self._num_blocks(chunk.stop))

    def _end_of_scales(self, d: int) -> int:
        return STATUS_BYTES + SCALE_BYTES * self._num_blocks(d)

    def _bytes(self, d: int, chunk: slice) -> slice:
        """Returns where a chunk's integers lie in the payload."""
        start = self._end_of_scales(d)
        return slice(start + packed_bytes(chunk.start, self.entry_bits), start + packed_bytes(chunk.stop, self.entry_bits))


@compressors.register
class Int8(Blockwise):
    """A byte for each entry, and a scale for each block.

    Entries are rounded to the nearest of 255 multiples of their block's largest magnitude / 127.
    """

    name: Literal["int8"] = "int8"
    block: int = Field(256, ge=1, le=4096)  # a block of 4,096 keeps at least 93 % of its energy

    def quantize(self, x: Tensor, keys: Tensor | None, start: int) -> tuple[Tensor, Tensor]:
        blocks = self.blocks_of(x, start)
        scales = (blocks.abs().amax(-1) / INT8_MAX).clamp_min(zeros.TINY)  # else a denormal, or 0 / 0
        integers = (blocks / scales[..., None]).round_().clamp_(-INT8_MAX, INT8_MAX)
        return scales, integers.nan_to_num_(0.0).to(torch.int8).flatten(-2)[..., : x.shape[-1]].view(torch.uint8)

    def expand(self, packed: Tensor, m: int) -> Tensor:
        return packed.view(torch.int8).float()

    def bound(self, d: int) -> Bound:
        """Entries err by half a step at most, and a block has at least its largest one's energy: 1 − δ = block / (4 · 127²)."""
        return Contraction(1 - min(self.block, max(d, 1)) / (4 * INT8_MAX**2))


@compressors.register
class QSGD(Blockwise):
    """Every entry rounded randomly up or down, unbiased; to be used without error feedback.

    Entries become multiples of their block's Euclidean norm / s ("QSGD: Communication-Efficient SGD via Gradient Quantization and
    Encoding", arXiv 1610.02132, section 3.1), with s = 1, 7 or 127, and without the entropy code.
    """

    name: Literal["qsgd"] = "qsgd"
    bits: Literal[2, 4, 8] = 4
    """Bits of an entry."""
    is_random: ClassVar[bool] = True

    @property
    def levels(self) -> int:  # type: ignore[override]
        return int(2 ** (self.bits - 1) - 1)

    def quantize(self, x: Tensor, keys: Tensor | None, start: int) -> tuple[Tensor, Tensor]:
        blocks = self.blocks_of(x, start)
        m = x.shape[-1]
        largest = blocks.abs().amax(-1, keepdim=True).clamp_min(zeros.TINY)
        norms = largest * torch.linalg.vector_norm(blocks / largest, dim=-1, keepdim=True)  # squares of 1e30 overflow
        draws = self.blocks_of(random.uniform(needed(keys, self), m, start), start)
        steps = (blocks.abs() / norms.clamp_min(zeros.TINY)).mul_(self.levels).add_(draws).floor_().clamp_(max=self.levels)
        integers = steps.copysign(blocks).nan_to_num_(0.0).flatten(-2)[..., :m] + (self.levels + 1)
        return norms[..., 0], pack(integers.to(torch.uint8), self.bits)

    def expand(self, packed: Tensor, m: int) -> Tensor:
        return unpack(packed, m, self.bits).float().sub_(self.levels + 1)

    def bound(self, d: int) -> Bound:
        """ω = min(c / 4s², √c / s) in blocks of c entries: a draw's variance is at most 1/4, and at most its mean."""
        entries = min(self.block, max(d, 1))
        s = self.levels
        return Variance(min(entries / (4 * s * s), math.sqrt(entries) / s))


class OddLevels(Blockwise):
    """Base of compressors whose entries are odd multiples of a scale. Blocks with zeros get the code of :mod:`.zeros`."""

    has_level_zero: ClassVar[bool] = False

    def odd(self, x: Tensor, start: int) -> tuple[Tensor, Tensor]:
        """Like :meth:`quantize`, but does not pack. An integer k stands for 2k − (2^bits − 1), and zeros count as positive."""
        raise NotImplementedError

    def quantize(self, x: Tensor, keys: Tensor | None, start: int) -> tuple[Tensor, Tensor]:
        scales, integers = self.odd(x, start)
        if min(self.block, x.shape[-1]) > 1 and zeros.may_have_zeros(x):
            scales, integers = self._with_zeros(x, start, scales, integers)
        return scales, pack(integers, self.entry_bits)

    def _with_zeros(self, x: Tensor, start: int, scales: Tensor, integers: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the results of :meth:`odd`, with another code for the blocks that have zeros beside other entries."""
        blocks = self.blocks_of(x, start)
        m = x.shape[-1]
        width = blocks.shape[-1]
        lengths = self._lengths(m, blocks.device)
        num_nonzero = width - count(is_zero(blocks))
        mixed = (num_nonzero < lengths) & (scales > 0) & scales.isfinite()
        scales = scales.contiguous()
        integers = _in_blocks(integers.to(torch.uint8), width)
        _replace_(mixed, (scales, integers), partial(zeros.coded, bits=self.entry_bits), blocks, lengths.expand_as(mixed))
        return scales, integers.flatten(-2)[..., :m]

    def expand(self, packed: Tensor, m: int) -> Tensor:
        return odd_integers(packed, m, self.entry_bits)

    def scaled(self, packed: Tensor, steps: Tensor, m: int) -> Tensor:
        """Decodes all blocks as odd levels, and then replaces those that :meth:`_with_zeros` has encoded."""
        values = super().scaled(packed, steps, m)
        width = min(self.block, m)
        if width < 2:
            return values
        mixed = steps.signbit() & steps.isfinite()  # a negative scale marks a block with zeros
        if not may_be_any(mixed):
            return values
        values = _in_blocks(values, width)
        integers = _in_blocks(unpack(packed, m, self.entry_bits), width)
        lengths = self._lengths(m, packed.device).expand_as(mixed)
        decoded = partial(zeros.decoded, bits=self.entry_bits)
        _replace_(mixed, (values,), lambda *blocks: (decoded(*blocks),), steps, integers, lengths)
        return values.flatten(-2)[..., :m]

    def _lengths(self, m: int, device: torch.device) -> Tensor:
        """The number of entries in each block of m entries."""
        return (m - torch.arange(0, m, self.block, device=device)).clamp_(max=self.block)


def _in_blocks(x: Tensor, width: int) -> Tensor:
    """Reshapes ``[..., m]`` to ``[..., blocks, width]``, padded with zeros."""
    missing = -x.shape[-1] % width
    padded = F.pad(x, (0, missing)) if missing else x.contiguous()
    return padded.unflatten(-1, (-1, width))


def _replace_(chosen: Tensor, outs: Sequence[Tensor], function: Callable[..., Sequence[Tensor]], *arguments: Tensor) -> None:
    """Writes ``function(*arguments)`` to the ``chosen [..., blocks]`` of ``outs``. Every tensor has these leading axes.

    A CPU computes only those blocks. A GPU computes all, because the host would have to wait to learn which they are.
    """
    outs = [each.view(-1, *each.shape[chosen.ndim :]) for each in outs]
    inputs = [each.flatten(0, chosen.ndim - 1) for each in arguments]
    if not is_on_cpu(chosen):
        for out, result in zip(outs, function(*inputs), strict=True):
            out.copy_(torch.where(chosen.reshape(-1, *[1] * (out.ndim - 1)), result, out))
        return
    indices = chosen.flatten().nonzero()[:, 0]
    if len(indices):
        results = function(*(blocks.index_select(0, indices) for blocks in inputs))
        for out, result in zip(outs, results, strict=True):
            out[indices] = result


@compressors.register
class ScaledSign(OddLevels):
    """The sign of each entry, and the mean magnitude of each block.

    "Error Feedback Fixes SignSGD and other Gradient Compression Schemes" (arXiv 1901.09847), equation 4, in blocks. The scale is
    ‖x‖₁/d: with ‖x‖₂/√d it would be no contraction. Unlike in the paper, zeros stay zeros.
    """

    name: Literal["sign"] = "sign"
    block: int = Field(1024, ge=1)
    bits: ClassVar[int] = 1

    def odd(self, x: Tensor, start: int) -> tuple[Tensor, Tensor]:
        sums = self.blocks_of(x, start).abs().sum(-1)
        return sums / self._lengths(x.shape[-1], x.device), is_at_least(x, 0)

    def _begin_encoding(self, x: Tensor, scales: Tensor, packed: Tensor) -> Iterable[slice]:
        """Encodes long vectors by the C kernels, if possible. Only the chunks that have zeros are then left for torch."""
        if not sign_kernels.supports(x, self.block):
            return super()._begin_encoding(x, scales, packed)
        with_zeros = sign_kernels.sum_and_pack(x.detach(), self.block, scales, packed)
        scales /= self._lengths(x.shape[-1], x.device)
        return with_zeros

    def add_decoded_(self, out: Tensor, payload: Tensor, scale: float = 1.0) -> None:
        if abs(scale) == 1 and self._is_for_kernels(out, payload):  # with another scale, the kernels would round twice
            sign_kernels.add_decoded_(out, payload[..., None, :], [scale], self.block)
        else:
            super().add_decoded_(out, payload, scale)

    def add_decoded_mean_(self, out: Tensor, payloads: Tensor, weights: Sequence[float] | None = None) -> None:
        if self._is_for_kernels(out, payloads):
            senders = payloads.shape[-2]
            sign_kernels.add_decoded_(out, payloads, weights or [1 / senders] * senders, self.block)
        else:
            super().add_decoded_mean_(out, payloads, weights)

    def norm_of(self, payload: Tensor, d: int) -> float:
        """Reads the scales alone. A block with zeros counts as if it had none."""
        scales = from_bytes(payload[..., STATUS_BYTES : self._end_of_scales(d)], torch.float32)
        return float(torch.linalg.vector_norm(nan_unless_finite(scales, payload) * self._lengths(d, scales.device).sqrt()))

    def _is_for_kernels(self, out: Tensor, payloads: Tensor) -> bool:
        """Whether the compiled loops can take these tensors. They check no bounds, so anything unusual is left to torch."""
        is_plain = is_on_cpu(payloads) and payloads.dtype == torch.uint8 and payloads.stride(-1) == 1
        return is_plain and payloads.shape[-1] == self.payload_bytes(out.shape[-1]) and sign_kernels.supports(out, self.block)

    def bound(self, d: int) -> Bound:
        """A block has δ = ‖x‖₁² / (d‖x‖₂²), which is 1 / block if a single entry is not zero.

        Gaussian entries have 2/π, but vectors under error feedback soon are not Gaussian: EControl with η = 2/π diverges.
        """
        return Contraction(1 / min(self.block, max(d, 1)))


NORMAL_SPACING = {2: 0.9957, 4: 0.3352}
"""By bits, the distance between evenly spaced levels that round a standard normal variable with the least squared error."""


@compressors.register
class LowBit(OddLevels):
    """Two or four bits for each entry, and a scale for each block; to be used with error feedback.

    Entries become odd multiples of the scale: ±1 and ±3, or up to ±15. The levels are spaced for normally distributed entries,
    and outliers are clipped. The scale is then fitted by least squares, so the error is always shorter than the block.
    """

    name: Literal["low_bit"] = "low_bit"
    bits: Literal[2, 4] = 4
    """Bits of an entry."""

    def odd(self, x: Tensor, start: int) -> tuple[Tensor, Tensor]:
        magnitudes = self.blocks_of(x, start).abs()
        present = self.blocks_of(x.new_ones(x.shape[-1]), start)  # 0 in the padding of the last block
        largest = magnitudes.amax(-1, keepdim=True)
        levels_per_sign = 2 ** (self.bits - 1)
        magnitudes /= largest.clamp_min(zeros.TINY)  # squares of 1e30 overflow
        spacing = NORMAL_SPACING[self.bits] * (magnitudes.square().sum(-1) / present.sum(-1)).sqrt()
        steps = (magnitudes / spacing[..., None]).nan_to_num_(0.0).floor_().clamp_(max=levels_per_sign - 1)
        odd = (2 * steps + 1) * present
        scales = largest[..., 0] * ((magnitudes * odd).sum(-1) / odd.square().sum(-1))  # least squares
        steps = steps.flatten(-2)[..., : x.shape[-1]]
        return scales, torch.where(is_at_least(x, 0), levels_per_sign + steps, levels_per_sign - 1 - steps)

    def bound(self, d: int) -> Bound:
        """The worst case is that of signs. Normally distributed entries have δ = 0.88 with two bits, and 0.99 with four."""
        return ScaledSign(block=self.block).bound(d)


def odd_integers(packed: Tensor, m: int, bits: int) -> Tensor:
    """Unpacks each integer k, of fewer than 8 bits, as the float 2k − (2^bits − 1)."""
    integers = unpack(packed, m, bits).view(torch.int8)  # a quarter of the memory of floats
    return integers.add_(integers).sub_(2**bits - 1).float()


def needed(keys: Tensor | None, compressor: Compressor) -> Tensor:
    """Returns the keys, without which a compressor that draws random numbers cannot work."""
    if keys is None:
        raise ValueError(f"{type(compressor).__name__} draws: give it keys, int64 and one for each vector")
    return keys
