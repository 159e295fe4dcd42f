"""Notices which tensors have changed, by checksums of their bytes. A write through ``.data`` changes no version counter."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

PERIOD = 61
"""Every so many words go into the same sum. It is a prime, so that swapped rows change the sums too."""


class WriteWatch:
    """Remembers the content of the contiguous vectors that ``read`` returns. It never waits for a GPU.

    Attributes:
        have_changed: a boolean for each tensor, which :meth:`compare` sets. The caller clears it.
    """

    def __init__(self, read: Callable[[], Sequence[Tensor]]) -> None:
        self._read = read
        tensors = read()
        self._sums = tensors[0].new_zeros(len(tensors), 2 * PERIOD, dtype=torch.int64)
        self.have_changed = tensors[0].new_zeros(len(tensors), dtype=torch.bool)
        self.note()

    def note(self, indices: Sequence[int] | None = None) -> None:
        """Takes the present content of some tensors, by default of all, as unchanged."""
        tensors = self._read()
        for index in range(len(tensors)) if indices is None else indices:
            _checksum_(self._sums[index], tensors[index], self._sums.device)

    def compare(self, indices: Sequence[int] | None = None) -> None:
        """Marks those of the tensors that have changed since they were last noted or compared."""
        before = self._sums.clone()
        self.note(indices)
        self.have_changed |= (self._sums != before).any(1)


def _checksum_(out: Tensor, tensor: Tensor, device: torch.device) -> None:
    """Writes sums that wrap around, in one pass and one launch. The windows overlap, so that the last ends with the tensor."""
    if not tensor.numel():
        return
    words = _as_words(tensor.view(torch.uint8))
    width = min(len(words), PERIOD + len(words) % PERIOD)
    windows = words.unfold(0, width, PERIOD)
    if windows.device == device:
        torch.sum(windows, 0, dtype=torch.int64, out=out[:width])
    else:  # the program has moved its shards
        out[:width] = windows.sum(0, dtype=torch.int64)


def _as_words(data: Tensor) -> Tensor:
    """Views bytes as the widest integers that their address and length allow. A kernel then reads up to 8 bytes at a time."""
    fitting = (
        each for each in (torch.int64, torch.int32) if len(data) % each.itemsize == data.storage_offset() % each.itemsize == 0
    )
    return data.view(next(fitting, torch.uint8))
