"""The lane of an elastic run, on which every gather is a round of the log."""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from disttrain.elastic.protocol.guards import Guard, Payload
from disttrain.elastic.protocol.log import Outcome
from disttrain.elastic.protocol.messages import Mean, Progress, Recipe
from disttrain.waits import Cause
from disttrain.worlds.gathering_world import GatheringWorld
from disttrain.worlds.rules import LaneError
from disttrain.worlds.torch_world import TorchLane, raw
from disttrain.worlds.world import CPU, Heard, InFlight, LaneThread, NormOf, Refusal, Update, length_of, name_of


class Round(InFlight):
    """A job of the lane, with the step and the tick at which it was started, and what rides with it."""

    step: int
    tick: int
    due_tick: int
    """The tick by which all workers have read its record."""
    started_at: float
    held_up_by: Cause | None = None
    progress: Progress
    sample: Tensor | None
    """Some entries of the anchor at that tick."""
    is_beside: bool
    has_sent: threading.Event
    """Is set once the next job may begin beside this one."""
    earlier_have_run: threading.Event
    update: Update | None = None
    norm_of: NormOf | None = None
    """Measures the messages of the gather that is under way."""
    recipe: Recipe | None = None
    """Describes them."""
    mean: Mean | None = None
    """What the last gather has brought in their place."""
    guard: Guard | None = None

    @property
    def is_taken(self) -> bool:
        return self._taken

    def take(self) -> Any:
        result = super().take()
        self._traffic.blame(self.held_up_by, self.waited_seconds)
        return result

    def wait(self, seconds: float | None = None) -> None:
        if not self.has_run:
            before = self._traffic.exposed_seconds
            with self._traffic.waiting(CPU, name_of(self.job)):
                super().wait(seconds)
            self._traffic.blame(self.held_up_by, self._traffic.exposed_seconds - before)


class RoundLane(GatheringWorld, TorchLane):
    """The lane of an elastic run. After a gather, ``size``, ``positions`` and ``left_out`` describe its contributors.

    A job that was started beside others has a thread of its own. Only one job computes at a time: it holds a baton, which it
    puts down while it waits for its round.
    """

    def __init__(self, world: GatheringWorld) -> None:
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
        participant = self._world.participant
        tick, sample = participant.tick, participant.sample_of_the_anchor()  # on a GPU, before the point that the job waits for
        round = Round(self.traffic, job, arguments, self._stream, self.debug)
        round.step, round.tick, round.started_at = participant.step, tick, time.monotonic()
        round.progress, round.sample = participant.take_progress(), sample
        round.is_beside, round.has_sent = is_beside, threading.Event()
        round.due_tick = tick + round.progress.lag
        self._started.append(round)
        self._enqueue(round)
        return round

    def wait_for_rounds(self, up_to_tick: int) -> None:
        """Waits until this worker has been through all rounds that it has started up to that tick."""
        while self._started and self._started[0].tick <= up_to_tick:
            self._started.popleft().wait()

    def wait_for_due_rounds(self, tick: int) -> None:
        """Waits for the rounds that could name ``tick`` as the last. Each has its own lag, for the delay may change."""
        if (last := self.last_needed(tick)) is not None:
            self.wait_for_rounds(last.tick)

    def last_needed(self, tick: int, flights: Collection[InFlight] = ()) -> Round | None:
        """Returns the round after which those that are due by ``tick`` have run, and the ``flights`` too."""
        needed = max((round.tick for round in self._started if round.due_tick <= tick or round in flights), default=-1)
        return next((round for round in reversed(self._started) if round.tick <= needed), None)

    @property
    def last_open(self) -> Round | None:
        return next((round for round in reversed(self._started) if not round.has_run), None)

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

    def guard(self, update: Update) -> None:
        self._here.round.update = update

    def gather_deltas(self, x: Tensor, norm_of: NormOf) -> Tensor:
        if self._is_inside:
            self._here.round.norm_of = norm_of
        return self.gather(x)

    def hear_deltas(self, x: Tensor, norm_of: NormOf, recipe: Recipe | None) -> Heard:
        if not self._is_inside:
            return super().hear_deltas(x, norm_of, recipe)
        round: Round = self._here.round
        round.recipe = recipe
        rows = self.gather_deltas(x, norm_of)[0]
        return Heard(rows) if round.mean is None else Heard(rows, True, round.mean.work, round.mean.effective)

    def _gather(self, x: Tensor) -> Tensor:
        round: Round = self._here.round
        if (update := round.update) is not None:
            measure = None if update.norm is not None else partial(_measured, round.norm_of or length_of, x.dtype)
            round.guard = Guard(update.fragment, update.scale, measure, update.leeway)
            norm = update.norm if update.norm is not None and math.isfinite(update.norm) else None
            fragment = update.fragment if update.fragment >= 0 else None  # the mean of clamped weights is no fragment's delta
            said = {"fragment": fragment, "span": update.steps, "norm": norm, "is_long": bool(update.long_rows)}
            round.progress = round.progress.model_copy(update=said | {"may_be_late": update.may_be_late})
        round.norm_of = None
        return super()._gather(x)

    def _meet(self, payload: memoryview) -> Outcome | None:
        round: Round = self._here.round
        if round.has_sent.is_set():
            raise LaneError(f"{name_of(round.job)} was started beside other jobs, and so may call only one primitive")
        outcome, worker = self._exchange_payload(round, payload), self.log.worker
        self._world.count_sent_bytes()
        round.recipe, round.mean = None, None if outcome is None else outcome.mean
        if outcome is not None and worker not in outcome.contributors and not outcome.refusal:
            self._world.participant.take_back(round.progress)
        self.has_long_delta = round.progress.is_long if outcome is None else outcome.has_long_delta
        round.held_up_by = round.held_up_by or (None if outcome is None else outcome.held_up_by)
        lasting = {name: getattr(round.progress, name) for name in ("wish", "lag", "validation")}
        round.progress, round.sample = Progress(**lasting), None  # it may gather again
        round.guard = None  # which holds the job's tensors
        if outcome is not None and outcome.refusal:
            round.refusal = Refusal(outcome.refusal, is_of_all=not outcome.contributors)
        contributors = [worker] if outcome is None else outcome.contributors
        self.left_out = worker not in contributors
        if self.left_out:
            round.left_out_rows = [0]
        self.size = len(contributors)
        self.rank = 0 if self.left_out else contributors.index(worker)
        self.positions = torch.tensor([self.rank], device="cpu")
        return outcome

    def _exchange_payload(self, round: Round, payload: memoryview) -> Outcome | None:
        progress = round.progress.model_copy(update={"anchor": _checksum(round.sample)})
        sent = self.log.send(round.step, payload, progress, round.step - round.tick, round.guard, round.recipe)
        if not round.is_beside:
            return self.log.receive(sent, round.guard)
        round.has_sent.set()
        self._baton.release()
        try:
            round.earlier_have_run.wait()
            if self._broken is not None:
                raise self._broken
            return self.log.receive(sent, round.guard)
        finally:
            self._baton.acquire()


def _measured(norm_of: NormOf, dtype: torch.dtype, payload: Payload) -> float:
    """Returns the length of the delta in a payload; NaN if it cannot be decoded."""
    message = torch.empty(len(payload) // dtype.itemsize, dtype=dtype, device=CPU)
    raw(message).numpy()[:] = np.frombuffer(payload, dtype=np.uint8)
    try:
        return norm_of(message)
    except IndexError:
        return math.nan


def _checksum(sample: Tensor | None) -> tuple[float, float] | None:
    if sample is None:
        return None
    entries = sample.cpu().double()
    norm, total = float(torch.linalg.vector_norm(entries)), float(entries.sum())
    return (float(f"{norm:.7g}"), float(f"{total:.7g}")) if math.isfinite(norm) else None
