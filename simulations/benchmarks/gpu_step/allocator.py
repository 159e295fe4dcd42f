"""The rules of torch's caching allocator for CUDA, with its default settings, on a GPU that never runs out of memory.

They follow ``DeviceCachingAllocator`` in ``c10/cuda/CUDACachingAllocator.cpp``, whose functions the docstrings name. The sizes
are those of ``c10/core/AllocatorConfig.h``.

The allocator takes *segments* from CUDA, and cuts *blocks* from them. A segment serves only the stream for which it was taken,
and only small or only large requests. *Reserved* memory is the sum of all segments.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, insort
from collections import Counter, defaultdict
from dataclasses import dataclass
from itertools import count

MIB = 2**20
LEAST_BLOCK = 512
LARGEST_SMALL_REQUEST = MIB
SMALL_SEGMENT = 2 * MIB
SHARED_SEGMENT = 20 * MIB
"""The segment for a large request below ``LEAST_OWN_SEGMENT``. Later requests may use its rest."""
LEAST_OWN_SEGMENT = 10 * MIB
SEGMENT_MULTIPLE = 2 * MIB


@dataclass(slots=True, eq=False)
class Block:
    """A part of a segment, between its neighbours there. It is *cached* if a request may take it."""

    stream: str
    is_small: bool
    address: int
    size: int
    previous: Block | None = None
    next: Block | None = None
    is_cached: bool = False


class CachingAllocator:
    """Its caller passes the host's time, which must not run backwards.

    Attributes:
        reserved: by stream, the bytes of its segments.
    """

    def __init__(self) -> None:
        self.reserved = Counter[str]()
        self._pools = defaultdict[tuple[str, bool], list[Block]](list)  # cached blocks, sorted by size and address
        self._pending: list[tuple[float, int, Block]] = []  # a heap of the freed blocks that wait for other streams
        self._numbers = count()
        self._next_address = 0

    def allocate(self, num_bytes: int, stream: str, now: float = 0.0) -> Block:
        """Takes the smallest cached block of the stream that fits, or else a new segment (``malloc``, ``get_free_block``)."""
        self._process_events(now)
        size = _rounded_up(num_bytes, LEAST_BLOCK)
        is_small = size <= LARGEST_SMALL_REQUEST
        pool = self._pools[stream, is_small]
        place = bisect_left(pool, (size, 0), key=_order)
        block = pool.pop(place) if place < len(pool) else self._new_segment(size, stream, is_small)
        block.is_cached = False
        if _should_split(block, size):
            self._split(block, size)
        return block

    def free(self, block: Block, in_use_until: float | None = None) -> None:
        """Returns a block to its own stream at once, whatever the GPU is doing (``free``).

        After ``record_stream`` for other streams, it waits until these have run all that they have been given so far
        (``insert_events``). That time is ``in_use_until``.
        """
        if in_use_until is None:
            self._cache(block)
        else:
            heapq.heappush(self._pending, (in_use_until, next(self._numbers), block))

    def empty_cache(self) -> None:
        """Waits for all events, and gives CUDA the segments of which nothing is in use (``release_cached_blocks``)."""
        self._process_events(float("inf"))
        for pool in self._pools.values():
            for block in [each for each in pool if each.previous is None and each.next is None]:
                pool.remove(block)
                self.reserved[block.stream] -= block.size

    def _process_events(self, now: float) -> None:
        while self._pending and self._pending[0][0] <= now:
            self._cache(heapq.heappop(self._pending)[-1])

    def _new_segment(self, size: int, stream: str, is_small: bool) -> Block:
        segment = Block(stream, is_small, self._next_address, _segment_size(size))
        self._next_address += segment.size
        self.reserved[stream] += segment.size
        return segment

    def _split(self, block: Block, size: int) -> None:
        """Keeps the first ``size`` bytes in the block, and caches the rest (``alloc_found_block``)."""
        rest = Block(block.stream, block.is_small, block.address + size, block.size - size, block, block.next)
        if block.next is not None:
            block.next.previous = rest
        block.next = rest
        block.size = size
        self._cache(rest)

    def _cache(self, block: Block) -> None:
        """Puts a block into its pool, joined with its cached neighbours (``free_block``, ``try_merge_blocks``)."""
        pool = self._pools[block.stream, block.is_small]
        if block.next is not None and block.next.is_cached:
            del pool[bisect_left(pool, _order(block.next), key=_order)]
            _absorb_the_next(block)
        if block.previous is not None and block.previous.is_cached:
            block = block.previous
            del pool[bisect_left(pool, _order(block), key=_order)]
            _absorb_the_next(block)
        block.is_cached = True
        insort(pool, block, key=_order)


def _order(block: Block) -> tuple[int, int]:
    return block.size, block.address


def _absorb_the_next(block: Block) -> None:
    assert block.next is not None
    block.size += block.next.size
    block.next = block.next.next
    if block.next is not None:
        block.next.previous = block


def _rounded_up(size: int, multiple: int) -> int:
    return -(-size // multiple) * multiple


def _segment_size(size: int) -> int:
    """Follows ``get_allocation_size``."""
    if size <= LARGEST_SMALL_REQUEST:
        return SMALL_SEGMENT
    return SHARED_SEGMENT if size < LEAST_OWN_SEGMENT else _rounded_up(size, SEGMENT_MULTIPLE)


def _should_split(block: Block, size: int) -> bool:
    """Says whether the rest of a block could serve another request of its pool (``should_split``)."""
    rest = block.size - size
    return rest >= LEAST_BLOCK if block.is_small else rest > LARGEST_SMALL_REQUEST
