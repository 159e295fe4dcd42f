"""Adds up the time in which a worker computes, sends and waits, over a given link. Begin with :func:`times_of`.

Every predicted step is timed here. `step_time.py` lists the events of ``auto``'s ways, and ``disttrain plan`` records those of
any other strategy in a dry run.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import inf
from typing import NamedTuple, TypeAlias

from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.core.quantities import PAYLOAD_SHARE, format_bit_rate, format_duration
from disttrain.strategies.auto.measuring import SECOND, LinkSpeed

BUCKET = 25 * 2**20
"""The bytes of gradients that DDP collects before it sends them."""
FIRST_BUCKET = 2**20
"""The bytes of gradients that DDP collects before it sends its first bucket."""
BACKWARD_SHARE = 0.5
"""The share of a CPU's step in which gradients appear, one after another. The rest is forward and the optimizer."""


def link_text(bits_per_second: float, latency_seconds: float) -> str:
    rate = float(f"{bits_per_second:.3g}")
    latency = float(f"{latency_seconds:.3g}")
    written = f"{rate / 1e6:g}mbit" if 1e6 <= rate < 1e9 else format_bit_rate(rate)  # which might write 9440kbit
    return f"{written}, latency {format_duration(latency)}"


class Link(NamedTuple):
    bits_per_second: float
    latency_seconds: float = 0.0
    measured: bool = True
    """Whether the bandwidth was measured with payloads. If not, headers of packets take a part of it."""
    most_bytes_per_second: float = inf
    """The limit of the transport, which may be lower than the link's."""

    @property
    def bytes_per_second(self) -> float:
        """The rate of payloads."""
        return min(self.bits_per_second * (1.0 if self.measured else PAYLOAD_SHARE) / 8, self.most_bytes_per_second)

    @property
    def speed(self) -> LinkSpeed:
        """The link as ``auto`` would measure it."""
        return LinkSpeed(round(self.bytes_per_second), round(self.latency_seconds * SECOND))

    def seconds(self, message: SendEvent) -> float:
        on_the_link = max(message.wire_bytes / self.bytes_per_second, message.least_seconds)
        return on_the_link + message.inside_seconds + message.hops * self.latency_seconds

    def __str__(self) -> str:
        return link_text(self.bits_per_second, self.latency_seconds)


class ComputeEvent(NamedTuple):
    """A worker computes for a share of a step's time."""

    share: float


class SendEvent(NamedTuple):
    """A worker starts an exchange, in which it sends ``wire_bytes``. The exchange pays the link's latency ``hops`` times."""

    number: int
    wire_bytes: int
    hops: int = 0
    least_seconds: float = 0.0
    """The time that its bytes take on any link, because gloo sends them over one connection."""
    inside_seconds: float = 0.0
    """The further time that it takes inside the host."""

    def scaled(self, factor: float) -> SendEvent:
        return self._replace(
            wire_bytes=round(self.wire_bytes * factor),
            least_seconds=self.least_seconds * factor,
            inside_seconds=self.inside_seconds * factor,
        )


class WaitEvent(NamedTuple):
    """A worker needs the result of the exchange with this number."""

    number: int


Event: TypeAlias = ComputeEvent | SendEvent | WaitEvent


def replay(events: Sequence[Event], step_seconds: float, link: Link) -> float:
    """Returns the seconds that the events take."""
    return times_of(events, step_seconds, link)[-1]


def times_of(events: Sequence[Event], step_seconds: float, link: Link) -> list[float]:
    """Returns the time at the start and after each event. Exchanges use the link one after another, while the worker computes."""
    now = free = 0.0
    arrivals, times = {}, [now]
    for event in events:
        if isinstance(event, ComputeEvent):
            now += event.share * step_seconds
        elif isinstance(event, SendEvent):
            arrivals[event.number] = free = max(now, free) + link.seconds(event)
        else:
            now = max(now, arrivals[event.number])
        times.append(now)
    return times


class Portion(NamedTuple):
    """A message with some of a step's gradients."""

    ready: float
    """The share of backward that has passed when the message is complete."""
    share: float
    """Its share of all entries."""


def portions_of(messages: Sequence[Sequence[ParameterSlice]], layout: Layout) -> tuple[Portion, ...]:
    """Describes ``messages`` with these parameters, the last ones first. Backward's time is taken to grow with the entries."""
    numel = layout.numel
    portions = []
    for params in messages:
        ready = 1 - min(param.offset for param in params) / layout.d
        portions.append(Portion(ready, sum(param.numel for param in params) / numel))
    return tuple(portions)


def in_portions(whole: SendEvent, portions: Sequence[Portion], overlap: float) -> Iterator[Event]:
    """Yields the events of a backward pass that takes the share ``overlap`` of a step, and sends ``whole`` meanwhile."""
    ready = sent = 0.0
    for portion in portions:
        yield ComputeEvent(overlap * (portion.ready - ready))
        wire_bytes = round(whole.wire_bytes * (sent + portion.share)) - round(whole.wire_bytes * sent)  # so the sum is exact
        yield whole.scaled(portion.share)._replace(wire_bytes=wire_bytes)
        ready, sent = portion.ready, sent + portion.share
    yield ComputeEvent(overlap * (1 - ready))


def buckets(params: Sequence[ParameterSlice], least_entries: int = 0) -> list[list[ParameterSlice]]:
    """Divides parameters into buckets as DDP does, the last parameters first. Buckets are joined up to ``least_entries``."""
    found: list[list[ParameterSlice]] = [[]]
    entries = 0
    for param in reversed(params):
        if 4 * entries >= (FIRST_BUCKET if len(found) == 1 else BUCKET) and entries >= least_entries:
            found.append([])
            entries = 0
        found[-1].append(param)
        entries += param.numel
    return found
