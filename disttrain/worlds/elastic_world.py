"""A world whose workers come and go. They share nothing but a log in a hub or bucket; see `protocol/`.

Its one primitive is the gather, from which the mean and the broadcast follow. Who has contributed is known only afterwards.

- A gather on a lane is a round of the log. All lanes are one, so every worker goes through the same rounds in the same order.
  Jobs that were started beside each other send their payloads without waiting for the earlier rounds to close.
- A gather on the world itself is for what does not enter the model. It is named by its step, so a worker that skips steps may
  skip it too.

A worker that is cut off hears only itself. So it always reaches the end of its step, where it can save or load a snapshot.
"""

import hashlib
import math
import threading
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import wait
from dataclasses import replace
from datetime import timedelta
from typing import Any, NoReturn, Self

import numpy as np
import torch
from torch import Tensor

from disttrain.elastic.protocol import rules
from disttrain.elastic.protocol.connection import Cancelled, Patience
from disttrain.elastic.protocol.log import Log, Outcome
from disttrain.elastic.protocol.messages import Facts, Progress, Record
from disttrain.elastic.protocol.run_state import RunState, new_spec
from disttrain.elastic.store.base import Store
from disttrain.errors import UserError
from disttrain.forwarding import legacy
from disttrain.log import logger
from disttrain.worlds.rules import LaneError
from disttrain.worlds.side_stream import PinnedCopy
from disttrain.worlds.stacked_world import rank_ordered_mean
from disttrain.worlds.torch_world import TorchLane, TorchWorld, raw
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.world import CPU, InFlight, Lane, LaneThread, name_of

SILENCES_TO_START = 6
SAMPLED_ENTRIES = 4096
"""So many entries of the anchor are compared in a round, and other ones in the next."""
LEFT = "it has left the run"
"""The reason of a worker that goes of its own accord."""


class _Gathering(TorchWorld):
    """The primitives of a world that can only gather."""

    elastic = True

    def __init__(self, log: Log, traffic: Traffic, device: torch.device, debug: bool) -> None:
        self.log, self.traffic, self.device, self.debug = log, traffic, device, debug
        self.size, self.rank = log.run_state.spec.founders, log.worker
        self.ids = self.positions = torch.tensor([log.worker])
        self.timeout = None
        self._pinned = PinnedCopy()

    @property
    def has_nccl(self) -> bool:
        return False

    def _meet(self, payload: memoryview) -> Outcome | None:
        raise NotImplementedError

    def _gather(self, x: Tensor) -> Tensor:
        if self.device.type == "cuda":
            x = x.clone()  # the buffer through which a GPU sends, which the next job may need meanwhile
        outcome = self._meet(raw(x.contiguous()).numpy().data)
        if outcome is None:
            return x[None].clone()
        everybody = torch.empty(len(outcome.payloads), *x.shape[1:], dtype=x.dtype)
        for row, payload in zip(everybody, outcome.payloads, strict=True):
            raw(row).numpy()[:] = np.frombuffer(payload, dtype=np.uint8)
        return everybody[None]

    def _mean(self, x: Tensor) -> Tensor:
        return rank_ordered_mean(self._gather(x)[0])[None]

    def _broadcast(self, x: Tensor) -> Tensor:
        return self._gather(x)[0, :1].clone()

    def _transpose(self, x: Tensor) -> Tensor:
        raise ValueError("an elastic run cannot divide work among its workers, for it learns only afterwards who they were")

    def _exchange(self, x: Tensor, senders: Tensor, receivers: list[int]) -> Tensor:
        raise ValueError("an elastic run has no exchanges between pairs: gather, and choose among the contributors")

    def _call(self, name: str, x: Tensor, wire_bytes: int | None, primitive: Callable[[Tensor], Tensor]) -> Tensor:
        return super()._call(name, x, 0, primitive)  # the store counts what it sends

    def _check_order(self, call: str, x: Tensor) -> None:
        """Does nothing, because every round compares steps and sizes anyway."""


class _NoConnections:
    def __get__(self, instance: object, cls: type | None = None) -> NoReturn:
        raise AttributeError(
            "ElasticWorld.connect is gone, because workers reach only their hub, and no process group joins them: "
            "call the world's gather, mean or broadcast in place of the group's"
        )


class ElasticWorld(_Gathering):
    """The workers of an elastic run. ``size`` is the number that began it, and ``rank`` this worker's own number.

    :meth:`enter` makes one. ``membership`` is this worker's ``Log``, and a ``timeout`` replaces the patience of its connection.

    Attributes:
        step: returns the run's step, as far as this worker has come.
        take_progress: returns what rides with the next round.
        anchor: returns the model ``[1, d]`` that all workers have in common at this step, if there is one.
        is_leaving: whether this worker's host has been asked to leave the run, while others go on.
        on_record: is called with every record that this worker goes through.
    """

    def __init__(
        self,
        membership: Log,
        timeout: timedelta | None = None,
        debug: bool = False,
        traffic: Traffic | None = None,
        device: torch.device = CPU,
        name: str = "world",
    ) -> None:
        log: Log = getattr(membership, "log", membership)  # a Membership of version 0.1 has one
        super().__init__(log, traffic or Traffic(), device, debug)
        self.name = name
        self.timeout = timeout
        if timeout is not None:
            patience = Patience.from_timeout(timeout.total_seconds())
            log.connection.patience = replace(patience, refused=patience.stuck) if log.run_state.spec.serves_hub else patience
        self.step: Callable[[], int] = lambda: 0
        self.take_progress: Callable[[], Progress] = Progress
        self.anchor: Callable[[], Tensor | None] = lambda: None
        self.is_leaving: Callable[[], bool] = lambda: False
        self.on_record: Callable[[Record], None] = lambda _: None
        self.rounds: RoundLane | None = None
        self._first_step: int | None = None
        self._has_waited = self._has_waited_in_vain = False
        self._ended_step = 0
        self._moment, self._calls_in_moment = "", 0
        self._counted_bytes, self._counting = 0, threading.Lock()
        self._last_members = log.last.members
        log.on_record = self._note
        if log is not membership:
            legacy("api_elastic").adopt(self, membership)

    @classmethod
    def enter(cls, store: Store, timeout_seconds: float, worker: int | None = None, debug: bool = False) -> Self:
        """Enters a run as ``worker``. Without a number, it starts the run alone, or gets a number if somebody has started it."""
        proposal = new_spec(1) if worker is None else None
        run_state = RunState.open(store, Patience.from_timeout(timeout_seconds), proposal)
        if proposal is not None:
            try:
                worker = 0 if run_state.spec == proposal else run_state.enrol(proposal.place)
            except Cancelled as error:
                raise UserError(str(error)) from None
        assert worker is not None
        return cls(Log(run_state, worker), debug=debug)

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        if ranks is not None or in_step:
            raise ValueError("an elastic run has no lanes for groups of workers or for gradients")
        self.rounds = self.rounds or RoundLane(self)
        return self.rounds

    # --- who is there ------------------------------------------------------------------------------------------------

    def note_members(self, record: Record) -> None:
        if not self.is_leaving():  # otherwise one neighbour after the other would take the lead
            self._last_members = record.members

    def _note(self, record: Record) -> None:
        self.note_members(record)
        self.on_record(record)

    @property
    def members(self) -> list[int]:
        """This worker, and those that took part in its last round."""
        return sorted({self.log.worker, *self._last_members} - self._dead)

    @property
    def _dead(self) -> set[int]:
        ended = self.log.run_state.ended
        return {worker for worker, notice in ended.items() if notice.kind == "gone" and notice.text != LEFT} - {self.log.worker}

    def neighbours(self) -> list[int]:
        """Returns the workers that save into this host's folder together. The first one writes for all."""
        run_state, dead = self.log.run_state, self._dead
        everybody = range(len(rules.places(run_state.spec, run_state.notices)))
        alive = [worker for worker in everybody if self.log.is_neighbour(worker) and worker not in dead]
        here = [worker for worker in self._last_members if worker in alive] or alive[:1]
        return here[:1] if self.log.is_cut_off else here  # the others may be at other steps

    @property
    def leads(self) -> bool:
        """Whether this worker writes for its host."""
        return self.neighbours()[0] == self.log.worker

    @property
    def lost(self) -> dict[int, str]:
        """The workers that have been there and are not any more, with the reason."""
        gone = {worker: notice.text for worker, notice in self.log.run_state.ended.items() if notice.kind == "gone"}
        return {worker: reason for worker, reason in sorted((self.log.last.lost | gone).items()) if worker != self.log.worker}

    # --- exchanges that do not enter the model -----------------------------------------------------------------------

    def begin(self) -> None:
        """Notes that training begins after the present step."""
        self._first_step = self._ended_step = self.step()

    def end_step(self) -> None:
        self._ended_step = self.step()

    @property
    def is_starting(self) -> bool:
        """Whether this worker has not trained yet. Founders then wait for each other without limit, and newcomers for nobody."""
        return self._first_step is None or self.step() == self._first_step

    def _meet(self, payload: memoryview) -> Outcome | None:
        starts, step = self.is_starting, self.step()
        if starts and (self.size == 1 or not self.log.is_founder):
            return None
        moment = "start" if starts else f"{step}-{'after' if step == self._ended_step else 'in'}"
        self._calls_in_moment = self._calls_in_moment + 1 if moment == self._moment else 0
        self._moment = moment
        outcome = self.log.exchange_aside(f"{moment}-{self._calls_in_moment}", 0 if starts else step, payload, needs_all=starts)
        self.count_sent_bytes()
        if self._first_step is None and (outcome is None or len(outcome.contributors) < self.size):
            raise RuntimeError(self.log.connection.given_up or "a worker was lost before all had begun to train")
        return outcome

    def exchange_facts(self, facts: dict[str, Any]) -> list[dict[str, Any]]:
        """Before training, a newcomer hears what the founders have said with the same keys, followed by its own facts."""
        if not self.is_starting:
            return super().exchange_facts(facts)
        name = f"start/{hashlib.sha256(' '.join(facts).encode()).hexdigest()[:16]}"
        try:
            if not self.log.is_founder:
                return [*self._founders_facts(name), facts]
            everybody = super().exchange_facts(facts)
            if self.rank == 0:
                self.log.connection.create(name, Facts(everybody=everybody).encode())
        except Cancelled as error:
            raise UserError(str(error)) from None
        return everybody

    def _founders_facts(self, name: str) -> list[dict[str, Any]]:
        """Waits for them while the first worker is still starting. Returns none if that one has not said them."""
        run_state, connection = self.log.run_state, self.log.connection
        data = connection.get(name)
        if data is None and not (run_state.newest.number or 0 in run_state.ended or self._has_waited_in_vain):
            if not self._has_waited:
                logger.info("waiting for the run's first worker, which is still starting")
            self._has_waited = True
            found: list[bytes] = []
            connection.spawn(lambda: found.append(connection.await_object(name, unless=lambda: run_state.newest.number > 0)))
            run_state.wait_while_anybody_lives(
                lambda: found or run_state.newest.number or 0 in run_state.ended, SILENCES_TO_START
            )
            data = connection.get(name)
            self._has_waited_in_vain = data is None
        return [] if data is None else Facts.decode(data).everybody

    def count_sent_bytes(self) -> None:
        with self._counting:
            sent = self.log.connection.store.traffic.sent_bytes
            self.traffic.wire_bytes += sent - self._counted_bytes
            self._counted_bytes = sent

    # --- deprecated: see legacy/api_elastic.py -----------------------------------------------------------------------

    connect = _NoConnections()

    @property
    def membership(self) -> Any:
        return legacy("api_elastic").membership(self)

    def start(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        return legacy("api_elastic").start(self, job, *arguments)

    def begin_order(self) -> None:
        legacy("api_elastic").begin_order(self)

    def meet_newcomers(self, steps: int, state: Callable[[], Any], news: Callable[[], Any]) -> None:
        legacy("api_elastic").meet_newcomers(self, steps, state, news)

    def take_over(self, at_once: bool) -> Iterator[tuple[int, dict[str, Any]]]:
        return legacy("api_elastic").take_over(self, at_once)

    def wait_for_the_summary(self) -> None:
        legacy("api_elastic").wait_for_the_summary(self)


class Round(InFlight):
    """A job of the lane, with the step at which it was started and what rides with it."""

    step: int
    due_step: int
    """The step by which all workers have read its record."""
    progress: Progress
    sample: Tensor | None
    """Some entries of the anchor at that step."""
    contributors: list[int]
    is_beside: bool
    has_sent: threading.Event
    """Is set once the next job may begin beside this one."""
    earlier_have_run: threading.Event

    @property
    def is_taken(self) -> bool:
        return self._taken

    def wait(self) -> None:
        """Waits until the job has run, and leaves its result to whoever takes it."""
        if not self._future.done():
            with self._traffic.waiting(CPU, name_of(self.job)):
                wait([self._future])


class RoundLane(_Gathering, TorchLane):
    """The lane of an elastic run. After a gather, ``size``, ``positions`` and ``left_out`` describe its contributors.

    A job that was started beside others has a thread of its own. Only one job computes at a time: it holds a baton, which it
    puts down while it waits for its round.
    """

    def __init__(self, world: ElasticWorld) -> None:
        super().__init__(world.log, world.traffic, world.device, world.debug)
        self._world = world
        self._started: deque[Round] = deque()
        self._baton, self._here = threading.Lock(), threading.local()
        self._all_have_run, self._last_is_beside = threading.Event(), False
        self._all_have_run.set()
        self._open("rounds")

    def start(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        return self._start(job, arguments, is_beside=False)

    def start_beside(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        return self._start(job, arguments, is_beside=True)

    def _start(self, job: Callable[..., Any], arguments: tuple[Any, ...], is_beside: bool) -> InFlight:
        if self._is_inside:
            raise LaneError(f"{name_of(job)} was started by a job of a lane, and would wait for it for ever")
        step, anchor = self._world.step(), self._world.anchor()
        sample = None if anchor is None else _sample(anchor, step)  # on a GPU, before the point that the job waits for
        round = Round(self.traffic, job, arguments, self._stream, self.debug)
        round.step, round.progress, round.sample = step, self._world.take_progress(), sample
        round.is_beside, round.has_sent = is_beside, threading.Event()
        round.due_step = step + round.progress.lag
        self._started.append(round)
        self._jobs.put(round)
        return round

    def wait_for_rounds(self, up_to_step: int) -> None:
        """Waits until this worker has been through all rounds that it has started up to that step."""
        while self._started and self._started[0].step <= up_to_step:
            self._started.popleft().wait()

    def wait_for_due_rounds(self, step: int) -> None:
        """Waits for the rounds that could name ``step`` as the last. Each has its own lag, for the delay may change."""
        self.wait_for_rounds(max((round.step for round in self._started if round.due_step <= step), default=-1))

    @property
    def is_idle(self) -> bool:
        """Whether all results have been taken."""
        return all(round.is_taken for round in self._started)

    @property
    def _is_inside(self) -> bool:
        return hasattr(self._here, "round")

    def _run(self, in_flight: InFlight) -> None:
        assert isinstance(in_flight, Round)
        in_flight.earlier_have_run, self._all_have_run = self._all_have_run, threading.Event()
        if not (in_flight.is_beside and self._last_is_beside):
            in_flight.earlier_have_run.wait()
        self._last_is_beside = in_flight.is_beside
        if in_flight.is_beside:
            LaneThread(target=self._run_job, args=(in_flight, self._all_have_run), name=self.name, daemon=True).start()
            in_flight.has_sent.wait()
        else:
            self._run_job(in_flight, self._all_have_run)

    def _run_job(self, round: Round, has_run: threading.Event) -> None:
        self._here.round = round
        with self._baton, self.traffic.during(self.row, name_of(round.job)):
            if self._broken is None:
                self._broken = round.run() or self._broken
            else:
                round.fail(self._broken)
        del self._here.round  # or it would keep the result alive
        round.has_sent.set()
        round.earlier_have_run.wait()
        has_run.set()

    def _meet(self, payload: memoryview) -> Outcome | None:
        round: Round = self._here.round
        if round.has_sent.is_set():
            raise LaneError(f"{name_of(round.job)} was started beside other jobs, and so may call only one primitive")
        outcome, worker = self._exchange_payload(round, payload), self.log.worker
        self._world.count_sent_bytes()
        round.progress, round.sample = Progress(wish=round.progress.wish, lag=round.progress.lag), None  # it may gather again
        round.contributors = [worker] if outcome is None else outcome.contributors
        self.left_out = worker not in round.contributors
        round.left_out |= self.left_out
        self.size = len(round.contributors)
        self.rank = 0 if self.left_out else round.contributors.index(worker)
        self.positions = torch.tensor([self.rank])
        return outcome

    def _exchange_payload(self, round: Round, payload: memoryview) -> Outcome | None:
        progress = round.progress.model_copy(update={"anchor": _checksum(round.sample)})
        if not round.is_beside:
            return self.log.exchange(round.step, payload, progress)
        sent = self.log.send(round.step, payload, progress)
        round.has_sent.set()
        self._baton.release()
        try:
            round.earlier_have_run.wait()
            if self._broken is not None:
                raise self._broken
            return self.log.receive(sent)
        finally:
            self._baton.acquire()


def _sample(anchor: Tensor, step: int) -> Tensor:
    stride = anchor.shape[1] // SAMPLED_ENTRIES + 1
    return anchor[0, zlib.crc32(str(step).encode()) % stride :: stride].clone()


def _checksum(sample: Tensor | None) -> tuple[float, float] | None:
    if sample is None:
        return None
    entries = sample.cpu().double()
    norm, total = float(torch.linalg.vector_norm(entries)), float(entries.sum())
    return (float(f"{norm:.7g}"), float(f"{total:.7g}")) if math.isfinite(norm) else None
