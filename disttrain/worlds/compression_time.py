"""Measures how much of a worker's waiting is due to compressing and decompressing, and not to the network.

A lane's jobs compress and send messages. Compressing is the time in which a job runs while no message is under way.
`torch_world.py` records both kinds of intervals, and `traffic.py` compares each wait with them.
"""

import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch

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
