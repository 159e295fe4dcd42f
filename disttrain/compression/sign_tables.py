"""Decodes signs on a CPU by looking up the eight entries of each byte. That serves blocks with zeros too; see :mod:`.zeros`."""

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from disttrain.compression.zeros import OFFSET_BITS


def _levels_of_bytes() -> NDArray[np.float32]:
    """Returns ``[3 · 256, 8]``: each byte as eight signs, as four levels at the even places, and as four at the odd places."""
    bits = (np.arange(256)[:, None] >> np.arange(8) & 1).astype(np.float32)
    table = np.zeros((3, 256, 8), dtype=np.float32)
    table[0] = 2 * bits - 1
    table[1, :, 0::2] = table[2, :, 1::2] = bits[:, 0::2] * table[0, :, 1::2]
    return table.reshape(-1, 8)


LEVELS = _levels_of_bytes()


def factored(packed: Tensor, scales: Tensor) -> tuple[Tensor, Tensor]:
    """Decodes whole blocks, ``packed [..., blocks, block / 8]`` with ``scales [..., blocks]``, as two factors.

    Returns the levels −1, 0 or 1, ``[..., blocks, block]``, and their sizes ``[..., blocks]``.
    """
    octets, sizes = packed.numpy(), scales.numpy()
    with_zeros = np.signbit(sizes) & np.isfinite(sizes)
    if not with_zeros.any():
        return _looked_up(octets), scales
    marked = sizes.view(np.int32)
    offsets = marked & OFFSET_BITS
    rows = octets.astype(np.int16)
    if (late := with_zeros & (offsets == 2)).any():  # the same as offset 0, with all bits two places later
        moved = rows[late] << 2
        moved[:, 1:] |= moved[:, :-1] >> 8
        rows[late] = moved & 0xFF
    rows += (256 * with_zeros * (1 + offsets % 2)).astype(np.int16)[..., None]
    sizes = np.where(with_zeros, -(marked & ~OFFSET_BITS).view(np.float32), sizes)
    return _looked_up(rows), torch.from_numpy(sizes)


def _looked_up(rows: NDArray[np.integer]) -> Tensor:
    return torch.from_numpy(LEVELS.take(rows, axis=0)).flatten(-2)
