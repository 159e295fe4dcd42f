"""Chooses between averaging gradients and rounds, and fits the rounds' period and delay to a link.

Gradients come first, because they keep DDP's loss and recipe. Rounds are for links that are too slow for all of their ways:
see :func:`way_to_begin` and :func:`way_to_go_on`. `step_time.py` says which way is best.

The inputs are what ``auto`` has measured, or what ``disttrain plan`` is given. The times of rounds are whole
microseconds, so workers with the same measurements make the same choice on any host.

Rounds are as short as the link allows, except through a storage bucket: see `local_updates/cost_saving.py`.

A ``leeway`` is the time that is planned for an exchange, in percent of what it takes. A report is the small message in which
workers tell each other their times, once in a round.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

from disttrain.compression.means.compressed_mean import CompressedMean
from disttrain.core.parameters import Layout
from disttrain.strategies.auto.gradients import Gradients
from disttrain.strategies.auto.measuring import SECOND, LinkSpeed
from disttrain.strategies.auto.step_time import StepModel, StepTime, best_way, speedups_of
from disttrain.strategies.auto.timeline import Link
from disttrain.strategies.local_updates.cost_saving import CostSaving
from disttrain.strategies.local_updates.fragments import equal_fragments
from disttrain.strategies.thin_link.config import ThinLinkConfig
from disttrain.strategies.thin_link.defaults import FRAGMENTS as FRAGMENTS

SHORTEST_ROUND = 8
"""The minimum period, in steps."""
LEEWAY = 115
"""The leeway of a single exchange."""
LEEWAY_OF_A_ROUND = 103
"""The leeway of all fragments together. Their errors average out, and longer rounds cost more than a late exchange."""
SCANT = 96
"""Rounds are lengthened only if exchanges get less than this percentage of their time."""
AMPLE = 145
"""Rounds are shortened only if exchanges could then take this percentage of their time. So noise changes nothing."""
MOST_WAITING_PERCENT = 15
"""Workers begin to average gradients if some way would wait at most this percentage of a step. They stop at twice as much."""
LEAST_CODING = 4_000
"""About the least microseconds that rounds add to a step. So this wait for exact or 16-bit gradients never leads to rounds."""
SIMILAR_SPEED = 80
"""Gradients make all wait for the slowest worker. So the fastest one's step must take this percentage of the slowest's."""


class RoundSettings(NamedTuple):
    period: int
    delay: int


class Timing(NamedTuple):
    """The durations of a step's compute and of one fragment's exchange, and all else that the period depends on."""

    step: int
    exchange: int
    """The time of one fragment's exchange, including compression and latency."""
    latency: int = 0
    """The time of an exchange of a few bytes."""
    overlaps: bool = False
    """Whether the next fragment is sent while one waits for its answer, as it is through a store."""
    fragments: int = FRAGMENTS
    late: int = 0
    """The steps by which a worker may lag, because one step of its own takes several of the others'."""
    cost_saving: CostSaving = CostSaving()

    @property
    def report(self) -> int:
        """The time for which a round's report holds up the link. It first waits for the answers that are still open."""
        return self.latency * (2 if self.overlaps else 1)

    @property
    def round(self) -> int:
        """The time for which all fragments occupy the link."""
        if self.overlaps:
            return self.fragments * max(self.exchange - self.latency, 3 * self.latency // 4)
        return self.fragments * self.exchange


def shortest_rounds(timing: Timing, leeway: int | None = None) -> RoundSettings:
    """Returns the shortest rounds, and the shortest delay, with which no worker waits for the link and ``cost_saving`` holds."""
    round_time = timing.round * (leeway or LEEWAY_OF_A_ROUND) // 100 + timing.report
    period = max(SHORTEST_ROUND, _steps(round_time, timing))
    leeway = leeway or LEEWAY
    period = max(period, timing.cost_saving.period(timing.step, timing.fragments, leeway))
    return RoundSettings(period, _delay(timing, period, leeway))


def saves_cost(timing: Timing) -> bool:
    """Whether rounds are longer than the link needs, to save money."""
    return shortest_rounds(timing).period > shortest_rounds(timing._replace(cost_saving=CostSaving())).period


def adapted(rounds: RoundSettings, timing: Timing, worst: Timing) -> RoundSettings:
    """Returns new rounds if workers wait with ``rounds``, or if these are much too long even for the ``worst`` recent timing.

    Otherwise returns ``rounds`` unchanged.
    """
    is_too_short = shortest_rounds(timing, SCANT).period > rounds.period or _delay(timing, rounds.period, 100) > rounds.delay
    if is_too_short:
        return shortest_rounds(timing)
    is_too_long = shortest_rounds(worst, AMPLE).period < rounds.period or _delay(worst, rounds.period, AMPLE) < rounds.delay
    return shortest_rounds(timing) if is_too_long else rounds


def _delay(timing: Timing, period: int, leeway: int) -> int:
    """Returns the delay for a period. Unless the fragments divide the period, some follow each other closely, and queue."""
    queueing = timing.step * (timing.fragments - math.gcd(period, timing.fragments)) // timing.fragments
    time_in_flight = timing.exchange * leeway // 100 + timing.report + queueing
    return min(period, max(1, _steps(time_in_flight, timing)) + timing.late)


def _steps(time: int, timing: Timing) -> int:
    """Returns the number of steps in a time, rounded up."""
    return -(-time // max(1, timing.step))


def transfer_time(wire_bytes: int, bytes_per_second: int) -> int:
    return wire_bytes * SECOND // max(1, bytes_per_second)


def are_even(step: int, fastest_step: int, is_averaging: bool = False) -> bool:
    """Whether the workers' speeds are similar enough for gradients. Those that average already accept twice the gap."""
    least_percent = 2 * SIMILAR_SPEED - 100 if is_averaging else SIMILAR_SPEED
    return 100 * fastest_step >= least_percent * step


def way_to_begin(model: StepModel, link: Link, times: Mapping[Gradients, StepTime]) -> Gradients | None:
    """Returns the best of the ways with these ``times``; None if the link needs rounds.

    The link must also keep up with the computing alone. Slow compressing would hide a thin link, but is no cure for it.
    """
    for way, time in times.items():
        if _waits_little(way, time) and _waits_little(way, model.time(way, link, time.computing, compressing=0.0)):
            return best_way(speedups_of(times, model.senders.number))
    return None


def way_to_go_on(model: StepModel, times: Mapping[Gradients, StepTime], present: Gradients) -> Gradients | None:
    """Returns the best way for workers that average gradients in the ``present`` one; None if the link needs rounds."""
    if any(_waits_little(way, time, patience=2) for way, time in times.items()):
        return best_way(speedups_of(times, model.senders.number), present)
    return None


def _waits_little(way: Gradients, time: StepTime, patience: int = 1) -> bool:
    accepted = MOST_WAITING_PERCENT * time.busy / 100
    if way < Gradients.FOUR_BITS:
        accepted = max(accepted, LEAST_CODING / SECOND)
    if way == Gradients.LATE:  # at first it must fit into a step: rounds learn nearly as much, and never wait
        patience -= 1
    return time.waiting <= patience * accepted


class LinkLoad(NamedTuple):
    """The bytes that the link has to carry: for one fragment's exchange, and for all gradients."""

    fragments: int
    fragment_bytes: int
    gradient_bytes: int
    num_workers: int
    elastic: bool
    cost_saving: CostSaving = CostSaving()
    crowding_percent: int = 100
    """A host's bandwidth, in percent of the probed one. It is higher if the host's workers have shared the link in the probe."""

    @classmethod
    def of(
        cls, layout: Layout, entry_bytes: int, num_workers: int, elastic: bool = False, cost_saving: CostSaving | None = None
    ) -> "LinkLoad":
        """Counts the bytes for a model of any size, without needing its memory."""
        mean = CompressedMean(ThinLinkConfig(fragments=FRAGMENTS))
        size = 2 if elastic else num_workers  # through a store, a payload is sent once, as if to a single peer
        parts = [fragment.layout.params for fragment in equal_fragments(layout, FRAGMENTS, SHORTEST_ROUND)]
        round_bytes = sum(mean.exchange_for(params, size).wire_bytes(params, size) for params in parts)
        return cls(
            len(parts), round_bytes // len(parts), layout.numel * entry_bytes, num_workers, elastic, cost_saving or CostSaving()
        )

    def exchange_time(self, link: LinkSpeed) -> int:
        """Returns how long the exchange of one fragment takes."""
        return transfer_time(self.fragment_bytes, link.bytes_per_second) + link.latency

    def timing(self, step: int, exchange: int, latency: int, late: int) -> Timing:
        """Returns the :class:`Timing` of this load with the given times."""
        return Timing(step, exchange, latency, self.elastic, self.fragments, late, self.cost_saving)

    def rounds(self, link: LinkSpeed, step: int, late: int = 0) -> RoundSettings:
        """Returns the rounds of ``thin_link`` that suit a link. A worker may lag by ``late`` steps, which the delay covers."""
        return shortest_rounds(self.timing(step, self.exchange_time(link), link.latency, late))

    def link_of_a_host(self, link: LinkSpeed) -> Link:
        """Returns the link that a host has, if each of its workers measures this one."""
        return Link(8 * max(1, link.bytes_per_second * self.crowding_percent // 100), link.latency / SECOND)
