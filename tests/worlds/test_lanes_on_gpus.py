"""Lanes over nccl: their communicators, the alignment of their messages, and their memory."""

import pytest
import torch
import torch.distributed as dist

from disttrain.routes.shard_exchange.hosts import HostGroups
from disttrain.worlds import StackedWorld, TorchWorld
from disttrain.worlds.alignment import send_aligned
from disttrain.worlds.process_groups import COMMUNICATOR_BYTES, bytes_of_further_communicators
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.memory import reserved_bytes
from simulations.benchmarks.gpu_step.sanitizer import REUSE, races_in
from simulations.benchmarks.gpu_step.timeline import Timeline
from tests.fake_cuda import CUDA
from tests.fake_nccl import gpus_with_nccl
from tests.simulations import changed_product
from tests.simulations.modelled_machine import connect, entries_of, on_gpu, on_the_machine


def modelled_world():
    connect()
    return TorchWorld(device=on_gpu(1).device)


def test_lanes_of_the_same_ranks_share_a_communicator_and_one_that_only_runs_jobs_has_none():
    def run():
        world = modelled_world()
        world.lane("jobs", in_step=True).start(torch.neg, on_gpu(4)).take()
        further = []
        for ranks in ([0, 1], [0, 1], [0, 2], [0, 2]):
            further.append(bytes_of_further_communicators() / COMMUNICATOR_BYTES)
            world.lane("sends", ranks, in_step=True).gather(on_gpu(1, 4))
        return [each.size for each in RECORDER.trace.communicators], further

    assert on_the_machine(run) == ([2, 2], [2, 1, 1, 0])


@pytest.mark.parametrize("takes_turns", [False, True])
def test_a_full_shards_two_communicators_never_run_at_once(takes_turns):
    def run():
        connect()
        hosts = HostGroups(TorchWorld(device=on_gpu(1).device), per_host=2)
        lanes = [hosts.across, hosts.inside]
        for lane in lanes:
            assert lane.takes_turns
            lane.takes_turns = takes_turns
            lane.gather(on_gpu(1, 4))

        def send():
            for lane, entries in zip(lanes, (2**24, 4), strict=True):
                with torch.cuda.stream(torch.cuda.Stream()):
                    lane.gather(on_gpu(1, entries))

        entries = entries_of(send)
        first, second = (each for each in entries if each.transport == "nccl")
        timeline = Timeline(entries, bytes_per_second=1e9)
        return timeline.starts[second] >= timeline.ends[first]

    assert on_the_machine(run) == takes_turns


# --- alignment ---------------------------------------------------------------------------------------------------------------


def test_large_messages_are_aligned_whatever_their_length_and_offset():
    def run():
        lane = modelled_world().lane("steps", in_step=True)
        odd = on_gpu(1, 4, 5001, dtype=torch.uint8)
        shifted = on_gpu(1, 4097)[:, 1:]
        sent = entries_of(
            lambda: [lane.gather(odd[:, 0]), lane.gather(shifted), lane.transpose(odd), lane.scatter_mean(odd.float())]
        )
        return [each.is_aligned for each in sent if each.transport == "nccl"][-4:]

    assert on_the_machine(run) == [True] * 4


def test_aligned_rows_are_not_copied():
    rows = torch.zeros(3, 8192, dtype=torch.uint8)[1:]
    assert send_aligned(lambda x: x, rows) is rows


def odd_rows(rank):
    return torch.randint(100, (1, 2, 3, 1667), generator=torch.Generator().manual_seed(rank), dtype=torch.uint8)


def collectives(world, x):
    return [world.gather(x), world.transpose(x), world.scatter_mean(x.flatten(2).float())]


def sends_odd_rows():
    with gpus_with_nccl():
        dist.init_process_group("nccl")
        lane = TorchWorld(device=CUDA).lane("steps", in_step=True)
        return [each.cpu() for each in collectives(lane, odd_rows(lane.rank).to(CUDA))]


def test_padding_changes_no_result(launched):
    gathered, transposed, means = collectives(StackedWorld(2), torch.cat([odd_rows(0), odd_rows(1)]))
    for rank, results in enumerate(launched(2, sends_odd_rows)):
        torch.testing.assert_close(results, [gathered, transposed[rank, None], means[rank, None]], rtol=0, atol=0)


# --- memory ------------------------------------------------------------------------------------------------------------------


def borrows(lane, x):
    with lane.start_overlapping(lane.gather, x).borrowed() as result:
        result.sum()


@pytest.mark.parametrize("send", [TorchWorld.gather, TorchWorld.mean, borrows])
def test_a_host_far_ahead_of_the_link_reserves_no_more_than_for_its_first_messages(send):
    def run():
        lane = modelled_world().lane("steps", in_step=True)
        totals = []
        for messages in (3, 12):
            for _ in range(messages):
                send(lane, on_gpu(1, 2**23).zero_())
            trace = RECORDER.snapshot()
            totals.append(reserved_bytes(trace, Timeline(trace.entries, 1e6), 0).total())
        return totals, len(races_in(trace))

    (early, late), races = on_the_machine(run)
    assert (late, races) == (early, 0)


def takes_on_another_stream(lane):
    flight = lane.start_overlapping(torch.neg, on_gpu(8))
    with torch.cuda.stream(torch.cuda.Stream()):
        flight.take()


def reads_a_result_and_drops_it(lane):
    lane.start(on_gpu, 8).take().sum()
    with lane.on_its_stream():
        on_gpu(8)


RECORDED = {
    "an argument": lambda lane: lane.start(torch.neg, on_gpu(8)),
    "a result": reads_a_result_and_drops_it,
    "a held argument of a dropped job": lambda lane: lane.start_overlapping(torch.neg, on_gpu(8)),
    "a held argument of a job that another stream takes": takes_on_another_stream,
}


def races_after(use, plant=lambda: None):
    def run():
        plant()
        torch.neg(on_gpu(8))  # its first call leaves a cycle, which keeps the callers' tensors alive
        use(modelled_world().lane("steps", in_step=True))
        on_gpu(8)
        return {race.second.stream for race in races_in(RECORDER.snapshot())}

    return on_the_machine(run)


@pytest.mark.parametrize("use", RECORDED.values(), ids=RECORDED)
def test_memory_is_recorded_unless_its_stream_waits_and_a_missing_record_stream_is_found(use):
    assert not races_after(use)
    assert races_after(use, changed_product.nobody_calls_record_stream) == {REUSE}


def test_a_lanes_stream_reuses_a_borrowed_result_only_after_its_reader():
    def use(lane):
        with lane.start(on_gpu, 8).borrowed() as result:
            result.sum()
        del result
        with lane.on_its_stream():
            on_gpu(8)

    assert not races_after(use)
    assert races_after(use, changed_product.nobody_takes_a_result_back) == {REUSE}


def test_a_job_in_the_loops_thread_is_outside_its_autocast():
    lane = StackedWorld(1).lane("gradients")
    x = torch.ones(2, 2)
    with torch.autocast("cpu", dtype=torch.bfloat16):
        assert lane.start(torch.mm, x, x).take().dtype == torch.float32
        assert torch.mm(x, x).dtype == torch.bfloat16
