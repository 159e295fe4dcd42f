"""Sparsifiers: they keep the largest entries of a vector, the largest of each block, or randomly drawn ones.

The kept entries are a vector themselves, which another compressor encodes. A payload is that compressor's payload, followed by
the entries' indices.

``keys`` are random seeds, one for each vector. `base.py` defines the error bounds: ``Contraction`` with δ, ``Variance`` with ω.

**Indices** are sent in ascending order, by the code of Elias ("Efficient Storage and Retrieval by Content and Address of Static
Files", Journal of the ACM 1974) and Fano. The low bits of an index, which are nearly random, are sent as they are. The high bits
become a single 1 in a row of zeros: bit ``(index >> low) + i`` is that of the i-th index. The length is fixed, and at most two
bits an index above that of the best code.
"""

import math
from collections.abc import Sequence
from typing import ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from disttrain.compression.base import (
    Bound,
    Cast,
    Compressor,
    Contraction,
    Variance,
    all_finite,
    compressors,
    from_bytes,
    is_finite,
    pack,
    packed_bytes,
    to_bytes,
    unpack,
    weighted_,
)
from disttrain.compression.quantize import QSGD, Int8, LowBit, ScaledSign, needed
from disttrain.core import random

KEY_BYTES = 8
DRAWN_AT_ONCE = 2**16
"""How many random numbers are drawn at a time, so that they stay in a CPU's caches."""
Values = Literal["fp64", "fp32", "bf16", "fp16", "int8", "qsgd", "4bit", "2bit", "sign"]
VALUES: dict[Values, Compressor] = {
    "fp64": Cast(dtype="fp64"),
    "fp32": Cast(dtype="fp32"),
    "bf16": Cast(dtype="bf16"),
    "fp16": Cast(dtype="fp16"),
    "int8": Int8(block=64),
    "qsgd": QSGD(bits=8, block=64),
    "4bit": LowBit(bits=4),
    "2bit": LowBit(bits=2),
    "sign": ScaledSign(block=1024),
}
"""The compressors of kept entries."""


class Sparsifier(Compressor):
    """Base of compressors that keep ``kept(d)`` of d entries."""

    ratio: float = Field(0.01, gt=0, le=1)
    """The share of entries that is kept, at least one entry."""
    values: Values = "bf16"
    """The encoding of kept entries. int8 and qsgd (unbiased) have a scale for each 64. 4bit and 2bit are those of low_bit.
    sign sends one bit for each, and the mean magnitude of each 1,024."""

    @property
    def coder(self) -> Compressor:
        """The compressor of the kept entries."""
        return VALUES[self.values]

    @property
    def is_random(self) -> bool:  # type: ignore[override]
        return self.coder.is_random

    @property
    def has_level_zero(self) -> bool:  # type: ignore[override]
        return self.coder.has_level_zero

    def kept(self, d: int) -> int:
        return min(d, max(1, round(self.ratio * d)))

    def select(self, x: Tensor) -> Tensor:
        """Returns the indices of the kept entries of ``[..., d]`` in ascending order, int64 ``[..., kept(d)]``."""
        raise NotImplementedError

    def keep(self, x: Tensor, keys: Tensor | None) -> tuple[Tensor, Tensor]:
        """Returns the kept entries ``[..., kept(d)]`` of ``[..., d]``, and their encoded indices ``[..., index_bytes(d)]``."""
        indices = self.select(x)
        return x.gather(-1, indices), encode_indices(indices, x.shape[-1])

    def index_bytes(self, d: int) -> int:
        return packed_bytes(sum(_index_bits(self.kept(d), d)), 1)

    def indices(self, part: Tensor, d: int) -> Tensor:
        """Decodes the ``part`` of a payload after the values to its indices: int64 ``[..., kept(d)]``, all different."""
        return decode_indices(part, self.kept(d), d)

    def kept_bound(self, d: int) -> Bound:
        """Returns the error bound if the kept values were sent exactly."""
        return Contraction(self.kept(d) / d if d else 1.0)

    def payload_bytes(self, d: int) -> int:
        return self.coder.payload_bytes(self.kept(d)) + self.index_bytes(d)

    def encode(self, x: Tensor, keys: Tensor | None = None) -> Tensor:
        kept, indices = self.keep(x, keys)  # magnitudes rank NaN first, so entries that are not finite are always kept
        # Selection and random rounding must be independent, so the values get keys of their own.
        values_keys = None if keys is None else random.key(0, random.Stream.COMPRESSION, keys)
        return torch.cat([self.coder.encode(kept, values_keys), indices], dim=-1)

    def decode(self, payload: Tensor, d: int) -> Tensor:
        values, indices = self._unpacked(payload, d)
        elsewhere = torch.where(is_finite(payload), 0.0, torch.nan).to(values.dtype)
        return elsewhere[..., None].repeat_interleave(d, -1).scatter_(-1, indices, values)

    def add_decoded_(self, out: Tensor, payload: Tensor, scale: float = 1.0) -> None:
        values, indices = self._unpacked(payload, out.shape[-1])
        out.scatter_add_(-1, indices, values.to(out.dtype).mul_(scale))

    def add_decoded_mean_(self, out: Tensor, payloads: Tensor, weights: Sequence[float] | None = None) -> None:
        values, indices = self._unpacked(payloads, out.shape[-1])
        values = weighted_(values.to(out.dtype), weights)
        if payloads.device.type == "cpu":  # one thread adds a row's entries in their order
            out.scatter_add_(-1, indices.flatten(-2), values.flatten(-2))
            return
        for sender in range(payloads.shape[-2]):  # a GPU adds in any order, but no two entries of one sender meet
            out.scatter_add_(-1, indices[..., sender, :], values[..., sender, :])

    def bound(self, d: int) -> Bound:
        """Combines the bound of the selection with that of the kept values' compressor."""
        kept = self.kept_bound(d)
        values = self.coder.bound(self.kept(d))
        if isinstance(kept, Variance):  # RandK makes sure that values are exact or unbiased
            omega = values.omega if isinstance(values, Variance) else 0.0
            return Variance((1 + kept.omega) * (1 + omega) - 1)
        if isinstance(values, Variance):
            return Contraction(max(0.0, kept.delta * (1 - values.omega)))
        return Contraction(kept.delta * values.delta)

    def _unpacked(self, payload: Tensor, d: int) -> tuple[Tensor, Tensor]:
        num_bytes = self.coder.payload_bytes(self.kept(d))
        return self.coder.decode(payload[..., :num_bytes], self.kept(d)), self.indices(payload[..., num_bytes:], d)


@compressors.register
class TopK(Sparsifier):
    """The largest entries of each parameter."""

    name: Literal["top_k"] = "top_k"

    @property
    def nominal_delta(self) -> float:
        return self.ratio

    def select(self, x: Tensor) -> Tensor:
        return _largest(x, self.kept(x.shape[-1]))


@compressors.register
class BlockTopK(Sparsifier):
    """The largest entries of each block.

    Selecting from the whole vector is several times slower on a CPU. Inside blocks the worst-case contraction is the same,
    because every block keeps at least its share of its own energy.
    """

    name: Literal["block_top_k"] = "block_top_k"
    block: int = Field(100, ge=1)
    """The number of entries in a block. Each block keeps a whole number of them."""

    def check_settings(self) -> None:
        if self.ratio * self.block < 0.5:
            raise ValueError(
                f"ratio={self.ratio} of block={self.block} is less than half an entry: use block ≥ {round(1 / self.ratio)}"
            )

    @property
    def k(self) -> int:
        """The entries that each block keeps. A shorter last block keeps as many, if it has them."""
        return max(1, round(self.ratio * self.block))

    @property
    def nominal_delta(self) -> float:
        return self.k / self.block

    def kept(self, d: int) -> int:
        return d // self.block * self.k + min(self.k, d % self.block)

    def select(self, x: Tensor) -> Tensor:
        d = x.shape[-1]
        tail = x.shape[-1] % self.block
        indices = _largest(x[..., : d - tail].unflatten(-1, (-1, self.block)), self.k)
        indices = indices.add_(torch.arange(0, d - tail, self.block, device=x.device)[:, None]).flatten(-2)
        if tail == 0:
            return indices
        return torch.cat([indices, _largest(x[..., d - tail :], min(self.k, tail)) + (d - tail)], dim=-1)

    def kept_bound(self, d: int) -> Bound:
        return Contraction(min(1.0, self.k / max(1, min(self.block, d))))  # tight when a block's entries have one magnitude


@compressors.register
class RandK(Sparsifier):
    """Randomly drawn entries, whose indices need not be sent.

    The payload has the draw's key, eight bytes, instead.
    """

    name: Literal["rand_k"] = "rand_k"
    values: Values = "fp32"
    unbiased: bool = False
    """Multiply the kept entries by 1 / ratio: unbiased, but far from the vector, so not for error feedback."""
    is_random: ClassVar[bool] = True  # type: ignore[misc]

    def check_settings(self) -> None:
        if self.unbiased and self.values not in ("fp64", "fp32", "qsgd"):
            raise ValueError(f"unbiased=true needs values that are exact or unbiased: fp32 or qsgd, not {self.values}")

    def index_bytes(self, d: int) -> int:
        return KEY_BYTES

    def keep(self, x: Tensor, keys: Tensor | None) -> tuple[Tensor, Tensor]:
        """Returns the drawn entries, and the key in place of their indices. :meth:`indices` repeats the draw from it."""
        keys = needed(keys, self)  # raises if there are none
        kept = x.gather(-1, self._draw(keys, x.shape[-1]))
        bad = ~all_finite(x)[..., None]  # a draw may miss an entry that is not finite; the status byte must not
        if self.unbiased:  # in float16 the product might overflow, and be rounded
            kept = kept.to(torch.promote_types(x.dtype, torch.float32)) * (x.shape[-1] / max(1, kept.shape[-1]))
        return kept.masked_fill(bad, torch.nan), to_bytes(keys[..., None])

    def indices(self, part: Tensor, d: int) -> Tensor:
        return self._draw(from_bytes(part, torch.int64)[..., 0], d)

    def kept_bound(self, d: int) -> Bound:
        return Variance(d / self.kept(d) - 1) if self.unbiased and d else super().kept_bound(d)

    def _draw(self, keys: Tensor, d: int) -> Tensor:
        """Returns ascending indices ``[..., kept(d)]``: each entry gets a random hash, and those with the largest are kept."""
        # Hashes have 63 bits, so ties, which topk may break in any way, practically never happen.
        if d <= DRAWN_AT_ONCE or not keys.numel():
            return random.bits(keys, d).topk(self.kept(d), dim=-1, sorted=False).indices.sort(-1).values
        if keys.dim():
            return torch.stack([self._draw(key, d) for key in keys])
        draws, indices = _likely_draws(keys, d, self.kept(d))
        return indices[draws.topk(self.kept(d), sorted=False).indices].sort().values


def _likely_draws(key: Tensor, d: int, k: int) -> tuple[Tensor, Tensor]:
    """Returns at least k of the largest of d random numbers, and their indices. topk is faster on these than on all d."""
    expected = min(d, k + 8 * math.sqrt(k) + 16)  # fewer than k would be eight standard deviations off
    while True:
        threshold = 2**63 - int(2**63 * (expected / d))
        draws = []
        indices = []
        for start in range(0, d, DRAWN_AT_ONCE):
            hashes = random.bits(key, min(DRAWN_AT_ONCE, d - start), start)
            large = (hashes >= threshold).nonzero()[:, 0]
            draws.append(hashes[large])
            indices.append(large + start)
        if sum(len(each) for each in draws) >= k:
            return torch.cat(draws), torch.cat(indices)
        expected = d  # too few have passed, so the second try takes all


def _largest(x: Tensor, k: int) -> Tensor:
    """Returns the indices of the k entries of largest magnitude of ``[..., c]``, in ascending order: ``[..., k]``."""
    magnitudes = x.abs()
    if k == 1 and not x.numel():
        return x.new_empty(*x.shape[:-1], 1, dtype=torch.int64)
    if k == 1:  # max() is faster than topk(), and also ranks NaN first
        return magnitudes.max(dim=-1, keepdim=True).indices
    return magnitudes.topk(k, dim=-1, sorted=False).indices.sort(-1).values


def _index_bits(k: int, d: int) -> tuple[int, int]:
    """Returns the bits that k indices below d need: for their low parts, and for their high parts."""
    low = _low_bits(k, d)
    return k * low, k + (d >> low)


def _low_bits(k: int, d: int) -> int:
    return int(math.log2(d / k)) if k else 0


def encode_indices(indices: Tensor, d: int) -> Tensor:
    """Encodes ascending ``indices [..., k]`` below d as uint8 ``[..., bytes]``."""
    k = indices.shape[-1]
    low = _low_bits(k, d)
    lows = (indices[..., None] >> torch.arange(low, device=indices.device)) & 1
    highs = indices.new_zeros(*indices.shape[:-1], _index_bits(k, d)[1], dtype=torch.uint8)
    highs.scatter_(-1, (indices >> low).add_(torch.arange(k, device=indices.device)), 1)
    return pack(torch.cat([lows.flatten(-2).to(torch.uint8), highs], dim=-1), 1)


def decode_indices(coded: Tensor, k: int, d: int) -> Tensor:
    """The reverse of :func:`encode_indices`: int64 ``[..., k]``."""
    low = _low_bits(k, d)
    sizes = _index_bits(k, d)
    lows, highs = unpack(coded, sum(sizes), 1).split(sizes, dim=-1)
    # The position of the i-th 1 is scattered to slot i. Those of the zeros go to an extra slot k, which is dropped.
    slots = torch.where(highs > 0, highs.cumsum(-1) - 1, k)
    positions = torch.arange(sizes[1], device=coded.device).expand_as(slots)
    indices = slots.new_zeros(*slots.shape[:-1], k + 1).scatter_(-1, slots, positions)[..., :k]
    indices = (indices - torch.arange(k, device=coded.device)) << low
    return indices.add_((lows.unflatten(-1, (k, low)).long() << torch.arange(low, device=coded.device)).sum(-1))
