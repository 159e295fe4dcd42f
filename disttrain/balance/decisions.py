"""From speeds to shares and to counts of steps. These are functions of integers, so all workers get the same."""

from collections.abc import Mapping

from disttrain.balance.allocation import Row, divide
from disttrain.balance.settings import BatchRules
from disttrain.balance.speeds import EQUAL_PERCENT, Speed

LEAST_GAIN_PERCENT = 101
"""Shares change only if steps take at least so many percent of the time that they would take afterwards."""
FULL = 1000
"""The count of the fastest worker, where counts come from measured speeds."""
NEARLY_FULL = 950
MARGIN_PERCENT = 96
"""A slower worker gets this share of what it could do. One step too many holds everybody up, and one too few only loses it."""
PROBING_LOSS = 20
"""The thousandths of the time that others may wait for a worker that does not help, so that its recovery is noticed."""


def shares_for(speeds: Mapping[int, Speed], before: Row, rules: BatchRules) -> Mapping[int, int]:
    """Returns the shares with which a step ends soonest, or those ``before`` if they are nearly as good."""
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
