"""Predicts how long a strategy's steps take over a slow link.

:func:`rehearse` makes a dry run: it runs the strategy for a few rounds in this process, without computing gradients, and records
what the strategy sends and when it waits. `strategies/auto/timeline.py` adds up these events' times over a link. So the
prediction needs no formula for each strategy. A small :func:`stand_in` replaces a large model, and its bytes are scaled up.
If a host has several workers, the strategy finds its groups as in a run, and only the bytes that leave a host count for the link.

A rehearsal of a few rounds leaves out a run's last exchanges, which no compute overlaps; that of a whole run has them. The time
lost to stragglers is always left out. Gathers among four workers take up to 18 % longer than their bytes explain, most with small
messages.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any, NamedTuple

import torch
from torch import Tensor

from disttrain.cli.planning.host import ONE_PROCESS, Host
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.strategies.auto.timeline import (
    BACKWARD_SHARE,
    ComputeEvent,
    Event,
    Link,
    Portion,
    SendEvent,
    WaitEvent,
    buckets,
    in_portions,
    portions_of,
    replay,
    times_of,
)
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import delays_gradients, late_gradients_of, round_engine_of, rounds_of
from disttrain.strategies.thin_link.strategy import ThinLink
from disttrain.worlds.hosts import Hosts
from disttrain.worlds.stacked_world import AbsentLane
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.world import InFlight, Lane, World, members_of, row_bytes

ROUNDS = 3
STAND_IN_LAYERS, STAND_IN_WIDTH = 64, 128
"""The number and width of the square matrices that replace a model in a dry run, if the model is larger than they are."""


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
        events = (each.scaled(bytes_sent) if isinstance(each, SendEvent) else each for each in self.events)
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
    params = (ParameterSlice(f"layers.{each}.weight", (STAND_IN_WIDTH,) * 2, each * numel) for each in range(STAND_IN_LAYERS))
    return Layout(tuple(params), STAND_IN_LAYERS * numel)


@torch.no_grad()
def rehearse(
    strategy: Strategy,
    x: Tensor,
    layout: Layout,
    num_workers: int,
    has_adam: bool = False,
    host: Host = ONE_PROCESS,
    steps: int | None = None,
    portions: Sequence[Portion] = (),
    overlap: float = BACKWARD_SHARE,
) -> Rehearsal:
    """Dry-runs a new strategy from the parameters ``x [1, d]``, which are changed by random gradients.

    Args:
        num_workers: the number of hosts, each of which is like ``host``.
        steps: the length of a whole run; None: a few rounds.
        portions: the messages in which gradients are sent; by default, DDP's buckets of the ``layout``.
        overlap: the share of a step in which these appear.
    """
    stage = EventRecordingWorld.of_hosts(num_workers, host)
    portions = portions or portions_of(buckets(layout.params), layout)
    strategy.context.total_steps = steps
    strategy.begin(x, layout, stage)
    engine = round_engine_of(strategy)
    if has_adam and isinstance(engine, ThinLink):
        engine.expect_adams_steps()
    if (late := late_gradients_of(strategy)) is not None and not steps:
        late.waits_left.fill_(1)  # so that the last step is typical
    gradients = torch.randn_like(x) * 1e-3
    ends, clock = [], [time.thread_time()]  # this thread's CPU time, which other programs do not affect
    for _ in range(steps or ROUNDS * strategy.period):
        if delays_gradients(strategy):
            _reduce_late(strategy, gradients, stage.events, len(portions))
        elif strategy.gradients_due:
            _reduce(strategy, gradients, stage, portions, overlap)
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
    if late is not None and not steps:  # the second step of a delay has no message to wait for
        first += 1
    own_seconds = (clock[-1] - clock[first]) / (len(ends) - first)
    return Rehearsal(tuple(stage.events), tuple(ends), first, state, own_seconds)


def _reduce(
    strategy: Strategy, gradients: Tensor, stage: EventRecordingWorld, portions: Sequence[Portion], overlap: float
) -> None:
    """Exchanges all gradients in one job, but records a message for each portion, which is sent while backward goes on."""
    lane = next((each for each in rounds_of(strategy).gradient_lanes if len(each.rows)), stage)
    if _is_inside_a_host(lane):  # one host alone needs this mean too
        stage.events.append(ComputeEvent(1.0))
        return
    stage.events.append(ComputeEvent(1 - overlap))
    parts = [param.flat(gradients) for param in strategy.layout.params]
    if strategy.gradients is None:
        flight = lane.start(lane.mean, torch.cat(parts, dim=1))
    else:
        flight = strategy.gradients.start(strategy.reduce, strategy.layout.params, parts)
    whole = stage.events.pop()
    assert isinstance(whole, SendEvent)
    stage.events.extend(in_portions(whole, portions, overlap))
    flight.take()


def _reduce_late(strategy: Strategy, gradients: Tensor, events: list[Event], num_messages: int) -> None:
    """Starts the exchange after the step. Each of its messages pays the latency."""
    events.append(ComputeEvent(1.0))
    first = len(events)
    strategy.reduce(strategy.layout.params, [param.flat(gradients) for param in strategy.layout.params])
    for place, event in enumerate(events[first:], first):
        if isinstance(event, SendEvent):
            events[place] = event._replace(hops=event.hops * num_messages)


HOPS: Mapping[str, Callable[[int], int]] = {
    "mean": lambda size: 2 * (size - 1),
    "broadcast": lambda size: (size - 1).bit_length(),
}
"""The number of sequential messages of a collective, given the number of hosts. Other collectives have one."""


def _is_inside_a_host(lane: World) -> bool:
    return bool(lane.hosts.numbers) and not lane.hosts.are_several


class Recording:
    """The events of a world and all of its lanes. Whatever a job sends, on any lane, is one exchange.

    Attributes:
        exchange: the sums of the job that is running; None outside of jobs.
    """

    exchange: SendEvent | None = None

    def __init__(self, host: Host = ONE_PROCESS) -> None:
        self.host = host
        self.events: list[Event] = []
        self.traffic = Traffic()
        self._numbers = count()
        self._counted_bytes = 0

    def begin(self) -> int:
        """Begins an exchange, and returns its number."""
        self.exchange = SendEvent(next(self._numbers), 0)
        return self.exchange.number

    def add(self, hops: int, least_seconds: float, inside_seconds: float) -> None:
        assert self.exchange is not None
        self.exchange = self.exchange._replace(
            hops=self.exchange.hops + hops,
            least_seconds=self.exchange.least_seconds + least_seconds,
            inside_seconds=self.exchange.inside_seconds + inside_seconds,
        )

    def end(self) -> None:
        assert self.exchange is not None
        sent = self.traffic.host_bytes if self.host.workers > 1 else self.traffic.wire_bytes
        self.events.append(self.exchange._replace(wire_bytes=sent - self._counted_bytes))
        self.exchange = None
        self._counted_bytes = sent


class EventRecordingWorld(AbsentLane):
    """A fake world that records every exchange as an event. It has one worker, and assumes that all peers send the same.

    Nothing runs in the background: ``start`` runs its job at once, in the caller's thread.
    """

    exchange_by_rows = World.exchange_by_rows

    def __init__(self, size: int, recording: Recording | None = None, in_step: bool = True) -> None:
        super().__init__(size)
        self.ids = self.positions = self.rows = torch.tensor([0])
        self._recording = recording or Recording()
        self.events, self.traffic = self._recording.events, self._recording.traffic
        self._host, self._in_step = self._recording.host, in_step

    @classmethod
    def of_hosts(cls, num_hosts: int, host: Host) -> EventRecordingWorld:
        world = cls(num_hosts * host.workers, Recording(host))
        if host.workers > 1:
            world.hosts = Hosts.of([worker // host.workers for worker in range(world.size)], rank=0)
        return world

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        members = members_of(ranks, self.size)
        if 0 not in members:
            return AbsentLane(len(members))
        lane = EventRecordingWorld(len(members), self._recording, in_step)
        lane.hosts = self.hosts.among(members)
        return lane

    def start(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        if self._recording.exchange is not None:  # a job has started it
            return super().start(job, *arguments)
        flight = RecordedInFlight(self.traffic, job, arguments)
        flight.number, flight.events = self._recording.begin(), self.events
        flight.run()
        self._recording.end()
        return flight

    def _call(self, name: str, x: Tensor, wire_bytes: int | None, primitive: Callable[[Tensor], Tensor]) -> Tensor:
        """A primitive that is called outside a job is waited for at once. What stays inside a host counts as computing."""
        if _is_inside_a_host(self):
            return primitive(x)
        if self._recording.exchange is None:
            return self.start(self._call, name, x, wire_bytes, primitive).take()
        result = super()._call(name, x, wire_bytes, primitive)
        by_gloo = 0.0 if self._host.has_gpus and self._in_step else self._host.gloo_seconds(wire_bytes or 0)
        staging = 0.0 if self._in_step else self._host.staging_seconds(row_bytes(x), row_bytes(result))
        num_hosts = len(set(self.hosts.numbers)) or self.size
        self._recording.add(HOPS[name](num_hosts) if name in HOPS else bool(wire_bytes), by_gloo, staging)
        return result

    def _host_bytes(self, name: str, x: Tensor, wire_bytes: int) -> int:
        """Between two hosts, nccl's all-reduce takes a tree, which sends once."""
        is_a_tree = name == "mean" and self._host.has_gpus and self._in_step and len(set(self.hosts.numbers)) == 2
        return round(row_bytes(x) * self.hosts.copies) if is_a_tree else super()._host_bytes(name, x, wire_bytes)

    def _exchange(self, x: Tensor, senders: Tensor, receivers: list[int]) -> Tensor:
        return x[:, None].expand(1, senders.shape[1], *x.shape[1:]).clone()


class RecordedInFlight(InFlight):
    """The handle of a recorded exchange. Taking its result records a ``WaitEvent`` event."""

    number: int
    events: list[Event]

    def take(self) -> Any:
        self.events.append(WaitEvent(self.number))
        return super().take()
