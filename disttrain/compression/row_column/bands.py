"""The mathematics of ``row_column``, as pure functions of bands ``[..., height, columns]``.

They have no branch on a tensor's values, so the host never waits for a GPU, and ``torch.compile`` makes one graph of each.

An entry decodes to (integer − centre) · column scale · row scale. These factors have at most 5, 4 and 8 significant bits, so
their product is exact in float32. Every host therefore decodes to the same bits, however its compiler orders or fuses them.
"""

import torch
import torch.nn.functional as F
from torch import Tensor

from disttrain.compression.base import Recurrence
from disttrain.compression.row_column.geometry import FIELDS

SPACING = {1: 1.224, 2: 0.9957, 3: 0.586, 4: 0.3352}
"""By bits, the distance between even levels that round a standard normal variable best. With one bit, only rows with zeros need
it, and it is that of three levels."""
LEAST_NORM = 1e-18
"""Shorter rows count as zero, because their squares underflow."""
COLUMN_SHIFT, COLUMN_BIAS = 20, (127 - 26) * 8
"""A column's byte is a float with three bits of mantissa, from 2⁻²⁶ on. The byte 0 stands for a column of zeros."""


def encode(x: Tensor, bits: int) -> tuple[Tensor, Tensor, Tensor]:
    """Codes float32 bands. Returns their bytes ``[..., band_bytes]``, their rows' norms, and what the bytes decode to."""
    norms = torch.linalg.vector_norm(x, dim=-1, keepdim=True)
    unit = x / F.threshold(norms, LEAST_NORM, torch.inf)
    column_bits = torch.linalg.vector_norm(unit, dim=-2, keepdim=True).view(torch.int32)
    column_bytes = ((column_bits + ((1 << COLUMN_SHIFT - 1) - (COLUMN_BIAS << COLUMN_SHIFT))) >> COLUMN_SHIFT).clamp(0, 255)
    columns = _column_scales(column_bytes)

    where_not_zero = columns * (x != 0)
    has_zeros = (where_not_zero != columns).any(-1, keepdim=True) & (norms > LEAST_NORM)
    factors = torch.linalg.vector_norm(where_not_zero, dim=-1, keepdim=True)
    if bits == 1:  # beside zero there is one level, so a row with zeros sends its stronger sign
        factors = torch.where(has_zeros & ((unit * unit.abs()).sum(-1, keepdim=True) < 0), -factors, factors)
    centres = _centres(has_zeros, bits)
    places = torch.addcmul(centres, unit / columns.clamp_min(LEAST_NORM), factors, value=1 / SPACING[bits])
    integers = places.round().clamp(0, 2**bits - 1)

    levels = (integers - centres) * columns
    fitted = norms * (unit * levels).sum(-1, keepdim=True) / levels.square().sum(-1, keepdim=True).clamp_min(LEAST_NORM)
    row_words = ((fitted.view(torch.int32) + 0x10000) >> 16) & -2 | has_zeros  # a bfloat16 whose last bit is the flag
    scales = torch.cat([each.flatten(-2) for each in (row_words, row_words >> 8, column_bytes)], dim=-1).to(torch.uint8)
    payload = torch.cat([scales, _packed(integers.to(torch.uint8), bits).flatten(-2)], dim=-1)
    return payload, norms, levels * (row_words << 16).view(torch.float32)


def encode_with_feedback(
    g: Tensor, error: Tensor | None, estimate: Tensor | None, rule: Recurrence, bits: int
) -> tuple[Tensor, Tensor, Tensor | None, Tensor | None]:
    """Codes what a ``rule`` sends for gradients. Returns the bytes, whether each band was finite, and the two new states."""
    x = g.float() if estimate is None else g - estimate
    x = x if error is None else torch.add(x, error, alpha=rule.fed_back)
    payload, norms, sent = encode(x, bits)
    if error is not None:
        error = x - sent if rule.kept == rule.fed_back else torch.add(x - sent, error, alpha=rule.kept - rule.fed_back)
    return payload, norms.amax((-2, -1)) < torch.inf, error, None if estimate is None else estimate + sent


def decode(payload: Tensor, finite: Tensor, height: int, columns: int, bits: int) -> Tensor:
    """Expands bands ``[..., band_bytes]`` to floats. They are NaN unless ``finite``, which broadcasts against them."""
    scales = payload[..., : 2 * height + columns].int()
    low, high = scales[..., :height, None], scales[..., height : 2 * height, None]
    rows = torch.where(finite, (torch.add(low, high, alpha=256) << 16).view(torch.float32), torch.nan)
    integers = _unpacked(payload[..., 2 * height + columns :].unflatten(-1, (height, -1)), bits)[..., :columns]
    return (integers - _centres(low & 1, bits)) * _column_scales(scales[..., None, 2 * height :]) * rows


def _column_scales(column_bytes: Tensor) -> Tensor:
    return F.threshold(((column_bytes + COLUMN_BIAS) << COLUMN_SHIFT).view(torch.float32), 2.0**-26, 0.0)


def _centres(has_zeros: Tensor, bits: int) -> Tensor:
    """Returns the integer that stands for zero in a row with zeros. In other rows, zero lies between two levels."""
    return torch.rsub(has_zeros.float(), (2**bits - 1) / 2, alpha=0.5)


def _packed(integers: Tensor, bits: int) -> Tensor:
    """Packs rows of integers. A byte holds entries that lie far apart, so that vector instructions need no shuffles."""
    if missing := -integers.shape[-1] % 8:
        integers = F.pad(integers, (0, missing))
    fields = []
    for width, field in zip(FIELDS[bits], (integers & 3, integers >> 2) if bits == 3 else (integers,), strict=True):
        shifted = field.unflatten(-1, (8 // width, -1)) << _shifts(width, field.device)
        fields.append(shifted.sum(-2, dtype=torch.uint8))
    return torch.cat(fields, dim=-1) if len(fields) > 1 else fields[0]


def _unpacked(packed: Tensor, bits: int) -> Tensor:
    eighth = packed.shape[-1] // bits
    parts = zip(FIELDS[bits], packed.split([width * eighth for width in FIELDS[bits]], dim=-1), strict=True)
    low, *high = [((part[..., None, :] >> _shifts(width, part.device)) & (2**width - 1)).flatten(-2) for width, part in parts]
    return low | high[0] << 2 if high else low


def _shifts(width: int, device: torch.device) -> Tensor:
    return torch.arange(0, 8, width, dtype=torch.uint8, device=device)[:, None]
