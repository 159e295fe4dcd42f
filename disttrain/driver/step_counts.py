"""Rounds by the clock: which of the common steps a slower worker makes, and which it passes.

The common step is the fastest worker's. Counts are a ratio: with ``[3, 1]``, worker 1 trains in a third of the steps. In the
others only the strategy and the schedule go on. The idea is DyLU's ("Asynchronous Local-SGD Training for Language Modeling",
arXiv 2401.09135), but rounds stay synchronous. Everything here is a function of integers, for real workers and for rows alike.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Literal

from disttrain.strategies.base import Strategy
from disttrain.strategies.local_updates.engine import LocalUpdates
from disttrain.strategies.local_updates.timetable import SINCE

Setting = Literal["auto", "equal"] | Sequence[int] | Mapping[int, Sequence[int]]
"""Counts for all steps, or by the first step for which they hold."""
FULL = 1000
"""The count of the fastest worker, where counts come from measured speeds."""
NEARLY_FULL = 950
MARGIN_PERCENT = 96
"""A slower worker gets this share of what it could do. One step too many holds everybody up, and one too few only loses it."""
SHORTEST_REACH = 3
"""Workers that meet sooner than after so many steps gain nothing by passing some."""
PROBING_LOSS = 20
"""The thousandths of the time that others may wait for a worker that does not help, so that its recovery is noticed."""


class Plan:
    """The counts of a run. Raises ValueError if ``setting`` is none of :data:`Setting`.

    Attributes:
        record: the counts by the first step for which they hold. Before the first, and beyond a list's end, workers make all.
        is_automatic: whether counts follow the measured speeds.
        shift: moves the pattern of this worker's steps, for data that come in the same order in every epoch.
    """

    def __init__(self, setting: Setting = "equal") -> None:
        self.is_automatic = isinstance(setting, str) and setting == "auto"
        self.record = _checked(setting)
        self.shift = 0

    def counts(self, step: int) -> list[int]:
        return next((counts for first, counts in reversed(self.record.items()) if first <= step), [])

    def is_uneven(self, step: int) -> bool:
        return len(set(self.counts(step))) > 1

    def rate(self, worker: int, step: int) -> float:
        """Returns the share of the steps in which ``worker`` trains, by the counts of ``step``."""
        counts = self.counts(step)
        return counts[worker] / max(counts) if worker < len(counts) else 1.0

    def trained_share(self, last_step: int) -> float:
        """Returns the share of all workers' steps up to ``last_step`` that were not passed."""
        firsts = [min(max(first, 1), last_step + 1) for first in self.record]
        spans = zip(firsts, [*firsts[1:], last_step + 1], self.record.values(), strict=False)
        passed = sum((end - first) * (1 - sum(counts) / len(counts) / max(counts)) for first, end, counts in spans)
        return 1 - passed / max(1, last_step)

    def add(self, first_step: int, counts: list[int]) -> None:
        self.record[first_step] = counts

    def trains(self, worker: int, step: int, strategy: Strategy) -> bool:
        """Returns whether ``worker`` trains in ``step``, the one that ``strategy`` makes next. Steps count from 1."""
        counts = self.counts(step)
        if worker >= len(counts) or strategy.gradients_due:
            return True
        position = strategy.steps - int(strategy.timetable.state[0, SINCE]) if isinstance(strategy, LocalUpdates) else step - 1
        return trains_at(position + self.shift, counts[worker], max(counts), gap_of(strategy))

    def check(self, strategy: Strategy) -> None:
        """Raises ValueError if counts that were set by hand do not fit a strategy that has begun."""
        world = strategy.world
        for counts in self.record.values():
            if len(counts) != world.size and not world.elastic:
                raise ValueError(f"pace={counts} has {len(counts)} counts, and there are {world.size} workers: give one for each")
            if len(set(counts)) > 1 and (reason := why_no_passing(strategy)):
                raise ValueError(f"pace={counts} cannot be kept, because {reason}")


def trains_at(position: int, count: int, most: int, gap: int) -> bool:
    """Returns whether a worker that makes ``count`` of ``most`` steps trains after ``position`` steps of rounds.

    An exchange starts every ``gap`` steps. The worker's steps are spread evenly between two exchanges, from the first step on.
    So it computes while an exchange travels.
    """
    number, place = divmod(position, gap)
    own = (-number * gap * count) // most - (-(number + 1) * gap * count) // most
    return place * own % gap < own


def counts_for(step_times: Mapping[int, int], reach: int, barrier: int = 0) -> dict[int, int]:
    """Returns the counts with which nobody waits, from each worker's time for a step.

    ``reach`` is the most steps by which a worker may lag before others wait. A step that takes longer holds them up. If that
    costs more than the step gives, the worker makes only enough steps to be measured. If workers wait for each
    other after every ``barrier`` steps, only whole steps fit in between.
    """
    least = min(step_times.values())
    counts = {worker: max(1, FULL * least // own) for worker, own in step_times.items()}
    total = sum(counts.values())
    for worker, own in step_times.items():
        held_up = own - reach * least
        if held_up * (total - counts[worker]) > FULL * least:
            counts[worker] = max(1, min(counts[worker], PROBING_LOSS * least // held_up))
        elif barrier and (fewer := barrier * least // own) < barrier:
            others = (total - counts[worker]) * barrier
            more_pays = (others + FULL * (fewer + 1)) * barrier * least > (others + FULL * fewer) * (fewer + 1) * own
            counts[worker] = FULL * max(1, fewer + more_pays) // barrier or 1
        elif counts[worker] < NEARLY_FULL:
            counts[worker] = counts[worker] * MARGIN_PERCENT // 100 or 1
    return {worker: FULL if count >= NEARLY_FULL else count for worker, count in counts.items()}


def gap_of(strategy: Strategy) -> int:
    """Returns the steps from the start of one exchange to that of the next."""
    return max(1, strategy.period // len(strategy.fragments)) if isinstance(strategy, LocalUpdates) else strategy.period


def delay_of(strategy: Strategy) -> int:
    return strategy.delay if isinstance(strategy, LocalUpdates) else 0


def steps_to_landing(strategy: Strategy) -> int:
    """Returns the delay of an exchange that has started in the last step; 0 if none has."""
    has_started = isinstance(strategy, LocalUpdates) and strategy.steps > 0 and 0 in strategy.timetable.ages(strategy.steps)
    return delay_of(strategy) if has_started else 0


def reach_of(strategy: Strategy) -> int:
    """Returns the steps from the start of one exchange to the landing of the next, or as many as a strategy would grant."""
    return max(gap_of(strategy) + delay_of(strategy), getattr(strategy, "most_reach", 0))


def why_no_passing(strategy: Strategy) -> str:
    """Returns why no worker can pass steps under a strategy, and the cure; empty if it can."""
    if strategy.replicated:
        return "this strategy needs every worker in every step: take thin_link"
    if not strategy.one_result:
        return "this strategy counts every worker's model equally: take thin_link"
    if strategy.group_size > 1:
        return "the workers of a group need each other in every step: set group_size=1"
    return ""


def _checked(setting: Any) -> dict[int, list[int]]:
    if isinstance(setting, str) and setting in ("auto", "equal"):
        return {}
    record = setting if isinstance(setting, Mapping) else {1: setting}
    is_valid = all(
        str(first).isdecimal() and isinstance(counts, list | tuple) and counts and all(type(n) is int and n > 0 for n in counts)
        for first, counts in record.items()
    )
    if not is_valid:
        raise ValueError(f'pace must be "auto", "equal", positive integers such as [3, 1] for the workers\' numbers of steps, or '
                         f"such lists by their first step; got {setting!r:.80}")  # fmt: skip
    return {int(first): list(record[first]) for first in sorted(record, key=int)}  # JSON makes strings of the steps
