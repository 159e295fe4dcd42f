"""The instrument's caching allocator has the rules of torch's `CUDACachingAllocator.cpp`. Comments name their functions there."""

import re
from pathlib import Path

import pytest
import torch
from hypothesis import given, strategies as st

from simulations.benchmarks.gpu_step import allocator as rules
from simulations.benchmarks.gpu_step.allocator import MIB, CachingAllocator
from tests.reference import caching_allocator as reference

HEADER = Path(torch.__file__).parent / "include/c10/core/AllocatorConfig.h"


@pytest.mark.skipif(not HEADER.exists() or "kMinBlockSize" not in HEADER.read_text(), reason="this torch's headers lack them")
def test_the_sizes_are_those_of_the_installed_torch():
    found = re.findall(r"\b(k[A-Z]\w+|large_segment_size_)(?: = |\{)(\d+)", HEADER.read_text())
    sizes = {name: int(size) for name, size in found}
    assert sizes["kMinBlockSize"] == rules.LEAST_BLOCK
    assert sizes["kSmallSize"] == rules.LARGEST_SMALL_REQUEST
    assert sizes["kSmallBuffer"] == rules.SMALL_SEGMENT
    assert sizes["kMinLargeAlloc"] == rules.LEAST_OWN_SEGMENT
    assert sizes["kRoundLarge"] == rules.SEGMENT_MULTIPLE
    assert sizes.get("kLargeBuffer", sizes.get("large_segment_size_")) == rules.SHARED_SEGMENT


@pytest.mark.parametrize(
    ("request_bytes", "block_bytes", "segment_bytes"),
    [
        (1, 512, 2 * MIB),
        (513, 1024, 2 * MIB),
        (MIB, MIB, 2 * MIB),
        (MIB + 1, MIB + 512, 20 * MIB),
        (10 * MIB - 512, 10 * MIB - 512, 20 * MIB),
        (10 * MIB - 511, 10 * MIB, 10 * MIB),
        (11 * MIB - 512, 11 * MIB - 512, 12 * MIB),
        (11 * MIB, 12 * MIB, 12 * MIB),  # a large block keeps a rest of at most 1 MiB
    ],
)
def test_requests_and_segments_are_rounded_up(request_bytes, block_bytes, segment_bytes):  # round_size, should_split
    allocator = CachingAllocator()
    assert allocator.allocate(request_bytes, "a").size == block_bytes
    assert allocator.reserved == {"a": segment_bytes}


def test_a_freed_block_serves_only_its_own_stream_and_pool():  # get_pool, get_free_block
    allocator = CachingAllocator()
    allocator.free(allocator.allocate(100 * MIB, "a"))
    allocator.allocate(100 * MIB, "b")
    allocator.allocate(MIB, "a")
    assert allocator.reserved == {"a": 102 * MIB, "b": 100 * MIB}
    allocator.allocate(100 * MIB, "a")
    assert allocator.reserved["a"] == 102 * MIB


def test_a_request_takes_the_smallest_block_that_fits_and_splits_it():  # get_free_block, alloc_found_block
    allocator = CachingAllocator()
    blocks = [allocator.allocate(size * MIB, "a") for size in (60, 30, 12)]
    for block in blocks:
        allocator.free(block)
    assert allocator.allocate(14 * MIB, "a").address == 60 * MIB
    assert allocator.allocate(16 * MIB, "a").address == 74 * MIB


def test_free_neighbours_merge_inside_a_segment_but_never_across_two():  # try_merge_blocks
    allocator = CachingAllocator()
    first, middle, last = (allocator.allocate(6 * MIB, "a") for _ in range(3))
    for block in (first, last, middle):
        allocator.free(block)
    whole = allocator.allocate(20 * MIB, "a")
    assert allocator.reserved.total() == 20 * MIB
    allocator.free(allocator.allocate(20 * MIB, "a"))
    allocator.free(whole)
    allocator.allocate(40 * MIB, "a")
    assert allocator.reserved.total() == 80 * MIB


@pytest.mark.parametrize(("now", "reserved"), [(4.9, 40 * MIB), (5.0, 20 * MIB)])
def test_a_block_that_other_streams_use_is_neither_reused_nor_merged_before_their_events(now, reserved):  # process_events
    allocator = CachingAllocator()
    recorded, neighbour = (allocator.allocate(8 * MIB, "a") for _ in range(2))
    allocator.free(recorded, in_use_until=5.0)
    allocator.free(neighbour)
    allocator.allocate(20 * MIB, "a", now)
    assert allocator.reserved.total() == reserved


def test_emptying_the_cache_waits_for_events_and_keeps_segments_that_are_partly_in_use():  # release_cached_blocks
    allocator = CachingAllocator()
    allocator.free(allocator.allocate(100 * MIB, "a"))
    allocator.allocate(2 * MIB, "a")
    allocator.free(allocator.allocate(50 * MIB, "b"), in_use_until=1e9)
    allocator.empty_cache()
    assert +allocator.reserved == {"a": 100 * MIB}


SIZES = st.integers(1, 2 * MIB) | st.integers(1, 40).map(lambda number: number * MIB) | st.integers(MIB, 40 * MIB)


@given(st.lists(st.tuples(SIZES, st.sampled_from("ab"), st.integers(1, 10), st.integers(0, 3)), min_size=10, max_size=60))
def test_any_requests_get_the_blocks_of_the_reference(requests):
    """One request comes in each second. It lives for some seconds, and another stream may use it for some more."""
    ours = CachingAllocator()
    theirs = reference.Allocator()
    blocks = []
    for now, (num_bytes, stream, lifetime, later_use) in enumerate(requests):
        for block, address, freed_at, unused_at in blocks:
            if now == freed_at:
                ours.free(block, unused_at if unused_at > freed_at else None)
            if now == unused_at:
                theirs.free(address)
        block = ours.allocate(num_bytes, stream, now)
        address = theirs.allocate(num_bytes, stream)
        assert (block.address, block.address + block.size) == (address, theirs.taken[address])
        blocks.append((block, address, now + lifetime, now + lifetime + later_use))
    assert ours.reserved.total() == theirs.segments[-1][-1]
