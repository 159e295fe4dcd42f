"""Decides when the workers' speeds have changed for good, and computes shares and pace from the speeds.

A worker times windows of a few steps, without its waiting for others. All workers receive all measurements, as integers, and so
reach the same verdict, shares and counts in the same step. Equal workers must stay equal on a busy machine, so a difference has
to be large, or to last long. Only a worker that joins is judged by its first window: such a run depends on the clock anyway.

`balancer.py` is the caller. An ``Effort`` has its times in microseconds. Its queued time is the part in which other programs had
the processor.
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
    """The maximum number of samples that fit into the worker's memory; 0 if no limit is known."""


class Rule(NamedTuple):
    """A threshold of evidence: a worker takes ``percent`` of the time expected, for at least so many windows and seconds."""

    percent: int
    windows: int
    seconds: float
    also_unqueued: bool = False
    """Whether the rule must also hold without the time in the run queue. Workers on one busy machine take turns in being slow."""


WHILE_EQUAL = (Rule(250, 2, 1, True), Rule(150, 3, 3, True), Rule(120, 12, 30, True), Rule(500, 3, 10), Rule(150, 30, 120))
"""Any one of these rules proves that a worker is slower than the others, while all count as equal."""
WHILE_UNEVEN = (Rule(250, 2, 0.5), Rule(130, 3, 1), Rule(110, 6, 3), Rule(104, 16, 20))
"""Any one of these rules proves that the adopted speeds are out of date."""
EQUAL_PERCENT = 115
"""Workers are equal again if the slowest takes less than this share of the fastest one's time."""
SHORTEST_STEP = 10_000_000
"""Nanoseconds. A step that is shorter, without its time in the run queue, never counts as slow: that is within the noise."""
WINDOWS_KEPT = 5
"""An adopted speed is the median of at most this many recent windows."""
NEWCOMER_PERCENT = 150
LONG_STEP = 500_000_000
"""Among equal workers, a newcomer's first window proves it slow if its step reaches both: this percentage of the others' step,
and these nanoseconds.

With shorter steps, it costs little to wait for more evidence. One window never proves a newcomer faster, because its start may
have slowed the others.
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
    """Collects the workers' timings, and decides on their speeds. The verdict depends only on the efforts that it was given.

    At first all workers count as equal. Each window extends or shortens a worker's :class:`Streak` for each :class:`Rule`. Once a
    streak proves its rule, the recent speeds are adopted: decisions rest on them until the next proof.
    """

    def __init__(self) -> None:
        # All of these dicts are by worker.
        self._adopted: dict[int, int] = {}  # the cost of a sample, on which decisions rest; empty while workers are equal
        self._recent: dict[int, list[int]] = {}  # the cost of a sample in each of the last windows
        self._work: dict[int, int] = {}  # a step's samples in the last window
        self._max_samples: dict[int, int] = {}
        self._equal_work: dict[int, int] = {}  # a step's samples when workers were last equal
        self._streaks: dict[int, list[Streak]] = {}  # one for each rule
        self._present: list[int] = []

    @property
    def speeds(self) -> dict[int, Speed] | None:
        """The speeds of the workers that are there; None if they are about equal. A newcomer counts as the fastest."""
        if not self._adopted:
            return None
        known = {worker: Speed(cost, self._work[worker], self._max_samples[worker]) for worker, cost in self._adopted.items()}
        present = [known[worker] for worker in self._present if worker in known]
        fastest = min(present, default=min(known.values()))._replace(most=0)
        return {worker: known.get(worker, fastest) for worker in self._present}

    @property
    def has_one_size(self) -> bool:
        """Whether some worker has reported that its batch size is fixed."""
        return ONE_SIZE in self._max_samples.values()

    def receive_efforts(self, efforts: Mapping[int, Effort]) -> bool:
        """Takes one window's efforts of all workers that are present. Returns whether :attr:`speeds` has changed."""
        has_changed = bool(self._adopted) and sorted(efforts) != self._present
        self._present = sorted(efforts)
        for worker, effort in efforts.items():
            if effort.most == ONE_SIZE:  # this counts even if the worker has made no step
                self._max_samples[worker] = ONE_SIZE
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
        self._max_samples[worker] = effort.most
        if not self._adopted or worker not in self._equal_work:
            self._equal_work[worker] = self._work[worker]

    def _adopt_newcomers(self, newcomers: Mapping[int, Effort]) -> bool:
        """Adopts the newcomers' first measurements if they are clear, or workers differ already. Returns whether it has."""
        known = [worker for worker in self._present if worker in self._recent]
        costs = {worker: self._adopted.get(worker) or median_high(self._recent[worker]) for worker in known}
        if not self._adopted:
            others = [costs[worker] * self._work[worker] for worker in known if worker not in newcomers]
            slowest = max(_unqueued_step_time(effort) for effort in newcomers.values())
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
            # Workers differ already, so each is measured against its adopted cost, in millionths.
            times = {worker: 10**6 * _cost(effort) // speeds[worker].cost for worker, effort in measured.items()}
        unqueued = {worker: _unqueued_step_time(effort) for worker, effort in measured.items()}
        slower = _percent_of_the_least(times)
        slower_unqueued = _percent_of_the_least(unqueued, SHORTEST_STEP)
        proven = []
        for worker, effort in measured.items():
            streaks = self._streaks.setdefault(worker, [Streak()] * len(rules))
            for number, rule in enumerate(rules):
                percent = min(slower[worker], slower_unqueued[worker]) if rule.also_unqueued else slower[worker]
                streaks[number] = streaks[number].after(percent >= rule.percent, effort.busy)
                if streaks[number].proves(rule):
                    proven.append(streaks[number].windows)
        return min(proven, default=0)

    def _adopt(self, measured: Mapping[int, Effort], windows: int) -> None:
        """Adopts the speeds of the last ``windows``, or none if the workers are about equal by them."""
        self._streaks = {}
        self._adopted |= {worker: median_high(self._recent[worker][-windows:]) for worker in measured}
        times = [self._adopted[worker] * self._equal_work[worker] for worker in self._present if worker in self._adopted]
        if 100 * max(times) < EQUAL_PERCENT * min(times):
            self._adopted = {}

    def state(self) -> dict[str, Any]:
        streaks = {worker: [list(streak) for streak in own] for worker, own in self._streaks.items()}
        return {
            "adopted": rows(self._adopted),
            "recent": rows(self._recent),
            "work": rows(self._work),
            "most": rows(self._max_samples),
            "equal_work": rows(self._equal_work),
            "streaks": rows(streaks),
            "present": list(self._present),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        self._adopted = dict(state["adopted"])
        self._recent = dict(state["recent"])
        self._work = dict(state["work"])
        self._max_samples = dict(state["most"])
        self._equal_work = dict(state["equal_work"])
        self._streaks = {worker: [Streak(*fields) for fields in own] for worker, own in state["streaks"]}
        self._present = list(state["present"])


def rows(table: Mapping[int, Any]) -> list[list[Any]]:
    """Returns a table by worker as a list of pairs, because JSON would turn its keys into strings."""
    return [[worker, list(value) if isinstance(value, tuple) else value] for worker, value in table.items()]


def _cost(effort: Effort) -> int:
    """Returns the nanoseconds for a sample."""
    return max(1, 1000 * effort.busy // effort.work)


def _unqueued_step_time(effort: Effort) -> int:
    """Returns the nanoseconds for a step, without the time in the run queue."""
    return 1000 * (effort.busy - effort.queued) // effort.steps


def _percent_of_the_least(times: Mapping[int, int], shortest: int = 0) -> dict[int, int]:
    """Returns each time as a percentage of the fastest worker's. A time below ``shortest`` counts as 100."""
    least = max(1, min(times.values()))
    return {worker: 100 * own // least if own >= shortest else 100 for worker, own in times.items()}


LEAST_GAIN_PERCENT = 101
"""Shares change only if a step now takes at least this percentage of the time that it would take afterwards."""
FULL = 1000
"""The count of the fastest worker, where counts come from measured speeds."""
NEARLY_FULL = 950
"""A worker with at least this count skips no step."""
MARGIN_PERCENT = 96
"""A slower worker gets this percentage of the steps it could make.

One too many holds everybody up; one too few loses only itself.
"""
PROBING_LOSS = 20
"""A very slow worker trains only so that it is still measured. The others may wait for it this many thousandths of their time."""


def shares_for(speeds: Mapping[int, Speed], before: Row, rules: BatchRules) -> Mapping[int, int]:
    """Returns the shares with which a step ends soonest, or the shares of ``before`` if they are nearly as good."""
    workers = sorted(speeds)
    costs = [speeds[worker].cost for worker in workers]
    limits = [speeds[worker].most for worker in workers]
    shares = divide(before.slot * len(workers), costs, rules.unit, rules.unit * rules.least, limits)
    best = dict(zip(workers, shares, strict=True))
    if before.samples and sorted(before.samples) != workers:  # workers have come or left
        return best
    for worker, limit in zip(workers, limits, strict=True):
        if limit and before.of(worker) > max(limit, best[worker]):  # its present share does not fit into its memory
            return best
    time_before = max(speeds[worker].cost * before.of(worker) for worker in workers)
    best_time = max(speeds[worker].cost * best[worker] for worker in workers)
    is_nearly_as_good = 100 * time_before < LEAST_GAIN_PERCENT * best_time
    return before.samples if is_nearly_as_good else best


def times_to_skip_by(speeds: Mapping[int, Speed], row: Row, rules: BatchRules) -> dict[int, int]:
    """Returns each worker's time for a step, for :func:`counts_for`; empty if nobody needs to skip steps.

    Only a worker that is too slow even with the smallest share keeps its own time. All others get one common time, and so skip
    nothing.
    """
    times = {worker: speed.cost * row.of(worker) for worker, speed in speeds.items()}
    others = [time for worker, time in times.items() if row.of(worker) > rules.unit * rules.least]
    usual = max(others, default=min(times.values()))
    times = {worker: time if 100 * time >= EQUAL_PERCENT * usual else usual for worker, time in times.items()}
    return times if max(times.values()) > usual else {}


def counts_for(step_times: Mapping[int, int], reach: int, barrier: int = 0) -> dict[int, int]:
    """Returns the counts with which nobody waits, from each worker's time for a step.

    ``reach`` is the most steps by which a worker may lag before others wait. A step that takes longer holds them up. If that
    costs more than the step gives, the worker makes only enough steps to be measured. If all workers wait for each
    other after every ``barrier`` steps, a slow one must fit a whole number of its steps in between. 0 means no such barrier.
    """
    fastest = min(step_times.values())
    counts = {worker: max(1, FULL * fastest // own_time) for worker, own_time in step_times.items()}
    total = sum(counts.values())
    for worker, own_time in step_times.items():
        count = counts[worker]
        others_count = total - count
        held_up = own_time - reach * fastest  # how long the others wait for each step of this worker
        # Meanwhile the others would make (held_up / fastest) · (others_count / FULL) steps, and this worker gives one.
        costs_more_than_it_gives = held_up * others_count > FULL * fastest
        if costs_more_than_it_gives:
            count = min(count, PROBING_LOSS * fastest // held_up)
        elif barrier and own_time > fastest:
            count = FULL * _steps_between_barriers(own_time, fastest, others_count, barrier) // barrier
        elif count < NEARLY_FULL:
            count = count * MARGIN_PERCENT // 100
        counts[worker] = FULL if count >= NEARLY_FULL else max(1, count)
    return counts


def _steps_between_barriers(own: int, fastest: int, others_count: int, barrier: int) -> int:
    """Returns how many steps of the time ``own`` a slow worker makes, while the ``fastest`` makes ``barrier`` steps.

    These are the steps that fit, or one more if all workers together then do more work in a second, although the others wait.
    """
    steps = barrier * fastest // own
    work = others_count * barrier + FULL * steps
    time = barrier * fastest
    work_with_one_more = work + FULL
    time_with_one_more = (steps + 1) * own
    if work_with_one_more * time > work * time_with_one_more:  # compares work / time, in integers
        steps += 1
    return max(1, steps)
