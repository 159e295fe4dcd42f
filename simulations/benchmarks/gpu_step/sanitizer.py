"""Looks for races between streams in a trace, with torch's own sanitizer (``torch.cuda._sanitizer``).

Its ``EventHandler`` reports two accesses to one address, of which one writes, unless events order them. So a race is found
whatever the times are. It needs no GPU. This file tells it three things that it would not know on one:

- It knows a tensor only by its first address. Here an allocation is cut into *pieces* at the borders of all its views.
- Each thread of the host is a stream of its own. So one thread's ``synchronize`` orders nothing that another one launches.
- It does not know the caching allocator. Here a stream's next allocation overwrites all memory that has been freed to that
  stream, after the events for which the allocator would wait.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable
from typing import NamedTuple

from torch.cuda._sanitizer import EventHandler

from simulations.benchmarks.gpu_step.trace import Allocation, AllocatorCall, Call, Entry, Extent, Trace

REUSE = "the allocator's reuse"
"""The name of the kernel that overwrites freed memory, and of its stream."""


class Access(NamedTuple):
    name: str
    place: str
    stream: str

    def __str__(self) -> str:
        return f"{self.name} at {self.place} [{self.stream}]"


class Race(NamedTuple):
    """Two accesses to the same memory, in the order in which they were launched. The GPU may run them in any."""

    first: Access
    second: Access

    def __str__(self) -> str:
        return f"{self.second} does not wait for {self.first}"


def races_in(trace: Trace) -> Counter[Race]:
    """Returns each race, and how often it has come."""
    sanitizer = _Sanitizer(_Pieces(trace.entries))
    for each in sorted((*trace.entries, *trace.calls), key=lambda each: each.number):
        if isinstance(each, Entry):
            sanitizer.issue(each)
        elif each.what is Call.FREE:
            sanitizer.free(each)
        elif each.what is Call.ALLOCATE:
            sanitizer.allocate(each)
    return sanitizer.races


def _stream_of(entry: Entry) -> str:
    return entry.stream or _of_a_thread(entry.thread)


def _of_a_thread(name: str) -> str:
    return f"the thread {name}"


class _Pieces:
    """Numbers the pieces of the allocations that can race: those that a stream uses which has not allocated them."""

    def __init__(self, entries: Iterable[Entry]) -> None:
        borders = defaultdict[Allocation, set[int]](set)
        shared: set[Allocation] = set()
        for entry in entries:
            for allocation, start, end in (*entry.reads, *entry.writes):
                borders[allocation].update((start, end))
                if _stream_of(entry) != allocation.stream:
                    shared.add(allocation)
        self._numbers: dict[Allocation, dict[int, int]] = {}  # of the piece that begins at each border
        total = 0
        for allocation in shared:
            self._numbers[allocation] = {border: number for number, border in enumerate(sorted(borders[allocation]), total)}
            total += len(borders[allocation])

    def of(self, extents: Iterable[Extent]) -> set[int]:
        pieces: set[int] = set()
        for allocation, start, end in extents:
            if numbers := self._numbers.get(allocation):
                pieces.update(range(numbers[start], numbers[end]))
        return pieces

    def all_of(self, allocation: Allocation) -> set[int]:
        return set(self._numbers.get(allocation, {}).values())


class _Sanitizer:
    """Feeds torch's handler. Streams are known by their names, and events by the entry or the call that records them."""

    def __init__(self, pieces: _Pieces) -> None:
        self.races = Counter[Race]()
        self._pieces = pieces
        self._handler = EventHandler()
        self._accesses: dict[int, Access] = {}  # by the handler's number of the launch
        self._freed = defaultdict[str, list[AllocatorCall]](list)  # by stream, since its last allocation

    def issue(self, entry: Entry) -> None:
        stream = _stream_of(entry)
        self._follow(stream, entry.thread, entry.after)
        written = self._pieces.of(entry.writes)
        self._launch(Access(entry.name, entry.place, stream), self._pieces.of(entry.reads) - written, written)
        self._handler._handle_event_record(entry, stream)

    def free(self, call: AllocatorCall) -> None:
        if self._pieces.all_of(call.allocation):
            self._handler._handle_event_record(call, _of_a_thread(call.thread))
            self._freed[call.allocation.stream].append(call)

    def allocate(self, call: AllocatorCall) -> None:
        for freed in self._freed.pop(call.allocation.stream, ()):
            self._handler.syncs.current_sync_states[REUSE] = {}  # one block's events must not protect the next
            self._follow(REUSE, call.thread, (*call.after, freed, *freed.after))
            name = f"the reuse of memory from the stream {freed.allocation.stream}, which was allocated"
            self._launch(Access(name, freed.allocation.place, REUSE), set(), self._pieces.all_of(freed.allocation))

    def _follow(self, stream: str, thread: str, events: Iterable[Hashable]) -> None:
        """Lets a stream wait for ``events``, and for all that the thread which feeds it has waited for."""
        self._handler._handle_event_record(thread, _of_a_thread(thread))
        for event in (thread, *events):
            self._handler._handle_event_wait(event, stream)

    def _launch(self, access: Access, read: set[int], written: set[int]) -> None:
        if not read and not written:
            return
        errors = self._handler._handle_kernel_launch(access.stream, read, written, set(), access.name, defaultdict(list))
        self._accesses[self._handler.seq_num] = access
        self.races.update({Race(self._accesses[error.previous_access.seq_num], access) for error in errors})
