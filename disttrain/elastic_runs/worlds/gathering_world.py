"""The base class of an elastic world and of its lane, which derive all primitives from one gather through the store."""

import threading
import zlib
from collections.abc import Callable, Sequence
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
"""The number of the anchor's entries that workers compare in a round, to detect divergence. Each tick samples other ones."""


def sampled_indices(entries: int, tick: int) -> slice:
    """Returns the slice of a vector of ``entries`` that all workers sample at this tick."""
    stride = entries // SAMPLED_ENTRIES + 1
    return slice(zlib.crc32(str(tick).encode()) % stride, None, stride)


class Participant:
    """The interface by which an elastic world queries and notifies the training. These defaults serve a world without a driver.

    `elastic_runs/driver/member.py` implements it. Jobs of the lane call :meth:`retract_progress` and :meth:`note_record`, and
    read :attr:`is_leaving`, while training goes on. The training thread calls the rest.
    """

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
        """The step at which the others expect this worker for a meeting, which is an exchange on the side channel."""
        return self.step

    @property
    def may_miss_meetings(self) -> bool:
        """Whether this worker skips a meeting and trains on, if the store does not answer."""
        return False

    @property
    def anchor(self) -> Tensor | None:
        """The model ``[1, d]`` that all workers have in common at this step, if there is one."""
        return None

    def sample_of_the_anchor(self) -> Tensor | None:
        anchor = self.anchor
        return None if anchor is None else anchor[0, sampled_indices(anchor.shape[1], self.tick)].clone()

    @property
    def is_leaving(self) -> bool:
        """Whether this worker's host has been asked to leave the run, while others go on."""
        return False

    def take_progress(self) -> Progress:
        """Returns the progress report to piggyback on the next round."""
        return Progress()

    def retract_progress(self, progress: Progress) -> None:
        """Takes back a progress report whose round has closed without this worker, so that it can be sent again."""

    def note_record(self, record: Record) -> None:
        """Receives the record of every round that this worker takes part in or replays, in order."""

    def fail(self, reason: str) -> None:
        """Leaves the run, because this worker cannot go on."""


class GatheringWorld(TorchWorld):
    """A world whose only collective is a gather through the run's log. A subclass implements that gather as :meth:`_meet`.

    It inherits ``TorchWorld``'s staging of GPU tensors and its accounting, but has no process group.

    Attributes:
        participant: the training that uses this world.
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
        self._counted_bytes, self._count_lock = 0, threading.Lock()

    @property
    def has_nccl(self) -> bool:
        return False

    def count_sent_bytes(self) -> None:
        """Adds to ``traffic`` what the store has sent since the last call. Both the training thread and jobs call it."""
        with self._count_lock:
            sent = self.log.connection.store.traffic.sent_bytes
            self.traffic.wire_bytes += sent - self._counted_bytes
            self._counted_bytes = sent

    def _meet(self, payload: memoryview, message: Message | None = None) -> Outcome | None:
        """Sends a payload, perhaps that of a ``message``, and waits for the others'. Returns None if this worker is alone."""
        raise NotImplementedError

    def exchange_update(self, message: Message) -> Result:
        outcomes: list[Outcome | None] = []

        def gather(x: Tensor) -> Tensor:
            outcomes.append(outcome := self._meet(self._payload_of(x), message))
            if outcome is not None and message.needs is not None:
                needed = self._needed_indices(message, outcome.contributors)
                outcome = replace(outcome, payloads=[outcome.payloads[index] for index in needed])
            return _rows_of(outcome, x)

        rows = self._call("gather", message.payloads(), 0, gather)
        [outcome] = outcomes
        attendance = replace(self._attendance(outcome, message), is_guarded=True)
        if outcome is None or outcome.mean is None:
            return message.result(rows, attendance)
        mean, senders = outcome.mean, len(outcome.contributors)
        weights = Weights.of(mean.work) if mean.work and mean.effective is None else Weights(senders, effective=mean.effective)
        return Result(rows, True, replace(attendance, weights=weights, coordinator=mean.by, is_robust=mean.is_robust))

    def _needed_indices(self, message: Message, contributors: Sequence[int]) -> list[int]:
        assert message.needs is not None
        return message.needs(contributors, [self._place_among(contributors)])

    def _place_among(self, contributors: Sequence[int]) -> int | None:
        return contributors.index(self.log.worker) if self.log.worker in contributors else None

    def _attendance(self, outcome: Outcome | None, message: Message) -> Attendance:
        worker, update = self.log.worker, message.header.update
        if outcome is None:
            return Attendance([worker], [0], Weights(1), has_long_delta=update is not None and bool(update.long_rows))
        contributors = outcome.contributors
        index = self._place_among(contributors)
        refusal = Refusal(outcome.refusal, is_of_all=not contributors) if outcome.refusal else None
        return Attendance(
            contributors, [index], Weights(len(contributors)), refusal, outcome.has_long_delta, outcome.has_changed_sender
        )

    def _payload_of(self, x: Tensor) -> memoryview:
        if self.device.type == "cuda":
            x = x.clone()  # x is the pinned staging buffer, which the next job may overwrite meanwhile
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
        raise ValueError("an elastic run has no exchanges between pairs: give a message its needs")

    def _call(self, name: str, x: Tensor, wire_bytes: int | None, primitive: Callable[[Tensor], Tensor]) -> Tensor:
        return super()._call(name, x, 0, primitive)  # the store counts what it sends

    def _through_the_host(self, name: str, primitive: Callable[[Tensor], Tensor], x: Tensor) -> Tensor:
        """Copies all rows back to the GPU. They are those of a round's contributors, so this worker's has no fixed place."""
        return primitive(self._pinned(x)).to(x.device, non_blocking=True)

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
