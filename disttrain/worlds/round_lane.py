"""The lane of an elastic run, on which every gather is a round of the log."""

import math
import threading
import zlib
from collections import deque
from collections.abc import Callable
from concurrent.futures import wait
from typing import Any

import torch
from torch import Tensor

from disttrain.elastic.protocol.log import Outcome
from disttrain.elastic.protocol.messages import Progress
from disttrain.worlds.gathering_world import GatheringWorld
from disttrain.worlds.rules import LaneError
from disttrain.worlds.torch_world import TorchLane
from disttrain.worlds.world import CPU, InFlight, LaneThread, name_of

SAMPLED_ENTRIES = 4096
"""So many entries of the anchor are compared in a round, and other ones in the next."""


class Round(InFlight):
    """A job of the lane, with the step at which it was started and what rides with it."""

    step: int
    due_step: int
    """The step by which all workers have read its record."""
    progress: Progress
    sample: Tensor | None
    """Some entries of the anchor at that step."""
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
        step, anchor = participant.step, participant.anchor
        sample = None if anchor is None else _sample(anchor, step)  # on a GPU, before the point that the job waits for
        round = Round(self.traffic, job, arguments, self._stream, self.debug)
        round.step, round.progress, round.sample = step, participant.take_progress(), sample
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
        contributors = [worker] if outcome is None else outcome.contributors
        self.left_out = worker not in contributors
        round.left_out |= self.left_out
        self.size = len(contributors)
        self.rank = 0 if self.left_out else contributors.index(worker)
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
