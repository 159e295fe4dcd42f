"""A lane on a GPU works on a stream of its own, and no tensor is read before it is ready; on simulated streams."""

import time

import pytest
import torch
import torch.distributed as dist

from disttrain.worlds import TorchWorld, torch_world
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.world import MixingRound
from tests.fake_cuda import CudaTensor, FakeCuda
from tests.fake_machine import DEFAULT, Event, current
from tests.worlds.streams import GPU, simulate_streams


def launch(what):
    """Starts a kernel on the current stream."""
    current().work.add(what)


def is_ready(what):
    """Whether a kernel that starts now on the current stream comes after ``what``."""
    return what in current().work


def job(x, earlier):
    assert current() is not DEFAULT
    assert is_ready("the argument")
    assert all(map(is_ready, earlier))
    launch("the result")
    return x + 1


def exchanges(world, at_once):
    simulate_streams(at_once)
    lane = TorchWorld(device=GPU).lane("deltas")
    launch("the argument")
    in_flight = lane.start(job, torch.zeros(1, 3), [])
    assert not is_ready("the result")  # training's stream goes on meanwhile
    assert in_flight.take().tolist() == [[1.0] * 3]
    assert is_ready("the result")
    launch("the next argument")
    lane.start(job, torch.zeros(1, 3), ["the next argument"]).take()
    return lane.mean(torch.full((1, 2), float(world.rank))).tolist()  # a primitive called directly


@pytest.mark.parametrize("at_once", [False, True])
def test_each_side_waits_for_the_others_tensors_on_the_gpu(workers, at_once):
    assert workers(2, exchanges, at_once) == [[[0.5, 0.5]]] * 2


def futures(world, at_once):
    simulate_streams(at_once)
    made = []

    class Future(torch.futures.Future):
        def __init__(self, devices):
            super().__init__()
            made.append([devices])

        def set_result(self, result):
            made[-1].append((current() is not DEFAULT, is_ready("the result")))
            super().set_result(result)

    torch.futures.Future = Future
    launch("the argument")
    for _ in range(2):
        TorchWorld(device=GPU).lane("gradients").start(job, torch.zeros(1, 3), []).as_torch_future().wait()
    return made


@pytest.mark.parametrize("at_once", [False, True])
def test_a_future_for_ddp_knows_its_device_and_completes_on_the_lanes_stream(workers, at_once):
    assert workers(1, futures, at_once) == [[[[GPU], (True, True)]] * 2]


def stalls(world):
    simulate_streams(at_once=False)
    on_gpu = TorchWorld(device=GPU)
    on_gpu.lane("slow").start(time.sleep, 0.2).take()
    before = on_gpu.traffic.exposed_seconds
    on_gpu.traffic.count_stalls()
    on_gpu.traffic.count_stalls()  # each counts once
    return before, on_gpu.traffic.exposed_seconds


def test_a_gpus_waiting_is_measured_on_its_stream(workers):
    ((before, after),) = workers(1, stalls)
    assert before == 0
    assert 0.1 <= after < 0.4  # the job may begin before the waiting does


def sent_through_the_host(world, debug):
    simulate_streams(at_once=True)
    empty = torch.empty
    torch.empty = lambda *sizes, pin_memory=False, **options: empty(*sizes, **options)  # there is nothing to pin it for
    CudaTensor.record_stream = lambda self, stream: None  # for the allocator
    with FakeCuda() as gpu:
        lane, x = TorchWorld(device=GPU, debug=debug).lane("gossip"), torch.tensor([[0.0, 1.0]], device="cuda") + world.rank
        results = [lane.mean(x), lane.gather(x), lane.broadcast(x), lane.transpose(x[..., None])]
        results.append(lane.exchange(x, MixingRound(torch.tensor([[1], [0]]))))
        assert all(each.is_cuda for each in results)
        assert gpu.kernels  # they were on the pretended GPU
        return [each.cpu().flatten().tolist() for each in results]


@pytest.mark.parametrize("debug", [False, True])
def test_gloo_sends_from_gpus_through_the_hosts_memory(workers, debug):
    mean, gathered, first = [0.5, 1.5], [0.0, 1.0, 1.0, 2.0], [0.0, 1.0]
    assert workers(2, sent_through_the_host, debug) == [
        [mean, gathered, first, [0.0, 1.0], [1.0, 2.0]],
        [mean, gathered, first, [1.0, 2.0], [0.0, 1.0]],
    ]


def on_nccl_alone(world):
    """A process group as many scripts make it: it sends nothing from a CPU."""
    simulate_streams(at_once=True)
    dist.get_backend_config = lambda group: "cuda:nccl" if group is dist.group.WORLD else "cpu:gloo"
    used = []

    def watched(call):
        return lambda *tensors, group, **how: (used.append(group), call(*tensors, group=group, **how))[1]

    dist.all_reduce, torch_world._all_gather = watched(dist.all_reduce), watched(torch_world._all_gather)
    mean = TorchWorld(debug=True, device=GPU).mean(torch.full((1, 2), float(world.rank)))
    return mean.tolist(), len(used) >= 2, dist.group.WORLD in used


def test_facts_and_checks_of_the_order_do_not_need_nccl(workers):
    assert workers(2, on_nccl_alone) == [([[0.5, 0.5]], True, False)] * 2


def test_time_in_which_two_streams_stand_still_counts_once():
    def at(seconds):
        event = Event(enable_timing=True)
        event.time = seconds
        return event

    traffic = Traffic()
    for start, end in ((0, 4), (1, 6), (2, 3), (8, 9)):
        traffic.stall(at(start), at(end))
        traffic.count_stalls()
    assert traffic.exposed_seconds == 7
