"""Shares: how many of a step's samples each worker trains on.

Every worker has a slot of ``batch_size / workers`` samples in each step, which `order.py` fills. With equal shares it trains on
its own slot. Otherwise the slots are joined, and cut anew. So a step has the same samples whatever the shares are.
"""

import heapq
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal, TypeAlias

import torch
from torch import Tensor

Change: TypeAlias = tuple[int, tuple[int, ...]]
"""A step, counted from 1, and each worker's samples from then on. With 0, a worker of an elastic run keeps its own slot."""
Setting: TypeAlias = Literal["auto", "equal"] | tuple[float, ...] | tuple[Change, ...]


def divide(total: int, costs: Sequence[float], unit: int = 1, least: int = 1, most: Sequence[int] = ()) -> list[int]:
    """Divides ``total`` samples so that the worker that ends last ends as early as possible.

    ``costs`` are each worker's time for a sample. Shares are multiples of ``unit``, from ``least`` to the worker's ``most``, of
    which 0 is no limit. Limits are exceeded only if they leave no other way.
    """
    shares = [least] * len(costs)

    def bid(worker: int) -> tuple[bool, float, int]:
        share = shares[worker] + unit
        return bool(most) and 0 < most[worker] < share, share * costs[worker], worker

    bids = sorted(map(bid, range(len(costs))))
    for _ in range((total - sum(shares)) // unit):
        worker = bids[0][-1]
        shares[worker] += unit
        heapq.heapreplace(bids, bid(worker))
    return shares


@dataclass(frozen=True)
class Deal:
    """The samples of one step.

    Attributes:
        slot: the equal share.
        samples: the number of each worker whose slot is dealt. Every other worker trains on its own slot.
        idle: the workers that pass this step.
    """

    slot: int
    samples: Mapping[int, int]
    idle: frozenset[int] = frozenset()

    def of(self, worker: int) -> int:
        return 0 if worker in self.idle else self.samples.get(worker, self.slot)

    @property
    def is_even(self) -> bool:
        return all(each == self.slot for each in self.samples.values())

    def without_gaps(self) -> "Deal":
        """Returns the deal in which the other workers take over the samples dealt to idle ones, in proportion to their own."""
        busy = [worker for worker in self.samples if worker not in self.idle]
        if not busy or len(busy) == len(self.samples):
            return self
        shares = divide(sum(self.samples.values()), [1 / self.samples[worker] for worker in busy])
        return replace(self, samples=dict.fromkeys(self.samples, 0) | dict(zip(busy, shares, strict=True)))

    def indices(self, worker: int, slot_of: Callable[[int], Tensor]) -> Tensor:
        """Returns a worker's samples, int64 ``[its share]``; ``slot_of`` returns those in any worker's slot."""
        if not (size := self.of(worker)):
            return torch.zeros(0, dtype=torch.int64)
        if worker not in self.samples:
            return slot_of(worker)
        start = sum(share for other, share in self.samples.items() if other < worker)
        owners = sorted(self.samples)[start // self.slot : (start + size - 1) // self.slot + 1]
        return torch.cat([slot_of(owner) for owner in owners])[start % self.slot :][:size]


class Shares:
    """The shares of a whole run. They are equal up to the first of its ``changes``."""

    def __init__(self, slot: int, changes: Sequence[Change] = ()) -> None:
        self.slot, self.changes = slot, [(step, tuple(samples)) for step, samples in changes]

    @classmethod
    def from_setting(cls, setting: Setting, slot: int, unit: int = 1, least: int = 1) -> "Shares":
        """Returns the shares that ``training.shares`` names; for ``auto``, those at the start."""
        if isinstance(setting, str):
            return cls(slot)
        if ratios := [each for each in setting if not isinstance(each, tuple)]:
            samples = divide(slot * len(ratios), [1 / ratio for ratio in ratios], unit, least)
            return cls(slot, [(1, tuple(samples))] if len(set(samples)) > 1 else [])
        return cls(slot, [each for each in setting if isinstance(each, tuple)])

    def at(self, step: int) -> Deal:
        """Returns the deal of a step, counted from 1."""
        known = bisect_right(self.changes, step, key=lambda change: change[0])
        samples = self.changes[known - 1][1] if known else ()
        return Deal(self.slot, {worker: share for worker, share in enumerate(samples) if share})

    def change(self, step: int, samples: Mapping[int, int]) -> None:
        """Deals ``samples``, by worker, in this step and all later ones."""
        self.changes = [change for change in self.changes if change[0] < step]
        before, deal = self.at(step), Deal(self.slot, samples)
        if before.samples != samples and not (before.is_even and deal.is_even):
            self.changes.append((step, tuple(samples.get(worker, 0) for worker in range(max(samples, default=-1) + 1))))

    def follow(self, other: "Shares", step: int) -> None:
        """Takes over ``other``'s shares from this step on."""
        self.change(step, other.at(step).samples)
        self.changes += [change for change in other.changes if change[0] > step]


def check_changes(changes: Sequence[Change], slot: int, unit: int = 1) -> None:
    """Raises ValueError unless each change deals all samples of the workers that it names."""
    for step, samples in changes:
        total = slot * sum(map(bool, samples))
        if sum(samples) != total:
            raise ValueError(f"{list(samples)} of step {step} must add up to {total} samples: use the recorded run's batch_size")
        if any(share % unit for share in samples):
            raise ValueError(f"{list(samples)} of step {step} must be multiples of training.gradient_accumulation={unit}")


def gradient_weights(sizes: Sequence[float], group_size: int) -> list[float]:
    """Returns the factors that turn the mean of gradients inside each group into that of the group's whole batch.

    ``sizes`` are the numbers of samples or tokens over which each worker's loss is the mean.
    """
    totals = [sum(sizes[first : first + group_size]) for first in range(0, len(sizes), group_size)]
    return [size * group_size / total if (total := totals[at // group_size]) else 1.0 for at, size in enumerate(sizes)]
