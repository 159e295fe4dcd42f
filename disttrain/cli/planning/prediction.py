"""Predicts how long a strategy's steps take over a slow link.

:func:`rehearse` makes a dry run: it runs the strategy for a few rounds in this process, without computing gradients, and records
what the strategy sends and when it waits. :func:`replay` adds up the times that these events take over a given link. So the
prediction needs no formula for each strategy. A small :func:`stand_in` replaces a large model, and its bytes are scaled up.

A rehearsal of a few rounds leaves out a run's last exchanges, which no compute overlaps; that of a whole run has them. The time
lost to stragglers is always left out. Gathers among four workers take up to 18 % longer than their bytes explain, most with small
messages.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any, NamedTuple, TypeAlias

import torch
from torch import Tensor

from disttrain.core.parameters import Layout, Unit
from disttrain.core.quantities import PAYLOAD_SHARE
from disttrain.strategies.auto.announcements import link_text
from disttrain.strategies.auto.decision import BUCKET
from disttrain.strategies.auto.measuring import SECOND, LinkSpeed
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import delays_gradients, late_gradients_of, rounds_of
from disttrain.strategies.thin_link.strategy import ThinLink
from disttrain.worlds.stacked_world import AbsentLane
from disttrain.worlds.world import InFlight, Lane, World, members_of

FIRST_BUCKET = 2**20
"""The bytes of gradients that DDP collects before it sends its first bucket."""
BACKWARD_SHARE = 0.5
"""The share of a step's time in which gradients appear, one after another. The rest is forward and the optimizer."""
ROUNDS = 3
STAND_IN_LAYERS, STAND_IN_WIDTH = 64, 128
"""The number and width of the square matrices that replace a model in a dry run, if the model is larger than they are."""


class Link(NamedTuple):
    bits_per_second: float
    latency_seconds: float = 0.0
    measured: bool = True
    """Whether the bandwidth was measured with payloads. If not, headers of packets take a part of it."""

    @property
    def bytes_per_second(self) -> float:
        """The rate of payloads."""
        return self.bits_per_second * (1.0 if self.measured else PAYLOAD_SHARE) / 8

    @property
    def speed(self) -> LinkSpeed:
        """The link as ``auto`` would measure it."""
        return LinkSpeed(round(self.bytes_per_second), round(self.latency_seconds * SECOND))

    def seconds(self, message: SendEvent) -> float:
        return message.wire_bytes / self.bytes_per_second + message.hops * self.latency_seconds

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


class RunTimes(NamedTuple):
    """The predicted times of a whole run."""

    steps: list[float]
    """The seconds at the end of each step."""
    ending_seconds: float
    """The time of the exchanges after the last step, and of those that are still in flight then."""
    ending_bytes: int
    """The bytes of the exchanges that begin after the last step."""


class Rehearsal(NamedTuple):
    """The result of a dry run: one worker's compute, sends and waits in the first rounds of a run, or in all of it.

    The first round is not typical, so all averages leave it out. It has ``first_steps`` steps.
    """

    events: tuple[Event, ...]
    ends: tuple[int, ...]
    """The number of events at the end of each step. Later events are the last exchanges of a whole run."""
    first_steps: int
    state_bytes: int
    own_seconds: float
    """The CPU time per step that the strategy itself takes on this machine, such as for compression."""

    @property
    def steps(self) -> int:
        return len(self.ends)

    @property
    def first_events(self) -> int:
        return (0, *self.ends)[self.first_steps]

    def run_times(self, compute_seconds: float, link: Link) -> RunTimes:
        times = times_of(self.events, compute_seconds, link)
        ending_bytes = sum(event.wire_bytes for event in self.events[self.ends[-1] :] if isinstance(event, SendEvent))
        return RunTimes([times[end] for end in self.ends], times[-1] - times[self.ends[-1]], ending_bytes)

    def step_seconds(self, compute_seconds: float, link: Link) -> float:
        """Returns the mean time of a step, after the first round."""
        whole, first = (replay(events, compute_seconds, link) for events in (self.events, self.events[: self.first_events]))
        return (whole - first) / (self.steps - self.first_steps)

    def link_seconds(self, link: Link) -> float:
        return sum(map(link.seconds, self.sent)) / (self.steps - self.first_steps)

    @property
    def wire_bytes(self) -> float:
        return sum(message.wire_bytes for message in self.sent) / (self.steps - self.first_steps)

    def scaled(self, size: float, bytes_sent: float) -> Rehearsal:
        """Returns the rehearsal of a model that is ``size`` times as large, and sends ``bytes_sent`` times as much."""
        events = (
            each._replace(wire_bytes=round(each.wire_bytes * bytes_sent)) if isinstance(each, SendEvent) else each
            for each in self.events
        )
        return self._replace(
            events=tuple(events), state_bytes=round(self.state_bytes * size), own_seconds=self.own_seconds * size
        )

    @property
    def sent(self) -> list[SendEvent]:
        return [event for event in self.events[self.first_events :] if isinstance(event, SendEvent)]


def stand_in(layout: Layout) -> Layout:
    """Returns the layout for a model's dry run: its own if the model is small, else a few small square matrices."""
    numel = STAND_IN_WIDTH**2
    if layout.numel <= STAND_IN_LAYERS * numel:
        return layout
    units = (Unit(f"layers.{each}.weight", (STAND_IN_WIDTH,) * 2, each * numel) for each in range(STAND_IN_LAYERS))
    return Layout(tuple(units), STAND_IN_LAYERS * numel)


@torch.no_grad()
def rehearse(
    strategy: Strategy,
    x: Tensor,
    layout: Layout,
    num_workers: int,
    size: float = 1.0,
    has_adam: bool = False,
    is_sharded: bool = False,
    steps: int | None = None,
) -> Rehearsal:
    """Dry-runs a new strategy from the parameters ``x [1, d]``, which are changed by random gradients.

    It makes a whole run of so many ``steps``, or else a few rounds.
    DDP's buckets are those of a model that is ``size`` times as large. A sharded worker exchanges its gradients after backward.
    """
    stage = EventRecordingWorld(num_workers)
    strategy.context.total_steps = steps
    strategy.begin(x, layout, stage)
    if has_adam and isinstance(strategy, ThinLink):
        strategy.expect_adams_steps()
    if (late := late_gradients_of(strategy)) is not None and not steps:
        late.waits_left.fill_(1)  # only the first round may be untypical
    gradients = torch.randn_like(x) * 1e-3
    ends, clock = [], [time.thread_time()]  # this thread's CPU time, which other programs do not affect
    for _ in range(steps or ROUNDS * strategy.period):
        if delays_gradients(strategy):
            stage.events.append(ComputeEvent(1.0))
            strategy.reduce(layout.units, [unit.flat(gradients) for unit in layout.units])
        elif strategy.gradients_due:
            _reduce(strategy, gradients, stage, size, 0.0 if is_sharded else BACKWARD_SHARE)
        else:
            stage.events.append(ComputeEvent(1.0))
        if strategy.before_step():
            if strategy.exchange_due:  # rounds may have hundreds of steps
                x.sub_(gradients)
            strategy.after_step()
        ends.append(len(stage.events))
        clock.append(time.thread_time())
    state = sum(part.nbytes for part in (strategy.shared | strategy.local).values())
    if steps:
        x.sub_(gradients)
        strategy.finish()
    first = min(strategy.period, len(ends) // 2)
    own_seconds = (clock[-1] - clock[first]) / (len(ends) - first)
    return Rehearsal(tuple(stage.events), tuple(ends), first, state, own_seconds)


def _reduce(strategy: Strategy, gradients: Tensor, stage: EventRecordingWorld, size: float, overlap: float) -> None:
    """Exchanges gradients as DDP does: each bucket is sent while backward computes the next one.

    ``overlap`` is the share of a step in which that happens.
    """
    stage.events.append(ComputeEvent(1 - overlap))
    lane = next((each for each in rounds_of(strategy).gradient_lanes if len(each.rows)), stage)
    flights = []
    for units in buckets(strategy.layout.units, size):
        parts = [unit.flat(gradients) for unit in units]
        stage.events.append(ComputeEvent(overlap * sum(unit.numel for unit in units) / strategy.layout.numel))
        if strategy.gradients is None:
            flights.append(lane.start(lane.mean, torch.cat(parts, dim=1)))
        else:
            flights.append(strategy.gradients.start(strategy.reduce, units, parts))
    for flight in flights:
        flight.take()


def buckets(units: Sequence[Unit], size: float = 1.0) -> list[list[Unit]]:
    """Divides parameters into buckets as DDP does, the last parameters first."""
    found: list[list[Unit]] = [[]]
    for unit in reversed(units):
        full = 4 * size * sum(each.numel for each in found[-1]) >= (FIRST_BUCKET if len(found) == 1 else BUCKET)
        found += [[]] if full else []
        found[-1].append(unit)
    return found


HOPS: Mapping[str, Callable[[int], int]] = {
    "mean": lambda size: 2 * (size - 1),
    "broadcast": lambda size: (size - 1).bit_length(),
}
"""The number of sequential messages of a collective, given the world size. Other collectives have one."""


class EventRecordingWorld(AbsentLane):
    """A fake world that records every exchange as an event. It has one worker, and assumes that all peers send the same.

    Nothing runs in the background: ``start`` runs its job at once, in the caller's thread.
    """

    exchange_by_rows = World.exchange_by_rows

    def __init__(self, size: int, events: list[Event] | None = None, numbers: count[int] | None = None) -> None:
        super().__init__(size)
        self.ids = self.positions = self.rows = torch.tensor([0])
        self.events: list[Event] = [] if events is None else events
        self._numbers, self._hops, self._inside = numbers or count(), 0, False

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        members = members_of(ranks, self.size)
        return EventRecordingWorld(len(members), self.events, self._numbers) if 0 in members else AbsentLane(len(members))

    def start(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        sent, self._hops, self._inside = self.traffic.wire_bytes, 0, True
        flight = RecordedInFlight(self.traffic, job, arguments)
        flight.number, flight.events = next(self._numbers), self.events
        flight.run()
        self._inside = False
        self.events.append(SendEvent(flight.number, self.traffic.wire_bytes - sent, self._hops))
        return flight

    def _call(self, name: str, x: Tensor, wire_bytes: int | None, primitive: Callable[[Tensor], Tensor]) -> Tensor:
        """A primitive that is called outside a job is waited for at once."""
        call = super()._call
        if not self._inside:
            return self.start(call, name, x, wire_bytes, primitive).take()
        self._hops += HOPS[name](self.size) if name in HOPS else bool(wire_bytes)
        return call(name, x, wire_bytes, primitive)

    def _exchange(self, x: Tensor, senders: Tensor, receivers: list[int]) -> Tensor:
        return x[:, None].expand(1, senders.shape[1], *x.shape[1:]).clone()


class RecordedInFlight(InFlight):
    """The handle of a recorded exchange. Taking its result records a ``WaitEvent`` event."""

    number: int
    events: list[Event]

    def take(self) -> Any:
        self.events.append(WaitEvent(self.number))
        return super().take()
