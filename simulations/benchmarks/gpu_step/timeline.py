"""Replays a trace on a timeline of the host's threads, the streams and the links. All workers are taken to run in step.

- A thread issues its entries one after another. It stops at a read, and at a stream whose queue of launches is full.
- An entry on a stream starts when all that it comes after have ended. It waits for its latency, and then needs its resource.
- Entries that need one resource at the same time share it equally. A stream of higher priority goes first.
"""

import heapq
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Sequence
from itertools import count, pairwise
from math import inf

from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.trace import Entry


class Resource:
    """The GPU or a link. ``_left`` has the seconds of the whole resource that each running entry still needs."""

    def __init__(self) -> None:
        self._left: dict[Entry, float] = {}
        self._most: dict[Entry, float] = {}
        self._shares: dict[Entry, float] = {}
        self._since = 0.0
        self.next_end = inf

    def add(self, entry: Entry, now: float, seconds: float, most_share: float = 1.0) -> None:
        self._advance(now)
        self._left[entry] = seconds
        self._most[entry] = most_share
        self._divide()

    def pop(self) -> Entry:
        """Removes the entry that ends at ``next_end``, and returns it."""
        entry = min(self._shares, key=self._seconds_to_end)
        self._advance(self.next_end)
        del self._left[entry], self._most[entry]
        self._divide()
        return entry

    def _seconds_to_end(self, entry: Entry) -> float:
        return max(0.0, self._left[entry]) / self._shares[entry]

    def _advance(self, now: float) -> None:
        for entry, share in self._shares.items():
            self._left[entry] -= share * (now - self._since)
        self._since = now

    def _divide(self) -> None:
        first = min((entry.priority for entry in self._left), default=0)  # as in CUDA, a lower number is a higher priority
        running = [entry for entry in self._left if entry.priority == first]
        self._shares = {entry: min(1 / len(running), self._most[entry]) for entry in running}
        self.next_end = self._since + min(map(self._seconds_to_end, running), default=inf)


class Timeline:
    """The times of ``entries`` with a link of ``bytes_per_second``. Entries outside that list count as ended.

    With ``launch_order``, an nccl kernel does not start before the one that was launched before it, of any communicator, has
    started. That is ``NCCL_LAUNCH_ORDER_IMPLICIT=1`` from CUDA 12.3 on, by ``getImplicitOrder`` in nccl's ``src/enqueue.cc``.

    Attributes:
        left: when each entry's thread has gone on.
        stopped: for the entries at which a thread has stood still, for how long.
    """

    def __init__(self, entries: Sequence[Entry], bytes_per_second: float, launch_order: bool = False) -> None:
        self.starts: dict[Entry, float] = {}
        self.ends: dict[Entry, float] = {}
        self.left: dict[Entry, float] = {}
        self.stopped: dict[Entry, float] = {}
        self._bytes_per_second = bytes_per_second
        self._now = 0.0
        self._events: list[tuple[float, int, Callable[[Entry], None], Entry]] = []
        self._numbers = count()
        self._resources = defaultdict[str, Resource](Resource)
        self._threads = defaultdict[str, deque[Entry]](deque)
        self._queued = Counter[str | None]()
        self._at_a_full_queue = defaultdict[str | None, list[Entry]](list)
        self._reached: dict[Entry, float] = {}
        self._missing = dict.fromkeys(entries, 1)  # the conditions for an entry's start, of which one is that it is issued
        self._after_its_end = defaultdict[Entry, list[Entry]](list)
        by_nccl = [entry for entry in entries if entry.transport == "nccl"]
        self._after_its_start = dict(pairwise(by_nccl)) if launch_order else {}
        self._link(entries)
        self._run()
        assert len(self.ends) == len(entries), "the trace waits for itself"

    def _link(self, entries: Sequence[Entry]) -> None:
        for entry in entries:
            self._threads[entry.thread].append(entry)
            for earlier in entry.after:
                if earlier in self._missing:
                    self._after_its_end[earlier].append(entry)
                    self._missing[entry] += 1
        for entry in self._after_its_start.values():
            self._missing[entry] += 1

    def _run(self) -> None:
        for thread in self._threads:
            self._go_on(thread)
        while True:
            resource = min(self._resources.values(), key=lambda each: each.next_end, default=None)
            next_end = inf if resource is None else resource.next_end
            if self._events and self._events[0][0] <= next_end:
                self._now, _, act, entry = heapq.heappop(self._events)
                act(entry)
            elif resource is not None and next_end < inf:
                self._now = next_end
                self._end(resource.pop())
            else:
                return

    def _later(self, seconds: float, act: Callable[[Entry], None], entry: Entry) -> None:
        heapq.heappush(self._events, (self._now + seconds, next(self._numbers), act, entry))

    # --- threads -----------------------------------------------------------------------------------------------------

    def _go_on(self, thread: str) -> None:
        if self._threads[thread]:
            entry = self._threads[thread].popleft()
            self._later(entry.host_seconds, self._issue, entry)

    def _issue(self, entry: Entry) -> None:
        self._reached.setdefault(entry, self._now)
        if entry.launches and self._queued[entry.stream] >= COSTS.QUEUED_LAUNCHES:
            self._at_a_full_queue[entry.stream].append(entry)
            return
        self._queued[entry.stream] += entry.launches
        if entry.stream is not None:
            self._leave(entry)
        self._meet_a_condition(entry)

    def _leave(self, entry: Entry) -> None:
        self.left[entry] = self._now
        if (seconds := self._now - self._reached.pop(entry)) > 0:
            self.stopped[entry] = seconds
        self._go_on(entry.thread)

    # --- streams -----------------------------------------------------------------------------------------------------

    def _meet_a_condition(self, entry: Entry) -> None:
        self._missing[entry] -= 1
        if not self._missing[entry]:
            self._later(0.0, self._start, entry)

    def _start(self, entry: Entry) -> None:
        self.starts[entry] = self._now
        self._later(entry.latency_seconds, self._occupy, entry)
        if entry in self._after_its_start:
            self._meet_a_condition(self._after_its_start[entry])

    def _occupy(self, entry: Entry) -> None:
        if entry.resource is None:
            self._end(entry)
        elif entry.resource == "ethernet":
            seconds = entry.num_bytes / self._bytes_per_second
            most_share = seconds / entry.seconds if entry.seconds > seconds > 0 else 1.0
            self._resources[entry.resource].add(entry, self._now, seconds, most_share)
        else:
            self._resources[entry.resource].add(entry, self._now, entry.seconds)

    def _end(self, entry: Entry) -> None:
        self.ends[entry] = self._now
        self._queued[entry.stream] -= entry.launches
        if entry.stream is None:
            self._leave(entry)
        for later in self._after_its_end.pop(entry, ()):
            self._meet_a_condition(later)
        for waiting in self._at_a_full_queue.pop(entry.stream, ()):
            self._issue(waiting)
