"""Keeps exact zeros in quantizers that have no level for zero, such as signs, without sending more bytes.

A zero says that a worker has not changed an entry: a frozen row, a pruned weight, a token that it has never seen. Signs and odd
levels would move such an entry by the size of its neighbours. So a block of entries with one scale that has zeros beside other
entries gets another code, whose levels are whole multiples of the scale, including 0. A negative scale marks it. All other blocks
are encoded as if this module did not exist.

Three levels need two bits. So with one bit for each entry, such a block sends every second entry: the half with more energy. The
two lowest bits of the scale say which. Error feedback sends the other half later.

For example, with one bit, the block [0, 3, 0, -3] sends its entries 1 and 3. Each takes two bits, "is not zero" and "is
positive", and the scale is -3 with the offset 1. It decodes exactly. Plain signs would have moved both zeros by 1.5.

Nothing but the payload is needed to decode it. So workers need not agree on what is frozen, or since when.
`quantize.py` calls :func:`coded` and :func:`decoded`, and `feedback/held_errors.py` calls :func:`at_rest`.
"""

from math import prod

import torch
import torch.nn.functional as F
from torch import Tensor

from disttrain.compression.vector_passes import all_along, count, is_at_least, is_zero, may_be_any, num_zeros
from disttrain.core.tensors import is_on_cpu

SPACING = {2: 1.224, 4: 0.3534}
"""By bits, the distance between 3 or 15 levels that round a standard normal variable with the least squared error."""
OFFSETS = 3
"""A half begins at the entry 0, 1 or 2. In a block of odd length, only the half from 2 reaches the last entry."""
OFFSET_BITS = 0b11
"""The bits of a scale that hold its half's offset."""
TINY = torch.finfo(torch.float32).tiny
LEAST_SHARE = 1 / 32
"""Scattered zeros that are a smaller share of a parameter may be changes that have cancelled by chance."""


def may_have_zeros(x: Tensor) -> bool:
    """Whether ``x`` has a zero. On a GPU, any entries count as a yes, because the host would have to wait for the answer."""
    return x.numel() > 0 and (not is_on_cpu(x) or may_be_any(is_zero(x)))


def coded(blocks: Tensor, lengths: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Encodes ``[..., blocks, width]``, with ``lengths [blocks]`` entries and zeros after them, so that zeros stay zeros.

    Returns negative scales ``[..., blocks]``, and an integer in [0, 2^bits) for each entry.
    """
    if bits > 1:
        scales, integers = _rounded(blocks, bits)
        return -scales, (integers + 2 ** (bits - 1)).to(torch.uint8)
    half, offsets = _stronger_half(blocks, lengths)
    scales, integers = _rounded(half, 2)
    # An entry of the half takes two neighbouring integers: whether it is not zero, and whether it is positive.
    is_nonzero, is_positive = (flags.to(torch.int16) for flags in (~is_zero(integers), is_at_least(integers, 1)))
    pairs = is_nonzero.add_(is_positive, alpha=256).view(torch.uint8)  # interleaves them, low byte first; torch.stack is slow
    marked = ((-scales).view(torch.int32) & ~OFFSET_BITS) | offsets.to(torch.int32)
    return marked.view(torch.float32), F.pad(pairs, (0, blocks.shape[-1] % 2))


def decoded(scales: Tensor, integers: Tensor, lengths: Tensor, bits: int) -> Tensor:
    """The reverse of :func:`coded`: floats ``[..., blocks, width]``."""
    if bits > 1:
        return (integers.float() - 2 ** (bits - 1)) * scales.abs()[..., None]
    width = integers.shape[-1]
    marked = scales.view(torch.int32)
    is_nonzero, is_positive = integers[..., : width - width % 2].float().unflatten(-1, (-1, 2)).unbind(-1)
    magnitudes = (marked & ~OFFSET_BITS).view(torch.float32).abs()
    half = (2 * is_positive - 1) * is_nonzero * _has_room(lengths, width) * magnitudes[..., None]
    indices = (marked & OFFSET_BITS)[..., None] + 2 * torch.arange(width // 2, device=scales.device)
    return half.new_zeros(*half.shape[:-1], width + 2).scatter_(-1, indices, half)[..., :width]


def _stronger_half(blocks: Tensor, lengths: Tensor) -> tuple[Tensor, Tensor]:
    """Returns every second entry of each block, ``[..., blocks, width // 2]``, and the index of the first."""
    width = blocks.shape[-1]
    evens = blocks[..., 0::2].contiguous()
    odds = blocks[..., 1::2].contiguous()
    # The candidates, by their offset: [..., blocks, OFFSETS, width // 2]
    halves = torch.stack([each[..., : width // 2] for each in (evens, odds, F.pad(evens[..., 1:], (0, 1)))], dim=-2)
    if may_be_any(lengths < width):
        halves *= _has_room(lengths, width)[:, None]
    largest = blocks.abs().amax(-1).clamp_min(TINY)[..., None, None]  # squares of 1e30 overflow
    offsets = (halves / largest).square_().sum(-1).argmax(-1)
    chosen = offsets.flatten() + torch.arange(0, OFFSETS * offsets.numel(), OFFSETS, device=blocks.device)
    return halves.flatten(0, -2).index_select(0, chosen).view(*offsets.shape, width // 2), offsets


def _has_room(lengths: Tensor, width: int) -> Tensor:
    """Returns which entries of a half have their two bits inside the block: booleans ``[blocks, width // 2]``."""
    return torch.arange(width // 2, device=lengths.device) < lengths[:, None] // 2


def _rounded(blocks: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Returns each block's best scale, and signed integers. The levels are spaced to suit the entries that are not zero."""
    largest = blocks.abs().amax(-1, keepdim=True).clamp_min(TINY)
    max_level = 2 ** (bits - 1) - 1
    relative = blocks / largest
    num_nonzero = count(~is_zero(blocks))[..., None]
    spacing = SPACING[bits] * (relative.square().sum(-1, keepdim=True) / num_nonzero).sqrt()
    integers = (relative / spacing).nan_to_num_(0.0).round_().clamp_(-max_level, max_level)
    scales = largest[..., 0] * ((relative * integers).sum(-1) / integers.square().sum(-1).clamp_min(1))  # least squares
    return scales, integers


def at_rest(changes: Tensor, shape: tuple[int, ...]) -> Tensor | None:
    """Returns a mask of a parameter's frozen entries, or None if there surely are none.

    An entry is frozen if its ``changes [..., d]`` are zero, and not by chance: its whole row is zero, or many entries are.
    """
    many = max(2, LEAST_SHARE * changes.shape[-1])
    row_length = prod(shape[1:])
    min_zeros = min(many, row_length) if row_length > 1 else many
    if is_on_cpu(changes) and num_zeros(changes) < min_zeros:  # on a GPU, this shortcut would make the host wait
        return None
    zero = is_zero(changes)
    are_many = (count(zero) >= many)[..., None]
    if not may_be_any(~are_many):  # every vector has many zeros, so all its zeros are frozen
        return zero
    if row_length <= 1:
        return zero & are_many
    rows = zero.unflatten(-1, (shape[0], -1))
    may_rest = all_along(rows) | are_many
    return (rows & may_rest[..., None]).flatten(-2) if may_be_any(may_rest) else None
