"""Counts a worker's bytes, and the time in which it waits for the network.

Every ``World`` counts into a ``Traffic``, from which a run's metrics come. Waiting is *exposed* if training stands still for it.
On a GPU it is a stream that waits, and not the host. Such a *stall* is timed by two CUDA events, which are read later.

``wire_bytes`` follows from the algorithm of the collective: gloo and nccl all-reduce and all-gather over rings. The
formulas leave out the headers of TCP/IP and of the backend's messages. A test compares them with the kernel's count of the bytes
sent on each worker's connections.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, fields

import torch

from disttrain.worlds.compression_time import CompressionTime, Moment, moment_on
from disttrain.worlds.trace import Trace
from disttrain.worlds.waits import Cause

_COUNTERS_LOCK = threading.Lock()  # a worker's lanes count into the same totals
EXPOSED = "exposed communication"
"""The row of a trace that shows a worker's waiting."""


@dataclass
class Traffic:
    """One worker's counters of bytes and of exposed time.

    The training thread, the lanes' threads and the backend's callbacks count into the same object. ``_COUNTERS_LOCK`` guards the
    totals and the list of GPU stalls. ``_waits`` has no lock: each change is one dict operation, and the reader copies it.
    """

    payload_bytes: int = 0
    """The bytes that this worker has handed over to be sent."""
    wire_bytes: int = 0
    """Bytes sent by this worker's interface, by the collective's formula."""
    exposed_seconds: float = 0.0
    """Time spent waiting for the network while computing nothing. On a GPU, the time for which its stream has stalled."""
    collectives: int = 0
    trace: Trace | None = field(default=None, compare=False, repr=False)
    _stalls: list[tuple[torch.cuda.Event, torch.cuda.Event]] = field(default_factory=list, compare=False, repr=False)
    _counted_until: torch.cuda.Event | None = field(default=None, compare=False, repr=False)
    """The end of the last stall that was counted."""
    _waits: dict[object, float] = field(default_factory=dict, compare=False, repr=False)
    """The start time of each open wait, by its handle. The watchdog of `process/waiting.py` asks for the oldest."""
    causes: dict[str, float] = field(default_factory=dict, compare=False, repr=False)
    """The parts of ``exposed_seconds`` whose cause is not the network."""
    host_bytes: int = 0
    """Bytes that all workers of this host together have sent to other hosts."""
    spans_hosts: bool = field(default=False, compare=False, repr=False)
    """Whether the run's workers are on several hosts."""
    coding_seconds: float = 0.0
    """The part of ``exposed_seconds`` in which this worker's lanes have computed, and sent nothing."""
    compression: CompressionTime = field(default_factory=CompressionTime, compare=False, repr=False)

    def add(self, payload_bytes: int, wire_bytes: int, host_bytes: int | None = None) -> None:
        """Counts a collective. Without ``host_bytes`` it counts as a ring of all workers, which leaves each host once."""
        if host_bytes is None:
            host_bytes = wire_bytes if self.spans_hosts else 0
        with _COUNTERS_LOCK:
            self.host_bytes += host_bytes
            self.payload_bytes += payload_bytes
            self.wire_bytes += wire_bytes
            self.collectives += 1

    def add_between_hosts(self, host_bytes: float) -> None:
        with _COUNTERS_LOCK:
            self.host_bytes += round(host_bytes)

    def expose(self, seconds: float, what: str = "waiting") -> None:
        """Counts ``seconds`` of waiting that end now."""
        now = time.perf_counter()
        with _COUNTERS_LOCK:
            self.exposed_seconds += seconds
            self.coding_seconds += self.compression.within(now - seconds, seconds)
        if self.trace is not None:
            self.trace.add(EXPOSED, what, now - seconds, now)

    @contextmanager
    def waiting(self, device: torch.device, what: str = "waiting") -> Iterator[None]:
        """Counts the time inside this context as exposed: the host's time, or on a GPU the time for which its stream stalls."""
        wait = self.begin_wait()
        start = moment_on(device)
        try:
            yield
        finally:
            self.end_wait(wait)
            self.has_waited(start, moment_on(device), what)

    def has_waited(self, start: Moment, end: Moment, what: str = "waiting") -> None:
        """Counts the time between two moments as exposed. The second is now."""
        if isinstance(start, float) and isinstance(end, float):
            self.expose(end - start, what)
        else:
            self.stall(start, end)  # type: ignore[arg-type]

    @contextmanager
    def because_of(self, cause: Cause | None) -> Iterator[None]:
        """Attributes the exposed time inside this context to ``cause``, except what inner code attributes to another."""
        before = self._unexplained_seconds()
        try:
            yield
        finally:
            self.blame(cause, self._unexplained_seconds() - before)

    def blame(self, cause: Cause | None, seconds: float) -> None:
        """Attributes ``seconds`` of exposed time, which are counted already, to a cause. None leaves them to the network."""
        if cause is not None and seconds > 0:
            self.causes[cause.value] = self.causes.get(cause, 0.0) + seconds

    def _unexplained_seconds(self) -> float:
        self.count_stalls()
        return self.exposed_seconds - sum(self.causes.values())

    def begin_wait(self) -> object:
        """Notes that training needs a message from now on. Returns a handle to pass to :meth:`end_wait` when it has arrived."""
        wait = object()
        self._waits[wait] = time.monotonic()
        return wait

    def end_wait(self, wait: object) -> None:
        self._waits.pop(wait, None)

    def seconds_waiting(self) -> float:
        """Returns how long training has been waiting for a message; 0 if it is not waiting. Any thread may call it."""
        now = time.monotonic()
        return now - min(self._waits.copy().values(), default=now)

    def stall(self, start: torch.cuda.Event, end: torch.cuda.Event) -> None:
        """Notes that a GPU stream waits for communication between two events. :meth:`count_stalls` measures that later."""
        with _COUNTERS_LOCK:
            self._stalls.append((start, end))

    def count_stalls(self) -> None:
        """Adds the stalls that the GPU has passed by now to ``exposed_seconds``; the host does not wait for the others.

        Time in which several streams stand still counts once.
        """
        with _COUNTERS_LOCK:
            stalls = self._stalls
            self._stalls = []
            for start, end in stalls:
                if end.query():
                    self._count_stall(start, end)
                else:
                    self._stalls.append((start, end))

    def _count_stall(self, start: torch.cuda.Event, end: torch.cuda.Event) -> None:
        counted_until = self._counted_until
        if counted_until is not None and counted_until.elapsed_time(end) < start.elapsed_time(end):
            start = counted_until  # an earlier stall has covered the time before
        seconds = start.elapsed_time(end) / 1000
        if seconds > 0:
            self.exposed_seconds += seconds
            self.coding_seconds += self.compression.within(start, seconds)
            self._counted_until = end

    def forget_waiting(self, seconds: float, coding_seconds: float = 0.0) -> None:
        """Sets the exposed time and its part for compressing back to these values, and drops the GPU stalls not counted yet."""
        with _COUNTERS_LOCK:
            self._stalls = []
            self.exposed_seconds = seconds
            self.coding_seconds = coding_seconds

    def during(self, row: str, name: str) -> AbstractContextManager[None]:
        """Context that is shown as ``name`` on a ``row`` of the timeline, if one is recorded."""
        return nullcontext() if self.trace is None else self.trace.during(row, name)

    def state(self) -> dict[str, float]:
        """Returns the totals for a checkpoint. They are the fields without ``compare=False``."""
        self.count_stalls()
        return {total.name: getattr(self, total.name) for total in fields(self) if total.compare}

    def restore(self, state: dict[str, float]) -> None:
        """Adds totals saved by :meth:`state` to those counted since this process started."""
        for name, before in state.items():
            setattr(self, name, getattr(self, name) + before)


def all_reduce_wire_bytes(payload_bytes: int, world_size: int) -> int:
    """Bytes each worker sends in a ring all-reduce: reduce-scatter, then all-gather, each (p-1)/p of the payload."""
    return round(2 * payload_bytes * (world_size - 1) / world_size)


def all_gather_wire_bytes(payload_bytes: int, world_size: int) -> int:
    """Bytes each worker sends in a ring all-gather: every payload but the neighbour's own passes once."""
    return payload_bytes * (world_size - 1)


def all_to_all_wire_bytes(payload_bytes: int, world_size: int) -> int:
    """Bytes each worker sends in an all-to-all: the whole payload but the worker's own part.

    A ring's all-gather or reduce-scatter of a whole tensor of that size sends as much.
    """
    return round(payload_bytes * (world_size - 1) / world_size)


def broadcast_wire_bytes(payload_bytes: int, rank: int, world_size: int) -> int:
    """Bytes that ``rank`` sends in a broadcast from worker 0 down gloo's binomial tree: one payload to each of its children.

    On level l, the first 2^l workers have the payload, and rank r sends it to rank r + 2^l.
    """
    levels = range((world_size - 1).bit_length())
    children = [rank + 2**level for level in levels if rank < 2**level and rank + 2**level < world_size]
    return payload_bytes * len(children)
