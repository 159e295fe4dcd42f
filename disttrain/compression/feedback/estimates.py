"""Keeps the estimates of EF21 and EControl consistent in an elastic run, where workers join and leave.

All workers know h, the mean of their own estimates hᵢ, because they add up the means of their payloads. That holds only while the
same workers count with the same weights. Otherwise h would keep a lost worker's part for ever, and miss the optimum.

So after an exchange with other workers or weights, every worker sets hᵢ ← h. Then h is the mean of any workers' estimates, with
any weights. That single exchange is only approximate, and the next few teach each hᵢ again what is particular to its worker.

Every worker sees who has contributed. A worker whose work has changed, or which has lost its estimate, says so with its payload.
"""

import zlib
from collections.abc import Sequence

import torch
from torch import Tensor

from disttrain.worlds.messages import Attendance


class EstimateTracker:
    """Tracks whether the estimates of this process's ``workers [L]`` still add up to the shared estimate.

    ``CompressedMean`` calls :meth:`changed_rows` during an exchange, and :meth:`stale_after` when it commits that exchange.

    Attributes:
        last: float64 ``[L, 3]``: a worker's number + 1, its work in the last exchange, and a hash of that exchange's
            contributors. The row is zero if the worker was not among them.
    """

    def __init__(self, workers: Tensor) -> None:
        self._workers = workers
        self.last = torch.zeros(len(workers), 3, dtype=torch.float64, device="cpu")

    def changed_rows(self, work: Tensor | None) -> tuple[int, ...]:
        """Returns the rows whose worker or ``work [L]`` differs from the last exchange's, or that did not count in it."""
        are_same = (self.last[:, :2] == self._numbers_and_work(work)).all(1)
        return tuple(row for row, is_same in enumerate(are_same) if not is_same)

    def stale_after(
        self, work: Tensor | None, attendance: Attendance, absent: Sequence[int], is_first_exchange: bool
    ) -> list[int]:
        """Records an exchange, and returns the rows that must set hᵢ ← h.

        The ``absent`` rows, whose payloads have not counted, always must. So must all after a robust mean, such as a median. In
        the first exchange, no change matters, because all estimates were zero before it.
        """
        if not attendance.contributors:
            return []
        membership = zlib.crc32(repr((list(attendance.contributors), attendance.coordinator)).encode())
        stale = []
        for row, last_membership in enumerate(self.last[:, 2].tolist()):
            has_changed = attendance.has_changed_sender or last_membership != membership
            if row in absent or attendance.is_robust or (has_changed and not is_first_exchange):
                stale.append(row)
        self.last[:, :2] = self._numbers_and_work(work)
        self.last[:, 2] = membership
        self.last[attendance.left_out] = 0
        return stale

    def _numbers_and_work(self, work: Tensor | None) -> Tensor:
        numbers = self._workers.to("cpu", torch.float64) + 1  # so that worker 0 never matches a row of zeros
        work = torch.ones_like(numbers) if work is None else work.to(numbers)
        return torch.stack([numbers, work], dim=1)
