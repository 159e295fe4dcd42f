"""The lane of an elastic run. Every gather on it is one round of the run's log in the store.

A job uploads this worker's payload, and waits until a record closes the round and names its contributors. The worker's progress
and a checksum of its anchor piggyback on the payload.
"""

import math
from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from disttrain.core.waits import Cause
from disttrain.elastic_runs.worlds.gathering_world import GatheringWorld
from disttrain.hub.averaging.coordinator_mean import codec_spec_of
from disttrain.hub.protocol.guards import Guard, Payload
from disttrain.hub.protocol.log import Outcome
from disttrain.hub.protocol.messages import Progress
from disttrain.worlds.in_flight import name_of
from disttrain.worlds.lane_rules import LaneError
from disttrain.worlds.messages import NO_FRAGMENT, Message, Update
from disttrain.worlds.pipelined_lane import PipelinedJob, PipelinedLane
from disttrain.worlds.torch_world import raw
from disttrain.worlds.world import CPU, InFlight


class RoundJob(PipelinedJob):
    """A job of the round lane. Its fields hold the training's state from when it was started, because it runs later."""

    step: int
    tick: int
    due_tick: int
    """The tick by which all workers have read this round's record."""
    started_at: float
    held_up_by: Cause | None = None
    """The reason why the round was slow, if that was not the network. Time spent waiting for this job is attributed to it."""
    progress: Progress
    """The progress report that piggybacks on the payload."""
    sample: Tensor | None
    """Some entries of the anchor at ``tick``. Workers compare their checksum to detect divergence."""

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


class RoundLane(GatheringWorld, PipelinedLane):
    """The lane of an elastic run. Each of its jobs is a :class:`RoundJob`.

    The training thread starts jobs and waits for them. Only that thread uses ``_started``, which therefore has no lock.
    :meth:`_meet` runs inside a job: it sends under the compute lock of :class:`PipelinedLane`, and receives after all earlier
    jobs have ended. So rounds open and close in order, as the log requires.
    """

    def __init__(self, world: GatheringWorld) -> None:
        super().__init__(world.log, world.traffic, world.device, world.debug)
        self._world = world
        self._started: deque[RoundJob] = deque()
        self._open("rounds")

    def _new_job(self, job: Callable[..., Any], arguments: tuple[Any, ...]) -> RoundJob:
        participant = self._world.participant
        tick, sample = participant.tick, participant.sample_of_the_anchor()  # before RoundJob marks the CUDA stream
        round = RoundJob(self.traffic, job, arguments, self._stream, self.debug)
        round.step, round.tick, round.started_at = participant.step, tick, self.log.connection.clock.monotonic()
        round.progress, round.sample = participant.take_progress(), sample
        round.due_tick = tick + round.progress.lag
        self._started.append(round)
        return round

    def wait_for_rounds(self, up_to_tick: int) -> None:
        """Waits until all rounds have run that this worker has started up to ``up_to_tick``."""
        while self._started and self._started[0].tick <= up_to_tick:
            self._started.popleft().wait()

    def wait_for_due_rounds(self, tick: int) -> None:
        """Waits for the rounds whose records could end the run at ``tick``. Each has its own lag, as the delay may change."""
        if (last := self.last_needed(tick)) is not None:
            self.wait_for_rounds(last.tick)

    def last_needed(self, tick: int, flights: Collection[InFlight] = ()) -> RoundJob | None:
        """Returns the last round to wait for, so that all ``flights`` and all rounds due by ``tick`` have run, or None."""
        needed = max((round.tick for round in self._started if round.due_tick <= tick or round in flights), default=-1)
        return next((round for round in reversed(self._started) if round.tick <= needed), None)

    @property
    def last_open(self) -> RoundJob | None:
        """The newest round that has not ended yet, if any."""
        return next((round for round in reversed(self._started) if not round.has_run), None)

    @property
    def is_idle(self) -> bool:
        """Whether all results have been taken."""
        return all(round.is_taken for round in self._started)

    def _meet(self, payload: memoryview, message: Message | None = None) -> Outcome | None:
        round = self._computing
        assert isinstance(round, RoundJob), "primitives run in jobs"
        if round.has_sent.is_set():
            raise LaneError(f"{name_of(round.job)} was started as a pipelined job, and so may call only one primitive")
        progress, guard, codec_spec = round.progress, None, None
        if message is not None and (update := message.header.update) is not None:
            progress = progress.model_copy(update=_progress_fields(update, message.header.fragment))
            guard, codec_spec = _guard_for(update, message), codec_spec_of(message)
        with_anchor = progress.model_copy(update={"anchor": _checksum(round.sample)})
        needs = None if message is None or message.needs is None else partial(self._needed_workers, message)
        sent = self.log.send(round.step, payload, with_anchor, round.step - round.tick, guard, codec_spec, needs)
        with self.receiving():
            outcome = self.log.receive(sent, guard)
        self._world.count_sent_bytes()
        if outcome is not None and self.log.worker not in outcome.contributors and not outcome.refusal:
            self._world.participant.retract_progress(progress)
        round.held_up_by = round.held_up_by or (None if outcome is None else outcome.held_up_by)
        lasting = {name: getattr(progress, name) for name in ("wish", "lag", "validation")}
        round.progress, round.sample = Progress(**lasting), None  # if the job gathers again, nothing is reported twice
        return outcome

    def _needed_workers(self, message: Message, contributors: Sequence[int]) -> list[int]:
        return [contributors[index] for index in self._needed_indices(message, contributors)]


def _progress_fields(update: Update, fragment: int) -> dict[str, Any]:
    """Returns the fields of a ``Progress`` that describe a delta."""
    return {
        "fragment": None if fragment == NO_FRAGMENT else fragment,
        "span": update.steps,
        "norm": update.norm if update.norm is not None and math.isfinite(update.norm) else None,
        "is_long": bool(update.long_rows),
        "has_changed": bool(update.changed_rows),
        "may_be_late": update.may_be_late,
    }


def _guard_for(update: Update, message: Message) -> Guard:
    measure = None if update.norm is not None else partial(_decoded_norm, message.norm_of, message.rows.dtype)
    return Guard(message.header.fragment, update.scale, measure, update.leeway)


def _decoded_norm(norm_of: Callable[[Tensor], float], dtype: torch.dtype, payload: Payload) -> float:
    """Returns the norm of the delta in a payload; NaN if the payload cannot be decoded."""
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
