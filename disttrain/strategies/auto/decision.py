"""The choice between gradients and rounds, for what ``auto`` has measured or ``disttrain plan`` is told.

Times are in microseconds.

Longer rounds than the link needs, where a bucket bills every exchange.

Two sites with adapters would otherwise exchange several times a second, and pay more for the bucket than for their GPUs. But long
rounds learn less in a step: see `speedup.py`. So thrift never makes them longer than those that keep most of DDP's gain.

The rounds that fit a link, and whether gradients can be averaged over it instead.

Everything here is arithmetic on integers, so workers that have agreed on the same measures make the same choice on any host.
Times are in microseconds.
"""

import math
from typing import NamedTuple

from disttrain.compression.compressed_mean import CompressedMean
from disttrain.core.parameters import Layout
from disttrain.strategies.auto.measuring import SECOND, LinkSpeed
from disttrain.strategies.local_updates.fragments import equal_fragments
from disttrain.strategies.thin_link.strategy import ThinLinkConfig
from disttrain.worlds.traffic import all_reduce_wire_bytes

PAUSE = 2_000_000
"""The microseconds from one exchange to the next that are aimed at."""
LONGEST_ROUND, STEPS_FOR_IT = 32, 2_000
"""Shorter runs than this suffer more from long rounds, and their bill is small."""


class Thrift(NamedTuple):
    """The rounds that a run bears to save money. By default, it saves none."""

    longest_period: int = 0

    @classmethod
    def for_a_bucket(cls, total_steps: int | None) -> "Thrift":
        steps = min(total_steps or STEPS_FOR_IT, STEPS_FOR_IT)
        return cls(math.isqrt(LONGEST_ROUND**2 * steps // STEPS_FOR_IT))

    def period(self, step: int, fragments: int, leeway: int) -> int:
        """Returns the least period for a ``step`` of so many microseconds. The pause gets ``leeway`` percent of its time."""
        return min(self.longest_period, -(-fragments * PAUSE * leeway // (100 * max(1, step))))


FRAGMENTS = 8
SHORTEST_ROUND = 8
LEEWAY = 115
"""The time that an exchange gets, in percent of what it takes."""
LEEWAY_OF_A_ROUND = 103
"""The same for all fragments together. Their errors average out, and longer rounds cost more than an exchange that is late."""
SCANT = 96
"""Rounds are lengthened only if exchanges get less than this percentage of their time."""
AMPLE = 145
"""Rounds are shortened only if exchanges could then take this percentage of their time. So noise changes nothing."""
BEARABLE = 15
"""Gradients are averaged if workers would wait for at most this percentage of a step's compute, until they wait twice as long."""
ALIKE = 80
"""Gradients make all wait for the slowest worker. So the fastest one's step must take this percentage of the slowest's."""
BUCKET = 25 * 2**20
"""The bytes of gradients that DDP collects before it sends them."""


class RoundSettings(NamedTuple):
    period: int
    delay: int


class Timing(NamedTuple):
    """How long a step takes to compute, and one fragment to be exchanged."""

    step: int
    exchange: int
    """With its compression and its latency."""
    latency: int = 0
    """The time of an exchange of a few bytes."""
    overlaps: bool = False
    """Whether the next fragment is sent while one waits for its answer, as it is through a store."""
    fragments: int = FRAGMENTS
    late: int = 0
    """The steps by which a worker may lag, because one step of its own takes several of the others'."""
    thrift: Thrift = Thrift()

    @property
    def report(self) -> int:
        """The time for which a round's report holds up the link. It first waits for the answers that are still open."""
        return self.latency * (2 if self.overlaps else 1)

    @property
    def round(self) -> int:
        """The time for which all fragments occupy the link."""
        each = max(self.exchange - self.latency, 3 * self.latency // 4) if self.overlaps else self.exchange
        return self.fragments * each


def fitting(timing: Timing, leeway: int | None = None) -> RoundSettings:
    """Returns the shortest rounds, and the shortest delay, with which no worker waits for the link and thrift is served."""
    period = max(SHORTEST_ROUND, _steps(timing.round * (leeway or LEEWAY_OF_A_ROUND) // 100 + timing.report, timing))
    leeway = leeway or LEEWAY
    period = max(period, timing.thrift.period(timing.step, timing.fragments, leeway))
    return RoundSettings(period, _delay(timing, period, leeway))


def is_thrifty(timing: Timing) -> bool:
    """Whether rounds are longer than the link needs, to save money."""
    return fitting(timing).period > fitting(timing._replace(thrift=Thrift())).period


def adapted(rounds: RoundSettings, timing: Timing, worst: Timing) -> RoundSettings:
    """Returns ``rounds`` itself, unless workers wait with it, or it is much longer than they have lately needed at ``worst``."""
    is_too_short = fitting(timing, SCANT).period > rounds.period or _delay(timing, rounds.period, 100) > rounds.delay
    if is_too_short:
        return fitting(timing)
    is_too_long = fitting(worst, AMPLE).period < rounds.period or _delay(worst, rounds.period, AMPLE) < rounds.delay
    return fitting(timing) if is_too_long else rounds


def _delay(timing: Timing, period: int, leeway: int) -> int:
    """Unless the fragments divide the period, some follow each other sooner than others, and have to queue."""
    queueing = timing.step * (timing.fragments - math.gcd(period, timing.fragments)) // timing.fragments
    return min(period, max(1, _steps(timing.exchange * leeway // 100 + timing.report + queueing, timing)) + timing.late)


def _steps(time: int, timing: Timing) -> int:
    return -(-time // max(1, timing.step))


def transfer_time(wire_bytes: int, bytes_per_second: int) -> int:
    return wire_bytes * SECOND // max(1, bytes_per_second)


def waiting_for_gradients(exchange: int, step: int, gradient_bytes: int) -> int:
    """Returns the part of an all-reduce that backward does not hide. It hides half a step at most, and never the last bucket."""
    return max(exchange * min(BUCKET, gradient_bytes) // gradient_bytes, exchange - step // 2)


def suits_gradients(waiting: int, step: int, fastest_step: int, has_them: bool = False) -> bool:
    """Whether to average gradients, with so much ``waiting`` for the link. Workers that do so already bear more."""
    if has_them:
        return 100 * waiting <= 2 * BEARABLE * step and 100 * fastest_step >= (2 * ALIKE - 100) * step
    return 100 * waiting <= BEARABLE * step and 100 * fastest_step >= ALIKE * step


class Load(NamedTuple):
    """The bytes that the link has to carry."""

    fragments: int
    fragment_bytes: int
    gradient_bytes: int
    num_workers: int
    elastic: bool
    thrift: Thrift = Thrift()

    @classmethod
    def of(
        cls, layout: Layout, entry_bytes: int, num_workers: int, elastic: bool = False, thrift: Thrift | None = None
    ) -> "Load":
        """Counts them for a model of any size, without needing its memory."""
        mean = CompressedMean(ThinLinkConfig(fragments=FRAGMENTS))
        size = 2 if elastic else num_workers  # through a store, a payload is sent once
        parts = [fragment.layout.units for fragment in equal_fragments(layout, FRAGMENTS, SHORTEST_ROUND)]
        round_bytes = sum(mean.exchange_for(units, size).wire_bytes(units, size) for units in parts)
        return cls(len(parts), round_bytes // len(parts), layout.numel * entry_bytes, num_workers, elastic, thrift or Thrift())

    def exchange_time(self, link: LinkSpeed) -> int:
        """Returns how long the exchange of one fragment takes."""
        return transfer_time(self.fragment_bytes, link.bytes_per_second) + link.latency

    def waiting(self, link: LinkSpeed, step: int) -> int:
        """Returns how long workers would wait for gradients in a step."""
        sending = transfer_time(all_reduce_wire_bytes(self.gradient_bytes, self.num_workers), link.bytes_per_second)
        return waiting_for_gradients(sending + 2 * (self.num_workers - 1) * link.latency, step, self.gradient_bytes)


def decide(
    load: Load, link: LinkSpeed, step: int, fastest_step: int, may_average_gradients: bool = True, late: int = 0
) -> RoundSettings | None:
    """Returns the rounds of ``thin_link`` that suit a link, or None if workers should average gradients in every step.

    ``step`` is the slowest worker's. A worker may lag by ``late`` steps, which the delay has to cover.
    """
    if may_average_gradients and suits_gradients(load.waiting(link, step), step, fastest_step):
        return None
    return fitting(Timing(step, load.exchange_time(link), link.latency, load.elastic, load.fragments, late, load.thrift))
