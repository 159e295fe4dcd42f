"""Finds the memory that a training has allocated and reserved, from the calls of the allocator in its trace.

Allocated memory follows from the order of the calls. Reserved memory depends on the link too: the further the host runs ahead of
the GPU, the more blocks wait for streams that have not yet passed them.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from math import inf

from simulations.benchmarks.gpu_step.allocator import Block, CachingAllocator
from simulations.benchmarks.gpu_step.timeline import Timeline
from simulations.benchmarks.gpu_step.trace import Allocation, AllocatorCall, Call, Entry, Trace


def allocated_bytes(trace: Trace, first_step: int) -> int:
    """Returns the most bytes that tensors have held on the GPU, from ``first_step`` on."""
    now = 0
    peak = 0
    for call in trace.calls:
        if call.allocation is not None:
            now += call.allocation.num_bytes if call.what is Call.ALLOCATE else -call.allocation.num_bytes
        peak = max(peak, now) if call.step >= first_step else now
    return peak


def reserved_bytes(trace: Trace, timeline: Timeline, first_step: int) -> Counter[str]:
    """Returns by stream what the allocator has reserved at its peak, if its cache is emptied before ``first_step``.

    The first steps leave segments that no later one needs, such as DDP's first bucket. A GPU that is short of memory frees them
    once, at no lasting cost.
    """
    allocator = CachingAllocator()
    blocks: dict[Allocation, Block] = {}
    peak: Counter[str] | None = None
    for now, call in sorted(_with_their_times(trace, timeline), key=lambda timed: timed[0]):
        if peak is None and call.step >= first_step:
            allocator.empty_cache()
            peak = Counter()
        if call.what is Call.ALLOCATE:
            blocks[call.allocation] = allocator.allocate(call.allocation.num_bytes, call.allocation.stream, now)
        elif call.what is Call.FREE:
            allocator.free(blocks.pop(call.allocation), max((timeline.ends[entry] for entry in call.after), default=None))
        else:
            peak = None if peak is None else max(peak, +allocator.reserved, key=Counter.total)
            allocator.empty_cache()
    return max(peak or Counter(), +allocator.reserved, key=Counter.total)


def _with_their_times(trace: Trace, timeline: Timeline) -> Iterator[tuple[float, AllocatorCall]]:
    """Yields each call with the host's modelled time.

    Chance decides which of two threads drops a tensor last while the trace is written. So memory is freed no earlier than any
    thread has launched its last use.
    """
    last_uses = defaultdict[Allocation, dict[str, Entry]](dict)
    for entry in trace.entries:
        for extent in (*entry.reads, *entry.writes):
            last_uses[extent.allocation][entry.thread] = entry
    allocated_at: dict[Allocation | None, float] = {}
    for call in trace.calls:
        now = timeline.left.get(call.previous, 0.0) + call.host_seconds
        if call.what is Call.FREE:
            used_at = max((timeline.left[entry] for entry in last_uses[call.allocation].values()), default=-inf)
            now = max(now, used_at, allocated_at.pop(call.allocation))
        else:
            allocated_at[call.allocation] = now
        yield now, call
