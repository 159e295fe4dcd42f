"""The kit's workers serve one case after another, and no case meets what an earlier one has left."""

import os
import subprocess
import threading

import pytest
import torch
import torch.distributed as dist
from torch.distributed.tensor import DeviceMesh, DTensor, Shard

from disttrain.worlds import TorchWorld
from tests.kit import WorkerFailed, _kill

LEFT = []


@pytest.fixture
def kept():
    """Workers that only this test has used."""
    own = []
    yield own
    _kill([worker.process for worker in own])


def meets_and_changes_settings(world):
    found = os.environ.get("LEFT"), torch.rand(1).item(), world.lane("a lane").gather(world.ids[None]).flatten().tolist()
    os.environ["LEFT"] = "yes"
    return os.getpid(), found


def test_the_next_case_has_the_same_processes_and_finds_them_as_the_first_did(workers):
    first = workers(2, meets_and_changes_settings)
    assert workers(2, meets_and_changes_settings) == first
    assert [(left, gathered) for _, (left, _, gathered) in first] == [(None, [0, 1])] * 2


def patches_a_class():
    TorchWorld.lane = None


def patches_torch():
    torch.empty = None


def fills_a_list():
    LEFT.append(1)


def leaves_a_thread():
    threading.Thread(target=threading.Event().wait, daemon=True).start()


def leaves_a_file():
    os.open(os.devnull, os.O_RDONLY)


def leaves_a_process():
    subprocess.Popen(["sleep", "600"])


def sets_a_switch():
    torch.set_default_dtype(torch.float64)


@pytest.mark.parametrize(
    "leave", [patches_a_class, patches_torch, fills_a_list, leaves_a_thread, leaves_a_file, leaves_a_process, sets_a_switch]
)
def test_a_worker_in_which_something_is_left_is_replaced(launched, leave):
    before = launched(1, os.getpid)
    assert launched(1, os.getpid) == before
    launched(1, leave)
    assert launched(1, os.getpid) != before


def fails_on_worker_1():
    assert os.environ["RANK"] != "1"


def test_a_failure_ends_the_whole_group(launched):
    before = launched(2, os.getpid)
    with pytest.raises(WorkerFailed, match="worker 0 finished"):
        launched(2, fails_on_worker_1)
    assert not set(launched(2, os.getpid)) & set(before)


def gathers_zeros_like_a_shard(world, num_other_groups):
    for _ in range(num_other_groups):
        dist.new_group()
    mesh = DeviceMesh.from_group(dist.new_group(), "cpu")
    shard = DTensor.from_local(torch.ones(2), mesh, [Shard(0)])
    return torch.zeros_like(shard).full_tensor().tolist()


def test_a_case_does_not_get_the_mesh_that_torch_has_cached_in_an_earlier_one(workers):
    for num_other_groups in (1, 0):  # so that the meshes are equal, and their groups have different names
        assert workers(2, gathers_zeros_like_a_shard, num_other_groups) == [[0] * 4] * 2
