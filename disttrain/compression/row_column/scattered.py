"""Tells a kernel where the rows of tiles lie, so that it reads and writes the gradients in their own memory."""

from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

ROW_BITS = 22
"""An entry of a table has a row's index in its lowest so many bits, and the index of the row's tensor in those above."""
MOST_TENSORS = 2 ** (31 - ROW_BITS)
NO_ROW = -1
"""The entry for a row of padding, which is read as zeros and never written."""


class ScatteredRows(NamedTuple):
    """The rows of some tiles. Row i of a tensor is its entries from ``i · width`` to ``(i + 1) · width``."""

    tensors: Sequence[Tensor]
    """They are contiguous, and have one dtype and device."""
    table: Tensor
    """int32, on that device: an entry for each row, one tile after another. No row is named twice."""
    width: int
