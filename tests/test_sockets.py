"""The kernel's count of sent bytes, against which other tests check ours."""

import time

import pytest
import torch
import torch.distributed as dist

from tests.sockets import bytes_sent, bytes_sent_at_the_end


def counted_late_by_one(world):
    before = bytes_sent()
    dist.all_reduce(torch.ones(100_000))
    dist.barrier()
    time.sleep(world.rank / 2)
    return bytes_sent_at_the_end() - before


def test_a_worker_that_counts_after_its_peer_is_done_finds_all_bytes(workers):
    assert workers(2, counted_late_by_one) == pytest.approx([400_000, 400_000], rel=0.02)
