"""Our process groups beside a script's own, also where that has bound its default group to a GPU."""

import gc
import socket
import threading
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn

import disttrain
from disttrain.worlds import TorchWorld
from disttrain.worlds.torch_world import timeout_of
from tests.fake_cuda import CUDA
from tests.fake_machine import Event
from tests.fake_nccl import gpus_with_nccl
from tests.waiting import wait_until

slow = pytest.mark.slow
VERSIONS = ["2.13.0", pytest.param("2.16.0", marks=slow)]


def with_lanes(version):
    with gpus_with_nccl(version) as gpu:
        dist.init_process_group("nccl", device_id=CUDA)
        world = TorchWorld(device=CUDA)
        lanes = world.lane("deltas", [0]), world.lane("steps", [1], in_step=True), world.lane("gradients", in_step=True)
        assert not gpu.messages
        for lane in lanes:
            assert not len(lane.rows) or lane.group.size() == lane.size  # which connects nccl
        assert dist.group.WORLD.bound_device_id == CUDA
        first_messages = [each.ranks for each in gpu.messages]  # nccl waits for ever for a member that has nothing to send
        return [lane.has_nccl if len(lane.rows) else None for lane in lanes], first_messages, set(gpu.connected)


@pytest.mark.parametrize("version", VERSIONS)
def test_lanes_of_some_workers_need_no_split_and_only_those_of_a_step_take_nccl(launched, version):
    first, second = launched(2, with_lanes, version)
    assert first == ([False, None, True], [(0, 1)], {CUDA})
    assert second == ([None, True, True], [(1,), (0, 1)], {CUDA})


def attached_as_under_lightning(version, has_two_hosts):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    with gpus_with_nccl(version) as gpu:
        dist.init_process_group("nccl", device_id=CUDA)
        model = fully_shard(nn.Linear(8, 8), mesh=init_device_mesh("cuda", (2,)))
        optimizer = torch.optim.SGD(model.parameters())
        with patch.object(socket, "gethostname", lambda: f"host{dist.get_rank() * has_two_hosts}"):
            exchange = disttrain.attach(model, optimizer, "ddp")
        with patch.object(Event, "elapsed_time", lambda *_: 60_000):  # nccl returns at once, and only the GPU waits
            model(torch.ones(1, 8, device=CUDA)).sum().backward()
            optimizer.step()
            exchange.finish()
            return len(gpu.connected), exchange.attached.strategy.world.traffic.state()["exposed_seconds"]


@slow
@pytest.mark.parametrize("version", ["2.13.0", "2.16.0"])
def test_attach_to_a_sharded_model_needs_no_split_and_no_further_communicator(launched, version):
    assert launched(2, attached_as_under_lightning, version, False) == [(1, 0)] * 2


@slow
def test_fsdp_between_hosts_counts_the_waiting_of_its_gpu(launched):
    for _, seconds in launched(2, attached_as_under_lightning, "2.13.0", True):
        assert seconds >= 2 * 60  # a gather and a reduction


def among_unlike_numbers_of_groups(world):
    dist.new_group([0])
    pair = world.lane("pair", [0, 1])
    total = pair.lane("inner").mean(torch.full((1, 1), float(world.rank))).item() if world.rank < 2 else None
    last = torch.ones(1)
    dist.all_reduce(last, group=dist.new_group(timeout=timedelta(seconds=30)))
    return total, last.item()


@slow
def test_neither_our_groups_nor_a_scripts_depend_on_how_many_a_process_has(workers):
    assert workers(3, among_unlike_numbers_of_groups) == [(0.5, 3), (0.5, 3), (None, 3)]


@pytest.mark.parametrize("name", ["nccl", "nccl2"])
def test_the_timeout_of_nccl_is_found_under_both_its_names(name):
    backend = SimpleNamespace(name=lambda: name, options=SimpleNamespace(_timeout=timedelta(hours=2)))
    assert timeout_of(SimpleNamespace(_device_types=[CUDA], _get_backend=lambda device: backend)) == timedelta(hours=2)


def careless(version, uuid, options):
    with gpus_with_nccl(version, uuid, patience=timedelta(seconds=5)):
        try:
            dist.init_process_group("nccl", **options)
            dist.new_group([0], backend="gloo")
        except RuntimeError as error:
            return str(error)


@slow
def test_the_fake_has_the_split_and_connects_at_once_from_2_15_on(launched):
    assert launched(2, careless, "2.13.0", None, {"device_id": CUDA})[1] == "nccl would wait for ever in split 1"
    assert launched(2, careless, "2.16.0", None, {"device_id": CUDA}) == [None, None]
    assert launched(2, careless, "2.13.0", "shared", {}) == [None, None]
    assert "Duplicate GPU" in launched(2, careless, "2.15.0", "shared", {})[0]


def trains_and_drops_a_model():
    model = nn.parallel.DistributedDataParallel(nn.Linear(8, 8))
    model.register_comm_hook(disttrain.CommHookState(model, "quantized"), disttrain.comm_hook)
    model(torch.ones(1, 8)).sum().backward()


def in_many_trials(world):
    kept = world.lane("kept")
    scripts = TorchWorld(dist.new_group()).group
    threads = set(threading.enumerate())
    groups = []
    with patch("disttrain.worlds.in_flight.IDLE_SECONDS", 600), patch("disttrain.worlds.process.waiting.WARN_AFTER_SECONDS", 6e3):
        for _ in range(3):
            trains_and_drops_a_model()
            wait_until(lambda: gc.collect() == 0 and set(threading.enumerate()) <= threads, seconds=20)
            groups.append(len(dist.distributed_c10d._world.pg_map))
    dist.barrier(scripts)
    return groups, kept.gather(world.ids[None]).flatten().tolist()


def test_the_groups_and_threads_of_dropped_models_go_and_all_others_stay(workers):
    assert workers(2, in_many_trials) == [([5, 5, 5], [0, 1])] * 2
