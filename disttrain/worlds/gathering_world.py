"""The common part of an elastic world and of its lane: primitives that follow from the gather."""

import threading
import zlib
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from disttrain.hub.protocol.log import Log, Outcome
from disttrain.hub.protocol.messages import Progress, Record
from disttrain.worlds.messages import Attendance, Message, Refusal, Result
from disttrain.worlds.side_stream import PinnedCopy
from disttrain.worlds.torch_world import TorchWorld, raw
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.weighing import Weights, rank_ordered_mean

SAMPLED_ENTRIES = 4096
"""So many entries of the anchor are compared in a round, and other ones in the next."""


def sampled_places(entries: int, tick: int) -> slice:
    stride = entries // SAMPLED_ENTRIES + 1
    return slice(zlib.crc32(str(tick).encode()) % stride, None, stride)


class Participant:
    """The training's side of an elastic run, as its world sees it. This one stands for a program that says nothing of itself."""

    @property
    def step(self) -> int:
        """The run's step, as far as this worker has come."""
        return 0

    @property
    def tick(self) -> int:
        """The step of the strategy's timetable. It is less if this worker has trained on while rounds were late."""
        return self.step

    @property
    def meeting_step(self) -> int:
        """The step at which the others expect this worker, for an exchange that does not enter the model."""
        return self.step

    @property
    def may_miss_meetings(self) -> bool:
        """Whether it rather trains on than waits out an outage for such an exchange."""
        return False

    @property
    def anchor(self) -> Tensor | None:
        """The model ``[1, d]`` that all workers have in common at this step, if there is one."""
        return None

    def sample_of_the_anchor(self) -> Tensor | None:
        anchor = self.anchor
        return None if anchor is None else anchor[0, sampled_places(anchor.shape[1], self.tick)].clone()

    @property
    def is_leaving(self) -> bool:
        """Whether this worker's host has been asked to leave the run, while others go on."""
        return False

    def take_progress(self) -> Progress:
        """Returns what rides with the next round."""
        return Progress()

    def take_back(self, progress: Progress) -> None:
        """Runs on the lane, if a round has closed without what was to ride with it."""

    def note_record(self, record: Record) -> None:
        """Runs for every record that this worker goes through."""

    def fail(self, reason: str) -> None:
        """Leaves the run, because this worker cannot go on."""


class GatheringWorld(TorchWorld):
    """The primitives of a world that can only gather.

    Attributes:
        participant: whoever trains in it.
    """

    elastic = True

    def __init__(self, log: Log, traffic: Traffic, device: torch.device, debug: bool) -> None:
        self.log, self.traffic, self.device, self.debug = log, traffic, device, debug
        self.size = log.run_state.spec.founders
        self.rank = log.run_state.site_slots[log.worker].number
        self.is_newcomer = not log.is_founder
        self.ids = self.positions = torch.tensor([self.rank], device="cpu")
        self.bills_requests = log.connection.store.bills_requests
        self.is_private = log.run_state.is_private
        self.timeout = None
        self._pinned = PinnedCopy()
        self.participant = Participant()
        self._counted_bytes, self._counting = 0, threading.Lock()

    @property
    def has_nccl(self) -> bool:
        return False

    def count_sent_bytes(self) -> None:
        with self._counting:
            sent = self.log.connection.store.traffic.sent_bytes
            self.traffic.wire_bytes += sent - self._counted_bytes
            self._counted_bytes = sent

    def _meet(self, payload: memoryview, message: Message | None = None) -> Outcome | None:
        """Sends a payload, which may be that of a ``message``. Returns None if this worker hears only itself."""
        raise NotImplementedError

    def exchange_update(self, message: Message) -> Result:
        outcomes: list[Outcome | None] = []

        def gather(x: Tensor) -> Tensor:
            outcomes.append(self._meet(self._payload_of(x), message))
            return _rows_of(outcomes[0], x)

        rows = self._call("gather", message.payloads(), 0, gather)
        [outcome] = outcomes
        attendance = replace(self._attendance(outcome, message), is_guarded=True)
        if outcome is None or outcome.mean is None:
            return message.result(rows, attendance)
        mean, senders = outcome.mean, len(outcome.contributors)
        weights = Weights.of(mean.work) if mean.work and mean.effective is None else Weights(senders, effective=mean.effective)
        return Result(rows, True, replace(attendance, weights=weights, coordinator=mean.by, is_robust=mean.is_robust))

    def _attendance(self, outcome: Outcome | None, message: Message) -> Attendance:
        worker, update = self.log.worker, message.header.update
        if outcome is None:
            return Attendance([worker], [0], Weights(1), has_long_delta=update is not None and bool(update.long_rows))
        contributors = outcome.contributors
        place = contributors.index(worker) if worker in contributors else None
        refusal = Refusal(outcome.refusal, is_of_all=not contributors) if outcome.refusal else None
        return Attendance(
            contributors, [place], Weights(len(contributors)), refusal, outcome.has_long_delta, outcome.has_changed_sender
        )

    def _payload_of(self, x: Tensor) -> memoryview:
        if self.device.type == "cuda":
            x = x.clone()  # the buffer through which a GPU sends, which the next job may need meanwhile
        return raw(x.contiguous()).numpy().data

    def _gather(self, x: Tensor) -> Tensor:
        rows = _rows_of(self._meet(self._payload_of(x)), x)
        if not len(rows):
            raise RuntimeError("an exchange that no guard judges has closed without any contribution")
        return rows[None]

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


def _rows_of(outcome: Outcome | None, own: Tensor) -> Tensor:
    """Returns the payloads that a worker with the row ``own [1, ...]`` has received, as rows of its dtype."""
    if outcome is None:
        return own.clone()
    shape = own.shape[1:] if outcome.mean is None else [outcome.mean.size // own.element_size()]
    rows = torch.empty(len(outcome.payloads), *shape, dtype=own.dtype, device="cpu")
    for row, payload in zip(rows, outcome.payloads, strict=True):
        raw(row).numpy()[:] = np.frombuffer(payload, dtype=np.uint8)
    return rows
