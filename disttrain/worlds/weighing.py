"""Weighted means, in which each worker counts by its work: the samples or tokens behind its vector.

A worker's weight is w = its work ÷ the work of all. No worker knows its weight before it has the others' work. There are two
ways:

- The work piggybacks on a message that is gathered, and the receivers weigh. That adds 8 bytes and no message. An elastic run
  must do this, because it learns only from the gather who has contributed.
- The work is gathered first, and each worker scales its vector by n·w. The plain mean of these vectors is the weighted one.

Weights are quotients of exactly rounded sums, so they are bitwise equal on all hosts. Equal work gives the plain mean's bits.
In shapes, ``n`` is the number of senders, and ``L`` that of the workers in this process.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

SCALED_ROWS = 64
"""Rows that a mean scales at a time, to save memory."""


@dataclass(frozen=True)
class Weights:
    """The weights of an exchange's ``senders``. They count equally without ``work``, or if all of it is 0."""

    senders: int
    work: tuple[float, ...] | None = None
    effective: float | None = None
    """Replaces ``work`` in a private run, which reveals only :attr:`effective_number`. It is 0 if nobody has worked."""

    @classmethod
    def of(cls, work: Sequence[float], group_size: int = 1) -> "Weights":
        """Builds the weights from each worker's work. Each ``group_size`` consecutive workers count as one, with their sum."""
        if not all(0 <= each < math.inf for each in work):
            raise ValueError(f"the workers' work must be finite and not negative, got {list(work)}")
        sums = tuple(math.fsum(work[start : start + group_size]) for start in range(0, len(work), group_size))
        return cls(len(sums), sums)

    @property
    def _counted(self) -> Sequence[float]:
        if self.work and any(self.work):
            return self.work
        return [1.0] * self.senders

    @property
    def shares(self) -> list[float] | None:
        """Each sender's weight w; None if no work was sent."""
        if self.work is None:
            return None
        total = math.fsum(self._counted)
        return [work / total for work in self._counted]

    @property
    def effective_number(self) -> float:
        """The effective sample size 1 ÷ Σw²: the number of equal workers whose mean has the same noise."""
        if self.work is None:
            return self.effective or float(self.senders)
        max_work = max(self._counted)
        relative = [work / max_work for work in self._counted]  # so that equal work gives a whole number
        total = math.fsum(relative)
        return total * total / math.fsum(ratio * ratio for ratio in relative)

    def idle_rows(self, own: Tensor | None) -> list[int]:
        """Returns the indices of this process's workers whose weight was 0, given their ``own`` work ``[L]``."""
        anybody_has_worked = bool(self.effective) or any(self.work or ())
        if own is None or not anybody_has_worked:  # without any work, all have counted equally
            return []
        return [row for row, work in enumerate(own.tolist()) if not work]

    def mean_of(self, rows: Tensor) -> Tensor:
        """Averages the senders' ``rows [n, d]`` to ``[1, d]``, and may overwrite them."""
        shares = self.shares
        if shares is None:
            return rank_ordered_mean(rows)[None]
        weighted = [row.mul_(share) for row, share in zip(rows, shares, strict=True) if share]
        total = weighted[0].clone()
        for row in weighted[1:]:  # in the senders' order, so that all hosts round alike
            total.add_(row)
        return total[None]

    def scaled(self, x: Tensor, senders: Tensor) -> Tensor:
        """Returns the rows ``x [L, d]`` of ``senders [L]`` times n·w, in float32 at least; ``x`` itself if all factors are 1."""
        if self.work is None or len(set(self.work)) == 1:
            return x
        total = math.fsum(self.work)
        own = [self.senders * self.work[sender] / total for sender in senders.tolist()]
        factors = torch.tensor(own, dtype=torch.float64, device="cpu")[:, None]
        return x * factors.to(x.device, torch.promote_types(x.dtype, torch.float32), non_blocking=True)


def rank_ordered_mean(x: Tensor) -> Tensor:
    """Averages ``[n, ...]`` to ``[...]``: scales each row by 1/n, as torch DDP does, then adds the rows in order.

    So the mean is bitwise identical wherever its terms live. ``x.mean(0)`` uses another order for more than four rows.
    """
    total: Tensor | None = None
    for rows in x.split(SCALED_ROWS):
        for row in rows * (1.0 / len(x)):
            total = row.clone() if total is None else total.add_(row)
    assert total is not None, "no rows"
    return total


def with_work(rows: Tensor, work: Tensor) -> Tensor:
    """Appends each worker's ``work [L]`` to its row of ``[L, b]``, as the bytes of a float64."""
    work_bytes = work.to("cpu", torch.float64).view(len(rows), 1).view(rows.dtype)
    return torch.cat([rows, work_bytes.to(rows.device)], dim=1)


def without_work(messages: Tensor) -> tuple[Tensor, list[float]]:
    """The reverse of :func:`with_work`."""
    end = messages.shape[1] - torch.float64.itemsize // messages.element_size()
    rows = messages[:, :end]
    work_bytes = messages[:, end:].flatten().to("cpu", copy=True)  # a copy is aligned for float64
    return rows, work_bytes.view(torch.float64).tolist()


def norm_without_work(norm_of: Callable[[Tensor], float], message: Tensor) -> float:
    """Returns the norm of the delta in a message ``[b]`` with piggybacked work; NaN if the work is negative or not finite."""
    delta, [work] = without_work(message[None])
    return norm_of(delta[0]) if 0 <= work < math.inf else math.nan
