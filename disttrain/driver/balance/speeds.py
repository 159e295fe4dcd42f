"""Decides when the workers' speeds have changed for good, and computes shares and pace from the speeds.

A worker times windows of a few steps, without its waiting for others. All workers receive all measurements, as integers, and so
reach the same verdict, shares and counts in the same step. Equal workers must stay equal on a busy machine, so a difference has
to be large, or to last long. Only a worker that joins is judged by its first window: such a run depends on the clock anyway.
"""

from collections.abc import Mapping
from statistics import median_high
from typing import Any, NamedTuple

from disttrain.driver.balance.allocation import Row, divide
from disttrain.driver.balance.settings import BatchRules
from disttrain.worlds.timer import Effort

ONE_SIZE = 2**30
"""A worker reports this as its ``most`` samples if its batch size is fixed, although other workers could vary theirs."""


class Speed(NamedTuple):
    cost: int
    """Nanoseconds for a sample."""
    work: int
    """Samples in a step, lately."""
    most: int = 0


class Rule(NamedTuple):
    """A threshold of evidence: a worker takes ``percent`` of the time expected, for at least so many windows and seconds."""

    percent: int
    windows: int
    seconds: float
    also_unqueued: bool = False
    """Whether the rule must also hold without the time in the run queue. Workers on one busy machine take turns in being slow."""


WHILE_EQUAL = (Rule(250, 2, 1, True), Rule(150, 3, 3, True), Rule(120, 12, 30, True), Rule(500, 3, 10), Rule(150, 30, 120))
WHILE_UNEVEN = (Rule(250, 2, 0.5), Rule(130, 3, 1), Rule(110, 6, 3), Rule(104, 16, 20))
EQUAL_PERCENT = 115
"""Workers are equal again if the slowest takes less than this share of the fastest one's time."""
SHORTEST_STEP = 10_000_000
"""Nanoseconds. A step that is shorter, without its time in the run queue, never counts as slow: that is within the noise."""
WINDOWS_KEPT = 5
NEWCOMER_PERCENT, LONG_STEP = 150, 500_000_000
"""The thresholds for judging a newcomer among equal workers by its first window: percent of their step, and nanoseconds.

With shorter steps, it costs little to wait for more evidence. A newcomer that seems faster may have slowed the others by its
start.
"""


class Streak(NamedTuple):
    """The windows in which a rule has held for a worker: their number, their total microseconds, and the longest one's."""

    windows: int = 0
    busy: int = 0
    longest: int = 0

    def after(self, holds: bool, busy: int) -> "Streak":
        """Returns the streak after one more window. A window in which the rule does not hold halves it."""
        if holds:
            return Streak(self.windows + 1, self.busy + busy, max(self.longest, busy))
        return Streak(self.windows // 2, self.busy // 2, self.longest // 2) if self.windows > 1 else Streak()

    def proves(self, rule: Rule) -> bool:
        """Returns whether the streak is long enough.

        The longest window's time does not count: a pause says nothing about speed.
        """
        return self.windows >= rule.windows and self.busy - self.longest >= 1e6 * rule.seconds


class SpeedEvidence:
    """Collects the workers' timings, and decides on their speeds. The verdict depends only on the efforts that it was given."""

    def __init__(self) -> None:
        self._adopted: dict[int, int] = {}  # the cost of a sample; empty while workers are equal
        self._recent: dict[int, list[int]] = {}
        self._work: dict[int, int] = {}
        self._most: dict[int, int] = {}
        self._equal_work: dict[int, int] = {}  # a step's samples when workers were last equal
        self._streaks: dict[int, list[Streak]] = {}
        self._present: list[int] = []

    @property
    def speeds(self) -> dict[int, Speed] | None:
        """The speeds of the workers that are there; None if they are about equal. A newcomer counts as the fastest."""
        if not self._adopted:
            return None
        known = {worker: Speed(cost, self._work[worker], self._most[worker]) for worker, cost in self._adopted.items()}
        fastest = min([known[worker] for worker in self._present if worker in known] or known.values())._replace(most=0)
        return {worker: known.get(worker, fastest) for worker in self._present}

    @property
    def has_one_size(self) -> bool:
        """Whether some worker has reported that its batch size is fixed."""
        return ONE_SIZE in self._most.values()

    def receive_efforts(self, efforts: Mapping[int, Effort]) -> bool:
        """Takes one window's efforts of all workers that are present. Returns whether :attr:`speeds` has changed."""
        has_changed = bool(self._adopted) and sorted(efforts) != self._present
        self._present = sorted(efforts)
        self._most |= {worker: ONE_SIZE for worker, effort in efforts.items() if effort.most == ONE_SIZE}  # even if unmeasured
        measured = {worker: effort for worker, effort in sorted(efforts.items()) if effort.steps and effort.work}
        newcomers = {worker: effort for worker, effort in measured.items() if self._recent and worker not in self._recent}
        for worker, effort in measured.items():
            self._note(worker, effort)
        if newcomers and self._adopt_newcomers(newcomers):
            return True
        if len(measured) < 2:
            return has_changed
        windows = self._proven_windows(measured)
        if windows:
            self._adopt(measured, windows)
        return has_changed or bool(windows)

    def _note(self, worker: int, effort: Effort) -> None:
        self._recent[worker] = [*self._recent.get(worker, []), _cost(effort)][-WINDOWS_KEPT:]
        self._work[worker] = max(1, effort.work // effort.steps)
        self._most[worker] = effort.most
        if not self._adopted or worker not in self._equal_work:
            self._equal_work[worker] = self._work[worker]

    def _adopt_newcomers(self, newcomers: Mapping[int, Effort]) -> bool:
        """Adopts the newcomers' first measurements if they are clear, or workers differ already. Returns whether it has."""
        known = [worker for worker in self._present if worker in self._recent]
        costs = {worker: self._adopted.get(worker) or median_high(self._recent[worker]) for worker in known}
        if not self._adopted:
            others = [costs[worker] * self._work[worker] for worker in known if worker not in newcomers]
            slowest = max(1000 * (each.busy - each.queued) // each.steps for each in newcomers.values())
            if not others or slowest < LONG_STEP or 100 * slowest < NEWCOMER_PERCENT * max(others):
                return False
        self._streaks = {}
        self._adopted |= costs
        return True

    def _proven_windows(self, measured: Mapping[int, Effort]) -> int:
        """Extends the streaks. Returns the length of the shortest that proves a change, or 0."""
        rules = WHILE_UNEVEN if self._adopted else WHILE_EQUAL
        speeds = self.speeds
        if speeds is None:
            times = {worker: 1000 * effort.busy // effort.steps for worker, effort in measured.items()}
        else:
            times = {worker: 10**6 * _cost(effort) // speeds[worker].cost for worker, effort in measured.items()}
        unqueued = {worker: 1000 * (effort.busy - effort.queued) // effort.steps for worker, effort in measured.items()}
        slower = _percent_of_the_least(times)
        slower_unqueued = _percent_of_the_least(unqueued, SHORTEST_STEP)
        proven = []
        for worker, effort in measured.items():
            streaks = self._streaks.setdefault(worker, [Streak()] * len(rules))
            for number, rule in enumerate(rules):
                percent = min(slower[worker], slower_unqueued[worker]) if rule.also_unqueued else slower[worker]
                streaks[number] = streaks[number].after(percent >= rule.percent, effort.busy)
                proven += [streaks[number].windows] * streaks[number].proves(rule)
        return min(proven, default=0)

    def _adopt(self, measured: Mapping[int, Effort], windows: int) -> None:
        self._streaks = {}
        self._adopted |= {worker: median_high(self._recent[worker][-windows:]) for worker in measured}
        times = [self._adopted[worker] * self._equal_work[worker] for worker in self._present if worker in self._adopted]
        if 100 * max(times) < EQUAL_PERCENT * min(times):
            self._adopted = {}

    def state(self) -> dict[str, Any]:
        streaks = {worker: [list(each) for each in own] for worker, own in self._streaks.items()}
        return {
            "adopted": rows(self._adopted),
            "recent": rows(self._recent),
            "work": rows(self._work),
            "most": rows(self._most),
            "equal_work": rows(self._equal_work),
            "streaks": rows(streaks),
            "present": list(self._present),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self._adopted = dict(state["adopted"])
        self._recent = dict(state["recent"])
        self._work = dict(state["work"])
        self._most = dict(state["most"])
        self._equal_work = dict(state["equal_work"])
        self._streaks = {worker: [Streak(*each) for each in own] for worker, own in state["streaks"]}
        self._present = list(state["present"])


def rows(table: Mapping[int, Any]) -> list[list[Any]]:
    """Returns a table by worker as a list of pairs, because JSON would turn its keys into strings."""
    return [[worker, list(value) if isinstance(value, tuple) else value] for worker, value in table.items()]


def _cost(effort: Effort) -> int:
    return max(1, 1000 * effort.busy // effort.work)


def _percent_of_the_least(times: Mapping[int, int], shortest: int = 0) -> dict[int, int]:
    least = max(1, min(times.values()))
    return {worker: 100 * own // least if own >= shortest else 100 for worker, own in times.items()}


LEAST_GAIN_PERCENT = 101
"""Shares change only if a step now takes at least this percentage of the time that it would take afterwards."""
FULL = 1000
"""The count of the fastest worker, where counts come from measured speeds."""
NEARLY_FULL = 950
MARGIN_PERCENT = 96
"""A slower worker gets this percentage of the steps it could make.

One too many holds everybody up; one too few loses only itself.
"""
PROBING_LOSS = 20
"""The thousandths of their time that others may wait for a very slow worker, which trains only so that it is still measured."""


def shares_for(speeds: Mapping[int, Speed], before: Row, rules: BatchRules) -> Mapping[int, int]:
    """Returns the shares with which a step ends soonest, or the shares of ``before`` if they are nearly as good."""
    workers = sorted(speeds)
    costs, most = [speeds[each].cost for each in workers], [speeds[each].most for each in workers]
    shares = divide(before.slot * len(workers), costs, rules.unit, rules.unit * rules.least, most)
    best = dict(zip(workers, shares, strict=True))
    if before.samples and sorted(before.samples) != workers:
        return best
    then, now = (max(speeds[each].cost * of(each) for each in workers) for of in (before.of, best.__getitem__))
    fits = all(not speeds[each].most or before.of(each) <= max(speeds[each].most, best[each]) for each in workers)
    return before.samples if fits and 100 * then < LEAST_GAIN_PERCENT * now else best


def times_to_skip_by(speeds: Mapping[int, Speed], row: Row, rules: BatchRules) -> dict[int, int]:
    """Returns the workers' times for a step if the least share is too much for some. All others then count as equal."""
    times = {worker: speed.cost * row.of(worker) for worker, speed in speeds.items()}
    others = [time for worker, time in times.items() if row.of(worker) > rules.unit * rules.least]
    usual = max(others, default=min(times.values()))
    times = {worker: time if 100 * time >= EQUAL_PERCENT * usual else usual for worker, time in times.items()}
    return times if max(times.values()) > usual else {}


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
