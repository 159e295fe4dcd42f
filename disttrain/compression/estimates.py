"""Keeps the estimates of EF21 and EControl right in a run whose workers come and go.

All workers know h, the mean of their own estimates hᵢ, because they add up the means of their payloads. That holds only while the
same workers count with the same weights. Otherwise h would keep a lost worker's part for ever, and miss the optimum.

So after an exchange in which that has changed, every worker sets hᵢ ← h. Then h is the mean of any workers' estimates, with any
weights. That one exchange is only about right, and the next few teach each hᵢ again what is particular to its worker.

Everybody sees who has counted. A worker whose work has changed, or which has lost its estimate, says so with its payload.
"""

import zlib
from collections.abc import Sequence

import torch
from torch import Tensor

from disttrain.worlds.messages import Attendance


class EstimateTracker:
    """Knows for the ``workers [L]`` of this process whether their estimates still add up to the shared one.

    Attributes:
        last: float64 ``[L, 3]``: a worker's number + 1 and its work in the last exchange, and a hash of who has counted in it.
            Zeros if it has not counted itself.
    """

    def __init__(self, workers: Tensor) -> None:
        self._workers = workers
        self.last = torch.zeros(len(workers), 3, dtype=torch.float64, device="cpu")

    def changed_rows(self, work: Tensor | None) -> tuple[int, ...]:
        """Returns the rows whose next payloads do not continue their last ones."""
        return tuple(row for row, is_same in enumerate((self.last[:, :2] == self._own(work)).all(1)) if not is_same)

    def stale_after(self, work: Tensor | None, attendance: Attendance, absent: Sequence[int], is_the_first: bool) -> list[int]:
        """Notes an exchange, and returns the rows that are to take the shared estimate. All are zero before the first."""
        if not attendance.contributors:
            return []
        company = zlib.crc32(repr((list(attendance.contributors), attendance.coordinator)).encode())
        stale = []
        for row, before in enumerate(self.last[:, 2].tolist()):
            has_changed = attendance.has_changed_sender or before != company
            if row in absent or attendance.is_robust or (has_changed and not is_the_first):
                stale.append(row)
        self.last[:, :2], self.last[:, 2] = self._own(work), company
        self.last[attendance.left_out] = 0
        return stale

    def _own(self, work: Tensor | None) -> Tensor:
        numbers = self._workers.to("cpu", torch.float64) + 1
        return torch.stack([numbers, torch.ones_like(numbers) if work is None else work.to(numbers)], dim=1)
