"""The mathematics of ``row_column``, as functions of row blocks ``[count, height, columns]``.

The rows of a row block (`geometry.py`) share their column scales. ``count`` is the number of row blocks, and a row's *centre* is
the point among its integers that stands for zero. `compressor.py` explains the method, `geometry.py` the payload, and
`in_torch.py` is the caller.

The functions have no branch on a tensor's values, so the host never waits for a GPU.

An entry decodes to *level* · row scale, and its level is (integer − centre) · column scale. These two factors have at most 4
significant bits each, and a row's scale has 8. So a level is exact in bfloat16, and an entry in float32. Every host therefore
decodes to the same bits, however it orders or fuses the products.

A GPU's time goes into reading and writing whole row blocks. So temporaries are overwritten in place, and have the ``dtype`` that
the caller chooses. bfloat16 moves a few entries that lie near a border to the other level. With any ``dtype``, error feedback
subtracts exactly what the payload decodes to.
"""

import torch
import torch.nn.functional as F
from torch import Tensor

from disttrain.compression.base import Recurrence

SPACING = {1: 1.224, 2: 0.9957, 3: 0.586, 4: 0.3352}
"""By bits, the distance between evenly spaced levels that round a standard normal variable best. Plain signs need none, so the
value for one bit is for rows with zeros: it is the best spacing of three levels."""
LEAST_NORM = 1e-18
"""Shorter rows count as zero, because their squares underflow."""
COLUMN_SHIFT = 20
COLUMN_BIAS = (127 - 26) * 8
"""A column's scale is sent as one byte: its float32 bits, shifted right by ``COLUMN_SHIFT``, minus ``COLUMN_BIAS``. That keeps
three bits of mantissa, and exponents from 2⁻²⁶ on. The byte 0 stands for a column of zeros."""


def encode(x: Tensor, bits: int, dtype: torch.dtype) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Encodes float32 row blocks. Returns bytes ``[count, row_block_bytes]``, row norms, levels and row scales."""
    # Normalize the rows, and take the columns' norms as their scales. Rows of about zero are divided by infinity.
    row_norms = _norms(x, dim=-1)
    normalized = torch.div(x, F.threshold(row_norms, LEAST_NORM, torch.inf), out=torch.empty_like(x, dtype=dtype))
    column_bytes = _column_bytes(_norms(normalized, dim=-2))
    divisors = _column_floats(column_bytes)  # never zero
    column_scales = _with_zeros(divisors)

    # Round to integers. A row "has zeros" if it has one outside the columns of zeros; zero is then one of its levels.
    where_not_zero = torch.mul(x != 0, column_scales, out=torch.empty_like(normalized))
    has_zeros = (where_not_zero != column_scales).any(-1, keepdim=True) & (row_norms > LEAST_NORM)
    factors = _norms(where_not_zero, dim=-1)  # they bring a row's entries to a variance of about 1
    if bits == 1:  # a row with zeros has only the levels 0 and 1, so it is negated if its negative entries have more energy
        factors = torch.where(has_zeros & (_row_sums(normalized.abs().mul_(normalized)) < 0), -factors, factors)
    centres = _centres(has_zeros, bits)
    unrounded = torch.div(normalized, divisors, out=where_not_zero)
    torch.addcmul(centres, unrounded, factors, value=1 / SPACING[bits], out=unrounded)
    integers = unrounded.round_().clamp_(0, 2**bits - 1)
    packed = _packed(integers.to(torch.uint8), bits)

    # Fit each row's scale by least squares.
    levels = _levels(integers, centres, column_scales, out=integers)
    products = _row_sums(normalized.mul_(levels))
    squares = _row_sums(torch.square(levels, out=normalized))
    row_scales = _row_scales(row_norms * products / squares.clamp_min(LEAST_NORM), has_zeros)
    low, high = row_scales.view(torch.uint8)[..., 2:].unbind(-1)  # a float32's upper two bytes are its bfloat16
    payload = torch.cat([low, high, column_bytes.flatten(1).to(torch.uint8), packed.flatten(1)], dim=-1)
    return payload, row_norms, levels, row_scales


def encode_with_feedback(
    g: Tensor,
    error: Tensor | None,
    estimate: Tensor | None,
    rule: Recurrence,
    bits: int,
    dtype: torch.dtype,
    new_error: Tensor | None = None,
    new_estimate: Tensor | None = None,
) -> tuple[Tensor, Tensor, Tensor | None, Tensor | None]:
    """Encodes what a ``rule`` sends for gradients. Returns the bytes, the rows' norms, and the two new states.

    A state is None if the rule lacks it. ``Recurrence`` has the formulas. ``new_error`` and ``new_estimate`` are like torch's
    ``out``. They may be the old states.
    """
    x = g.float() if estimate is None else g - estimate
    if error is not None:
        x = torch.add(x, error, alpha=rule.fed_back)
    payload, norms, levels, row_scales = encode(x, bits, dtype)
    # With the decoded q = levels · row_scales, the new error is x − q + (kept − fed_back) · error.
    if error is not None and rule.kept == rule.fed_back:
        new_error = torch.addcmul(x, levels, row_scales, value=-1, out=new_error)
    elif error is not None:
        new_error = torch.add(x.addcmul_(levels, row_scales, value=-1), error, alpha=rule.kept - rule.fed_back, out=new_error)
    if estimate is not None:
        new_estimate = torch.addcmul(estimate, levels, row_scales, out=new_estimate)
    return payload, norms, new_error, new_estimate


def decode(payload: Tensor, height: int, columns: int, bits: int, dtype: torch.dtype) -> tuple[Tensor, Tensor]:
    """Returns the levels of row blocks ``[count, row_block_bytes]``, and the rows' bfloat16 scales, which multiply them."""
    low = payload[:, :height, None]
    high = payload[:, height : 2 * height, None]
    row_scales = torch.cat([low, high], dim=-1).view(torch.bfloat16)
    column_scales = _with_zeros(_column_floats(payload[:, None, 2 * height : 2 * height + columns].int()))
    integers = _unpacked(payload[:, 2 * height + columns :].unflatten(-1, (height, -1)), bits)[..., :columns]
    levels = integers.new_empty(integers.shape, dtype=dtype)
    # The lowest bit of a row's scale says whether the row has zeros.
    return _levels(integers, _centres(low & 1, bits), column_scales, out=levels), row_scales


def _norms(x: Tensor, dim: int) -> Tensor:
    return torch.linalg.vector_norm(x, dim=dim, keepdim=True, dtype=torch.float32)


def _row_sums(x: Tensor) -> Tensor:
    return x.sum(-1, keepdim=True, dtype=torch.float32)


def _levels(integers: Tensor, centres: Tensor, columns: Tensor, out: Tensor) -> Tensor:
    return torch.sub(integers, centres, out=out).mul_(columns)


def _row_scales(fitted: Tensor, has_zeros: Tensor) -> Tensor:
    """Rounds float32 scales to values that bfloat16 holds, and stores ``has_zeros`` in the lowest bit of that bfloat16."""
    rounded = (fitted.view(torch.int32) + 0x10000) & -0x20000  # 0x10000 is that last bit, which this rounding leaves free
    return torch.add(rounded, has_zeros, alpha=0x10000).view(torch.float32)


def _column_bytes(norms: Tensor) -> Tensor:
    """Rounds float32 norms to the floats of one byte, by integer arithmetic on their bits."""
    half_a_step = 1 << (COLUMN_SHIFT - 1)
    return ((norms.view(torch.int32) + (half_a_step - (COLUMN_BIAS << COLUMN_SHIFT))) >> COLUMN_SHIFT).clamp(0, 255)


def _column_floats(column_bytes: Tensor) -> Tensor:
    """The reverse of :func:`_column_bytes`."""
    return torch.add(COLUMN_BIAS << COLUMN_SHIFT, column_bytes, alpha=1 << COLUMN_SHIFT).view(torch.float32)


def _with_zeros(column_floats: Tensor) -> Tensor:
    """Returns the columns' scales. The least float stands for zero."""
    return F.threshold(column_floats, 2.0**-26, 0.0)


def _centres(has_zeros: Tensor, bits: int) -> Tensor:
    """Returns the integer that stands for zero in a row with zeros. In other rows, zero lies between two levels."""
    return torch.add((2**bits - 1) / 2, has_zeros, alpha=-0.5).float()


def _packed(integers: Tensor, bits: int) -> Tensor:
    """Packs rows of integers. A byte holds entries that lie far apart, so that vector instructions need no shuffles."""
    missing = -integers.shape[-1] % 8
    if missing:
        integers = F.pad(integers, (0, missing))
    if bits == 3:  # three bits do not divide a byte, so they are packed as two and one
        return torch.cat([_packed(integers & 3, 2), _packed(integers >> 2, 1)], dim=-1)
    for shift in (4, 2, 1):  # each pass folds the second half of a row into the first
        if shift >= bits:
            first, second = integers.unflatten(-1, (2, -1)).unbind(-2)
            integers = torch.add(first, second, alpha=1 << shift)
    return integers


def _unpacked(packed: Tensor, bits: int) -> Tensor:
    if bits == 3:
        two_thirds = packed.shape[-1] // 3 * 2
        return torch.add(_unpacked(packed[..., :two_thirds], 2), _unpacked(packed[..., two_thirds:], 1), alpha=4)
    shifts = torch.arange(0, 8, bits, dtype=torch.uint8, device=packed.device)
    return (packed[..., None, :] >> shifts[:, None]).flatten(-2) & (2**bits - 1)
