"""The ``ElasticWorld`` of version 0.1, built on the rounds and snapshots of today's log.

That world was a lane itself. Inside its jobs, ``size``, ``rank`` and ``positions`` were those among the present members.

- A world that is made of a ``Membership`` becomes a :class:`_OwnLane`. Its program does all that ``ElasticMember`` does today.
- A world that today's code has made, such as that of a ``Run``, gets :class:`_WithJobs` when it first starts a job.
"""

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from io import BytesIO
from typing import Any, NoReturn

import torch
from torch import Tensor

from disttrain.elastic_runs.driver.attachment import ElasticAttachment
from disttrain.elastic_runs.driver.member import ElasticMember, wait_for_the_summary as wait_for_the_leader
from disttrain.elastic_runs.worlds.elastic_world import ElasticWorld
from disttrain.elastic_runs.worlds.gathering_world import Participant
from disttrain.elastic_runs.worlds.round_lane import RoundLane
from disttrain.hub.protocol import snapshots
from disttrain.hub.protocol.connection import Cancelled
from disttrain.hub.protocol.log import Outcome
from disttrain.hub.protocol.messages import Progress, Record
from disttrain.legacy import deprecated
from disttrain.legacy.api_meeting import Membership
from disttrain.worlds.in_flight import name_of
from disttrain.worlds.lane_rules import LaneError
from disttrain.worlds.messages import Message
from disttrain.worlds.world import InFlight, Lane


class _Job(threading.local):
    members: list[int] | None = None
    """The workers among which this thread's job runs; None outside a job."""


class _OtherMembers(BaseException):
    """A round has had other contributors than its job counted on. The job's own ``except Exception`` lets it pass."""


DRIVER = ElasticAttachment
"""The driver for a program that gives ``driver.attachment.attach`` an elastic world, and names none."""


class _WithJobs(ElasticWorld):
    """Runs a job at once. Its exchanges are named by their step, since a worker that skips steps would miss a round."""

    _job: _Job

    @property
    def size(self) -> int:  # type: ignore[override]
        return self.log.run_state.spec.founders if self._job.members is None else len(self._job.members)

    @property
    def rank(self) -> int:  # type: ignore[override]
        members, own = self._job.members, self.log.worker
        if members is None:
            return own
        return members.index(own) if own in members else 0

    @property
    def positions(self) -> Tensor:  # type: ignore[override]
        return torch.tensor([self.rank])

    def _start(self, job: Callable[..., Any], arguments: tuple[Any, ...]) -> InFlight:
        in_flight = InFlight(self.traffic, job, arguments, debug=self.debug)
        self._job.members = self.members
        try:
            in_flight.run()
        finally:
            self._job.members = None
        return in_flight

    def _meet(self, payload: memoryview, message: Message | None = None) -> Outcome | None:
        if (members := self._job.members) is None:
            return super()._meet(payload)
        self._job.members = None  # the log's callbacks need this worker's own number
        try:
            outcome = self._meet_in_job(payload, members)
            members = [self.log.worker] if outcome is None else outcome.contributors
        finally:
            self._job.members = members
        return outcome

    def _meet_in_job(self, payload: memoryview, members: list[int]) -> Outcome | None:
        return super()._meet(payload)

    def _start_mean_(self, x: Tensor) -> torch.futures.Future[Tensor]:
        done: torch.futures.Future[Tensor] = torch.futures.Future(devices=[x.device] if x.is_cuda else [])
        done.set_result(x.copy_(self.mean(x[None])[0]))
        return done


class _OwnLane(_WithJobs, Lane):
    """Runs jobs on the lane of the rounds. If a round has other contributors than expected, all workers repeat its job."""

    _membership: Membership

    @property
    def leads(self) -> bool:
        """Whether this worker writes for all, and not for its host alone."""
        return self.members[0] == self.log.worker

    @property
    def is_starting(self) -> bool:
        return not self._membership.began  # the program tells no steps

    def begin(self) -> None:
        super().begin()
        self._membership.began = True

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        """Returns this world. Only the strategies get today's lane, because their jobs cannot be repeated."""
        if ranks is not None or in_step:
            return super().lane(name, ranks, in_step)  # which refuses them
        return self._rounds() if sys._getframe(1).f_globals.get("__name__", "").startswith("disttrain.") else self

    def _rounds(self) -> RoundLane:
        if self.rounds is None:
            self.rounds = RoundLane(self)
            self.rounds.start(self._await_founders)
        return self.rounds

    def _await_founders(self) -> None:
        """Waits without limit. The first round would close without a founder that is slow to start."""
        if self.log.is_founder:
            self.log.exchange_on_side_channel("founders", 0, b"\0", needs_all=True)

    def _before_round(self) -> Progress:
        """Frees the results of earlier rounds, which ``ElasticMember`` does after every step."""
        started = self._rounds()._started
        while started and started[0]._future.done():
            started.popleft()
        self._check_contact()
        return Progress()

    def _check_contact(self) -> None:
        """Raises if this worker is cut off. It would hear only itself from now on, and no ``ElasticMember`` brings it back."""
        if self.log.is_cut_off and not self._is_alone:
            reason = self.log.connection.given_up or "this worker has missed too many exchanges"
            raise RuntimeError(f"{reason}, so the others go on without it")

    @property
    def _is_alone(self) -> bool:
        """Whether this is a newcomer that has not taken over a state yet."""
        return self._membership.joins and self.log.has_lost_track

    def _start(self, job: Callable[..., Any], arguments: tuple[Any, ...]) -> InFlight:
        def among_members(*lent: Any) -> Any:
            try:
                while True:
                    self._job.members = [self.log.worker] if self._is_alone else sorted(self.log.last.members)
                    with suppress(_OtherMembers):
                        return job(*lent)
            finally:
                self._job.members = None

        among_members.__qualname__ = name_of(job)
        return self._rounds().start(among_members, *arguments)

    def _blocking(self, call: Callable[[], Tensor]) -> Tensor:
        if self._job.members is not None:
            return call()
        return super()._blocking(call) if self.is_starting else self._start(call, ()).take()

    def _meet_in_job(self, payload: memoryview, members: list[int]) -> Outcome | None:
        outcome = self._rounds()._meet(payload)
        self._check_contact()
        if outcome is not None and outcome.contributors != members:
            raise _OtherMembers
        return outcome

    def _transpose(self, x: Tensor) -> Tensor:
        return self._gather(x)[:, :, self.rank].clone()

    def _exchange(self, x: Tensor, senders: Tensor, receivers: list[int]) -> Tensor:
        return self._gather(x)[0][senders]


class _OwnProgram(Participant):
    def __init__(self, world: _OwnLane) -> None:
        self._world = world

    def take_progress(self) -> Progress:
        return self._world._before_round()


@cache
def _mixed(mixin: type, cls: type) -> type:
    """Returns ``cls`` with the old behaviour. What a user's subclass overrides comes first."""
    return type(cls.__name__, (mixin,) if cls is ElasticWorld else (cls, mixin), {})


def _equipped(world: Any, mixin: type) -> Any:
    if not isinstance(world, mixin):
        world._job = _Job()
        world.__class__ = _mixed(mixin, world.__class__)
    return world


def adopt(world: ElasticWorld, membership: Membership) -> None:
    """Completes a world that is made of a ``Membership``. Further worlds of the same one share its rounds."""
    deprecated("ElasticWorld(Membership(…))", "make the world by ElasticWorld.enter")
    own = _equipped(world, _OwnLane)
    if hasattr(membership, "world"):
        own.__dict__ = vars(membership.world)
        return
    membership.world = own
    own._membership = membership
    own.rows = torch.tensor([0])
    own.participant = _OwnProgram(own)


def _has_member(world: ElasticWorld) -> bool:
    """Whether an ``ElasticMember`` writes and loads this world's snapshots, as in a ``Run``."""
    return isinstance(_assigned(world).before, ElasticMember)


# --- the members that ``ElasticWorld`` forwards ------------------------------------------------------------------------------


class _Assigned(Participant):
    """A participant of which a program has replaced some parts, by assigning functions to the world."""

    def __init__(self, before: Participant) -> None:
        self.functions: dict[str, Callable[..., Any]] = {
            "step": lambda: before.step,
            "anchor": lambda: before.anchor,
            "is_leaving": lambda: before.is_leaving,
            "take_progress": before.take_progress,
            "on_record": lambda record: None,
        }
        self.before = before

    step = property(lambda self: self.functions["step"]())
    anchor = property(lambda self: self.functions["anchor"]())
    is_leaving = property(lambda self: self.functions["is_leaving"]())
    tick = property(lambda self: self.step + self.before.tick - self.before.step)
    meeting_step = property(lambda self: self.step + self.before.meeting_step - self.before.step)
    may_miss_meetings = property(lambda self: self.before.may_miss_meetings)

    def take_back(self, progress: Progress) -> None:
        self.before.take_back(progress)

    def take_progress(self) -> Progress:
        return self.functions["take_progress"]()

    def note_record(self, record: Record) -> None:
        self.before.note_record(record)
        self.functions["on_record"](record)

    def fail(self, reason: str) -> None:
        self.before.fail(reason)


def _assigned(world: ElasticWorld) -> _Assigned:
    return world.participant if isinstance(world.participant, _Assigned) else _Assigned(world.participant)


def membership(self: ElasticWorld) -> Membership:
    deprecated("ElasticWorld.membership", "read the world's rank, size, members and lost")
    return self._membership if isinstance(self, _OwnLane) else Membership.of(self)


def start(self: ElasticWorld, job: Callable[..., Any], *arguments: Any) -> InFlight:
    deprecated("ElasticWorld.start", "start the job on a lane() of a world from ElasticWorld.enter")
    own: _WithJobs = _equipped(self, _WithJobs)
    if own._job.members is not None:
        raise LaneError(f"{name_of(job)} was started by a job of a lane, and would wait for it for ever")
    return own._start(job, arguments)


def begin_order(self: ElasticWorld) -> None:
    """Has nothing to reset: the log numbers the rounds, and compares their sizes, for newcomers too."""
    deprecated("ElasticWorld.begin_order", "leave it out, since the log numbers the exchanges")


def meet_newcomers(self: ElasticWorld, steps: int, state: Callable[[], Any], news: Callable[[], Any]) -> None:
    """Writes ``state()`` and ``news()`` as a snapshot, if a round has ordered one from this worker."""
    deprecated("ElasticWorld.meet_newcomers", "train through disttrain.Run or attach, which let newcomers in")
    if _has_member(self) or not self.log.orders:
        return
    if self.rounds is not None:
        self.rounds.wait_for_rounds(sys.maxsize)
    data = BytesIO()
    torch.save({"steps": steps, "state": state(), "news": news()}, data)
    if self.rounds is not None:
        self.rounds.wait_for_rounds(sys.maxsize)  # state() may have started some
    self.log.state_bytes = data.tell()
    snapshots.write(self.log, data.getvalue())


def take_over(self: ElasticWorld, at_once: bool) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yields a member's state and then its news, each with its steps; nothing if the run has ended.

    Nobody waits for the newcomer, whatever ``at_once`` is. Its next exchanges replay the others', until it has caught up.
    """
    deprecated("ElasticWorld.take_over", "train through disttrain.Run or attach, which load the run's state")
    if _has_member(self):
        return
    if self.rounds is not None:
        self.rounds.wait_for_rounds(sys.maxsize)
    try:
        data = snapshots.load(self.log)
    except (snapshots.NobodyLeft, Cancelled) as error:
        if self.log.run_state.is_over:
            return
        raise RuntimeError(f"this worker could not join: {error}") from None
    self.log.state_bytes = len(data)
    self.note_members(self.log.last)
    told = torch.load(BytesIO(data), weights_only=True)
    yield told["steps"], {"state": told["state"]}
    yield told["steps"], {"news": told["news"], "members": self.members}


def wait_for_the_summary(self: ElasticWorld) -> None:
    deprecated("ElasticWorld.wait_for_the_summary", "call Run.finish(), which waits for it")
    if not isinstance(self, _OwnLane):
        wait_for_the_leader(self)
        return
    connection = self.log.connection
    with suppress(Cancelled):
        connection.wait_for(lambda: self.leads or self.log.run_state.is_over, connection.timeouts.stuck)


class _NoConnections:
    def __get__(self, instance: object, cls: type | None = None) -> NoReturn:
        raise AttributeError(
            "ElasticWorld.connect is gone, because workers reach only their hub, and no process group joins them: "
            "call the world's gather, mean or broadcast in place of the group's"
        )


def _callback(name: str) -> property:
    def assign(world: ElasticWorld, function: Callable[..., Any]) -> None:
        deprecated(f"ElasticWorld.{name}", "train through disttrain.Run or attach")
        assigned = world.participant = _assigned(world)
        assigned.functions[name] = function

    return property(lambda world: _assigned(world).functions[name], assign)


MEMBERS: dict[str, Any] = {
    "connect": _NoConnections(),
    "membership": property(membership),
    **{each.__name__: each for each in (start, begin_order, meet_newcomers, take_over, wait_for_the_summary)},
    **{name: _callback(name) for name in ("step", "anchor", "is_leaving", "take_progress", "on_record")},
}
