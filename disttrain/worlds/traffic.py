"""Counts a worker's bytes, and the time in which it waits for the network.

Every ``World`` counts into a ``Traffic``, from which a run's metrics come. Waiting is *exposed* if training stands still for it.
On a GPU it is a stream that waits, and not the host. Such a *stall* is timed by two CUDA events, which are read later.

A lane's jobs compress and send messages. A wait counts for compressing while a job runs and no message is under way.
`torch_world.py` records both kinds of intervals in a :class:`CompressionTime`.

``wire_bytes`` follows from the algorithm of the collective: gloo and nccl all-reduce and all-gather over rings. The
formulas leave out the headers of TCP/IP and of the backend's messages. A test compares them with the kernel's count of the bytes
sent on each worker's connections.
"""

import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, fields
from typing import Any

import torch

from disttrain.core.waits import Cause
from disttrain.worlds.trace import Trace

_COUNTERS_LOCK = threading.Lock()  # a worker's lanes count into the same totals
EXPOSED = "exposed communication"
"""The row of a trace that shows a worker's waiting."""
Moment = float | torch.cuda.Event
"""A reading of ``time.perf_counter``, or on a GPU an event on a stream."""
REMEMBERED = 1024
"""The number of the latest jobs, and of the latest messages, that a wait is compared with."""
KIND = 2
"""The index of an interval's kind, after its start and its end."""
MOST_SIZES = 256
TIMES_OF_A_SIZE = 32
"""The number of sizes of messages whose times are kept apart, and of the latest times that are kept for each."""


def timed_event(device: torch.device) -> torch.cuda.Event:
    """Records a timing event on the device's current stream."""
    event = torch.cuda.Event(enable_timing=True)
    event.record(torch.cuda.current_stream(device))  # type: ignore[no-untyped-call]
    return event


def moment_on(device: torch.device) -> Moment:
    return timed_event(device) if device.type == "cuda" else time.perf_counter()


class _Intervals:
    """The latest intervals of one activity. Any thread may add to them.

    ``on_forgetting`` gets the seconds and the kind of each interval that has ended before the latest wait.
    """

    def __init__(self, on_forgetting: Callable[[float, int], None] | None = None) -> None:
        self._on_forgetting = on_forgetting
        # An interval is [start, end, kind]. Its end is None while it lasts, and it is emptied when it can be forgotten.
        self._latest = deque[list[Any]](maxlen=REMEMBERED)

    @contextmanager
    def during(self, device: torch.device) -> Iterator[list[Any]]:
        interval = [moment_on(device), None, 0]
        self._latest.append(interval)
        try:
            yield interval
        finally:
            interval[1] = moment_on(device)

    def seconds_within(self, start: Moment, seconds: float) -> float:
        """Returns for how many of the ``seconds`` after ``start`` any interval has lasted. Forgets the intervals before."""
        overlaps = []
        for interval in self._latest.copy():  # other threads may append meanwhile
            if not interval:
                continue
            begin, end = (_seconds_after(start, moment) for moment in interval[:KIND])
            if end > 0:
                overlaps.append((begin, min(end, seconds)))
                continue
            if self._on_forgetting is not None:
                self._on_forgetting(end - begin, interval[KIND])
            interval.clear()
        while self._latest and not self._latest[0]:
            self._latest.popleft()
        return _length_of_union(overlaps)


def _length_of_union(intervals: list[tuple[float, float]]) -> float:
    """Returns how much of the time after 0 the intervals cover."""
    total = 0.0
    covered_until = 0.0
    for begin, end in sorted(intervals):
        total += max(0.0, end - max(begin, covered_until))
        covered_until = max(covered_until, end)
    return total


def _seconds_after(start: Any, moment: Any) -> float:
    """Returns the seconds from ``start`` to ``moment``; infinity if that has not come yet, or is of another clock."""
    if isinstance(start, float) and isinstance(moment, float):
        return moment - start
    if moment is None or isinstance(start, float) or isinstance(moment, float) or not moment.query():
        return float("inf")
    return start.elapsed_time(moment) / 1000


class _MessageTimes:
    """The times of messages, by their sizes. A run sends the same sizes again and again."""

    def __init__(self) -> None:
        self._counts = Counter[int]()
        self._latest: dict[int, deque[float]] = {}
        self._other_seconds = 0.0

    def add(self, seconds: float, size: int) -> None:
        if size not in self._latest and len(self._latest) >= MOST_SIZES:
            self._other_seconds += seconds
            return
        self._latest.setdefault(size, deque(maxlen=TIMES_OF_A_SIZE)).append(seconds)
        self._counts[size] += 1

    def total(self) -> float:
        """Counts each message with the lower quartile of its size's times, in which the other workers were ready."""
        usual = {size: sorted(times)[len(times) // 4] for size, times in self._latest.copy().items()}
        return self._other_seconds + sum(self._counts[size] * seconds for size, seconds in usual.items())


class _Compiling:
    """Knows when this process compiles the kernels of its compressors. Any thread may use it.

    Attributes:
        seconds: the time that compiling has taken so far.
    """

    def __init__(self) -> None:
        self.seconds = 0.0
        self._starts: list[float] = []

    @property
    def is_under_way(self) -> bool:
        return bool(self._starts)

    @contextmanager
    def during(self) -> Iterator[None]:
        start = time.perf_counter()
        self._starts.append(start)
        try:
            yield
        finally:
            self.seconds += time.perf_counter() - start
            self._starts.remove(start)


compiling = _Compiling()


class CompressionTime:
    """Remembers when a worker's lanes have run jobs, and when their messages were under way."""

    def __init__(self) -> None:
        self._jobs = _Intervals()
        self._message_times = _MessageTimes()
        self._messages = _Intervals(self._message_times.add)

    def job(self, device: torch.device) -> AbstractContextManager[object]:
        return self._jobs.during(device)

    def message(self, device: torch.device) -> AbstractContextManager[list[Any]]:
        """Context for a message of a job. The job may set the entry ``KIND`` of its value to the message's size."""
        return self._messages.during(device)

    def sending_seconds(self) -> float:
        """Estimates the time that the link has needed for all messages, whether or not the worker has waited for them."""
        return self._message_times.total()

    def within(self, start: Moment, seconds: float) -> float:
        """Returns the time of compressing in a wait of ``seconds`` from ``start``.

        Pass the waits one at a time and in their order, because each call forgets the intervals before its ``start``.
        """
        return max(0.0, self._jobs.seconds_within(start, seconds) - self._messages.seconds_within(start, seconds))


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
