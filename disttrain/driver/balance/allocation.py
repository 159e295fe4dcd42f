"""The table of work: how many samples each worker trains on in each step. A worker with 0 samples skips the step.

Every worker has a *slot* of ``batch_size / workers`` samples in each step, which `tasks/data/order.py` fills. With equal shares,
each trains on its own slot. Otherwise the slots are concatenated, and split by the shares. So a step has the same samples
whatever the shares are.

The run's steps are those of the fastest worker. The pace has a count for each worker: with ``[3, 1]``, worker 1 trains in a third
of the steps. In the other steps, only its strategy and its schedule go on. The idea is DyLU's ("Asynchronous Local-SGD Training
for Language Modeling", arXiv 2401.09135), but rounds stay synchronous.

Everything here is a function of integers, and serves real and simulated workers alike. `balancer.py` owns the table.
"""

import heapq
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple, TypeAlias

import torch
from torch import Tensor

from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import rounds_of
from disttrain.worlds.hosts import groups_in

Change: TypeAlias = tuple[int, tuple[int, ...]]
"""A step, counted from 1, and a number for each worker from then on."""


class _Bid(NamedTuple):
    """A worker's bid for more samples. The lowest gets them: it is within its limit, and ends first."""

    exceeds_limit: bool
    end_time: float
    worker: int


def divide(total: int, costs: Sequence[float], unit: int = 1, least: int = 1, most: Sequence[int] = ()) -> list[int]:
    """Divides ``total`` samples so that the worker that ends last ends as early as possible.

    ``costs`` are each worker's time for a sample. Shares are multiples of ``unit``, from ``least`` to the worker's entry in
    ``most``, where 0 means no limit. Limits are exceeded only if they leave no other way.
    """
    shares = [least] * len(costs)

    def bid(worker: int) -> _Bid:
        share = shares[worker] + unit
        exceeds_limit = bool(most) and 0 < most[worker] < share
        return _Bid(exceeds_limit, share * costs[worker], worker)

    bids = sorted(map(bid, range(len(costs))))  # a sorted list is a heap
    for _ in range((total - sum(shares)) // unit):
        worker = bids[0].worker
        shares[worker] += unit
        heapq.heapreplace(bids, bid(worker))
    return shares


@dataclass(frozen=True)
class Row:
    """One row of the table: the number of samples of each worker in one step.

    Attributes:
        slot: the number of samples in a slot, which is the equal share.
        samples: the shares of the workers that pool their slots. A worker that is not listed trains on its own slot.
        skipping: the workers that skip this step.
    """

    slot: int
    samples: Mapping[int, int] = field(default_factory=dict)
    skipping: frozenset[int] = frozenset()

    def of(self, worker: int) -> int:
        return 0 if worker in self.skipping else self.samples.get(worker, self.slot)

    @property
    def is_even(self) -> bool:
        return all(share == self.slot for share in self.samples.values())

    def without_gaps(self) -> "Row":
        """Returns the row in which the other workers take over the samples of skipping ones, in proportion to their own."""
        busy = [worker for worker in self.samples if worker not in self.skipping]
        if not busy or len(busy) == len(self.samples):
            return self
        shares = divide(sum(self.samples.values()), [1 / self.samples[worker] for worker in busy])
        return replace(self, samples=dict.fromkeys(self.samples, 0) | dict(zip(busy, shares, strict=True)))

    def indices(self, worker: int, slot_of: Callable[[int], Tensor]) -> Tensor:
        """Returns the indices of a worker's samples, int64 ``[its share]``.

        ``slot_of`` returns the indices in any worker's slot.
        """
        size = self.of(worker)
        if not size:
            return torch.zeros(0, dtype=torch.int64, device="cpu")
        if worker not in self.samples:
            return slot_of(worker)
        # The worker's samples begin at `start` in the concatenated slots. Only the slots that they touch are fetched.
        start = sum(share for other, share in self.samples.items() if other < worker)
        first_slot, offset = divmod(start, self.slot)
        last_slot = (start + size - 1) // self.slot
        owners = sorted(self.samples)[first_slot : last_slot + 1]
        return torch.cat([slot_of(owner) for owner in owners])[offset : offset + size]


@dataclass
class Allocation:
    """The table of a whole run, stored as its changes. Before the first, all workers train on their own slot in every step.

    Attributes:
        shares: the changes of the workers' shares. With a share of 0, a worker of an elastic run keeps its own slot.
        pace: the changes of the workers' counts. A worker beyond the end of a list trains in every step.
        own_batches: the sizes of the batches, if the loop makes them itself. They replace the shares.
        shift: offsets the pattern of skipped steps, so that unshuffled data do not lose the same batches in every epoch.
        importance: a further factor for the work of each worker that has data of its own, by the size of these data.
    """

    slot: int = 1
    shares: list[Change] = field(default_factory=list)
    pace: list[Change] = field(default_factory=list)
    own_batches: Row | None = None
    shift: int = 0
    importance: Mapping[int, float] = field(default_factory=dict)

    def row(self, step: int, strategy: Strategy) -> Row:
        """Returns the row of ``step``, which must be the step that ``strategy`` makes next. Steps count from 1."""
        row = self.usual(step)
        if not self.has_skips(step):
            return row
        workers = range(len(self.counts(step)))
        return replace(row, skipping=frozenset(worker for worker in workers if not self.trains(worker, step, strategy)))

    def usual(self, step: int) -> Row:
        """Returns the row that ``step`` has if nobody skips it."""
        if self.own_batches is not None:
            return self.own_batches
        return Row(self.slot, _shares_at(self.shares, step))

    def weighs(self, step: int) -> bool:
        """Returns whether workers count differently in means."""
        are_uneven = bool(self.shares) if self.own_batches is None else not self.own_batches.is_even
        return self.has_skips(step) or are_uneven or bool(self.importance)

    def counts(self, step: int) -> tuple[int, ...]:
        """Returns each worker's count in ``step``; empty if no pace is set."""
        return _numbers_at(self.pace, step)

    def has_skips(self, step: int) -> bool:
        """Returns whether some workers skip steps, by the counts of ``step``."""
        return len(set(self.counts(step))) > 1

    def rate(self, worker: int, step: int) -> float:
        """Returns the share of the steps in which ``worker`` trains, by the counts of ``step``."""
        counts = self.counts(step)
        return counts[worker] / max(counts) if worker < len(counts) else 1.0

    def trains(self, worker: int, step: int, strategy: Strategy) -> bool:
        """Returns whether ``worker`` trains in ``step``, which must be the step that ``strategy`` makes next."""
        counts = self.counts(step)
        if worker >= len(counts) or strategy.gradients_due:  # nobody skips a step whose gradients are averaged
            return True
        rounds = rounds_of(strategy)
        position = rounds.steps_in_rounds(step - 1) + self.shift
        return trains_at(position, count=counts[worker], most=max(counts), gap=rounds.cadence.gap)

    def trained_ratio(self, last_step: int) -> float:
        """Returns the part of all workers' steps up to ``last_step`` that was not skipped."""
        firsts = [min(first, last_step + 1) for first, _ in self.pace]
        ends = [*firsts[1:], last_step + 1]
        skipped_ratios = [1 - sum(counts) / len(counts) / max(counts) for _, counts in self.pace]
        # Without any change of the pace, `ends` still has one entry, and the other lists have none.
        skipped = sum((end - first) * ratio for first, end, ratio in zip(firsts, ends, skipped_ratios, strict=False))
        return 1 - skipped / max(1, last_step)

    def change_shares(self, step: int, samples: Mapping[int, int]) -> None:
        """Gives the workers these ``samples`` in this step and all later ones."""
        self.shares = _changes_before(self.shares, step)
        before = _shares_at(self.shares, step)
        stays_even = Row(self.slot, before).is_even and Row(self.slot, samples).is_even
        if before != samples and not stays_even:
            num_workers = max(samples, default=-1) + 1
            self.shares.append((step, tuple(samples.get(worker, 0) for worker in range(num_workers))))

    def follow_shares(self, shares: list[Change], step: int) -> None:
        """Takes over another table's ``shares`` from this step on."""
        self.change_shares(step, _shares_at(shares, step))
        self.shares += [change for change in shares if _first_step(change) > step]

    def change_pace(self, step: int, counts: Sequence[int]) -> None:
        self.pace = _changes_before(self.pace, step)
        self.pace.append((step, tuple(counts)))


def _first_step(change: Change) -> int:
    return change[0]


def _changes_before(changes: Sequence[Change], step: int) -> list[Change]:
    return [change for change in changes if _first_step(change) < step]


def _shares_at(changes: Sequence[Change], step: int) -> dict[int, int]:
    """Returns the shares in ``step`` by worker, without the workers that keep their own slot."""
    return {worker: share for worker, share in enumerate(_numbers_at(changes, step)) if share}


def _numbers_at(changes: Sequence[Change], step: int) -> tuple[int, ...]:
    """Returns the numbers of the last change up to ``step``; none if there is no such change."""
    known = bisect_right(changes, step, key=_first_step)
    return changes[known - 1][1] if known else ()


def trains_at(position: int, count: int, most: int, gap: int) -> bool:
    """Returns whether a worker that makes ``count`` of every ``most`` steps trains in step ``position``, counted from 0.

    An exchange starts every ``gap`` steps. The worker's steps are spread evenly between two exchanges, from the first step on. So
    it computes while an exchange is in flight.
    """
    num_gaps, offset = divmod(position, gap)
    steps_before_gap = divide_up(num_gaps * gap * count, most)
    steps_in_gap = divide_up((num_gaps + 1) * gap * count, most) - steps_before_gap
    return (offset * steps_in_gap) % gap < steps_in_gap  # true at that many evenly spaced offsets


def divide_up(dividend: int, divisor: int) -> int:
    """Divides integers, and rounds up."""
    return -(-dividend // divisor)


def gradient_weights(sizes: Sequence[float], group_size: int, order: Sequence[int] | None = None) -> list[float]:
    """Returns the factors that turn the mean of gradients inside each group into that of the group's whole batch.

    ``sizes`` are the workers' numbers of samples. An ``order`` lists the ranks group after group.
    """
    weights = [1.0] * len(sizes)
    for group in groups_in(order or range(len(sizes)), group_size):
        if total := sum(sizes[rank] for rank in group):
            for rank in group:
                weights[rank] = sizes[rank] * group_size / total
    return weights
