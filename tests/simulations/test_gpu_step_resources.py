"""The instrument counts what a step holds of a GPU: memory, communicators, contexts, and messages that are not aligned."""

import threading
from contextlib import ExitStack
from dataclasses import replace

import pytest
import torch
import torch.distributed as dist

from disttrain.cli.planning.messages import temporary_bytes
from disttrain.programs.unedited.trial import STRATEGIES
from disttrain.routes.switching import SwitchableDDP, SwitchableFSDP
from simulations.benchmarks.gpu_step import PLAIN_DDP, TORCH, Case, measure, model as stand_in, training
from simulations.benchmarks.gpu_step.__main__ import main
from simulations.benchmarks.gpu_step.allocator import MIB
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.memory import allocated_bytes, reserved_bytes
from simulations.benchmarks.gpu_step.timeline import Timeline
from simulations.benchmarks.gpu_step.trace import COMPUTE, OWN_GPU
from tests.history import extract
from tests.simulations.modelled_machine import connect, entries_of, on_gpu, on_the_machine

RELEASE_0_4_0 = "5df582a3"
BLOCK = 100 * MIB
SLOW, FAST = 1e6, 1e18  # bytes per second; the fast link leaves a message only its latency


def block():
    return on_gpu(BLOCK, dtype=torch.uint8)


def reserved_blocks(bytes_per_second=SLOW, first_step=0):
    trace = RECORDER.snapshot()
    reserved = reserved_bytes(trace, Timeline(trace.entries, bytes_per_second), first_step)
    return {stream: num_bytes // BLOCK for stream, num_bytes in reserved.items() if num_bytes >= BLOCK}


# --- memory ------------------------------------------------------------------------------------------------------------------


def on_a_side_stream(x, records=True):
    side = torch.cuda.Stream()
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        dist.all_reduce(x)
    if records:
        x.record_stream(side)
    torch.cuda.current_stream().wait_stream(side)


def through_a_callback(x):
    """The collective ends at once, because its group has one member. Only the callback's stream waits for the link."""
    work = dist.all_reduce(x, group=dist.new_group([0]), async_op=True)
    work.wait()
    work.get_future().then(lambda _: dist.all_reduce(on_gpu(MIB)))


SENDINGS = {
    "record_stream": (on_a_side_stream, 5),
    "only an event": (lambda x: on_a_side_stream(x, records=False), 1),
    "record_stream for its own stream": (lambda x: (dist.all_reduce(x), x.record_stream(torch.cuda.current_stream())), 1),
    "a collective for which somebody waits": (lambda x: dist.all_reduce(x, async_op=True).wait(), 1),
    "a collective for which nobody waits": (lambda x: dist.all_reduce(x, async_op=True), 5),
    "a send": (lambda x: dist.isend(x, 2).wait(), 5),
    "a future's callback": (through_a_callback, 5),
}


@pytest.mark.parametrize(("send", "over_a_slow_link"), SENDINGS.values(), ids=SENDINGS)
def test_a_host_that_runs_ahead_of_the_link_reserves_the_blocks_that_wait_for_other_streams(send, over_a_slow_link):
    def run():
        connect()
        for _ in range(5):
            send(block())
            RECORDER.work(0.01)
        return reserved_blocks(SLOW), reserved_blocks(FAST), allocated_bytes(RECORDER.trace, 0) // BLOCK

    assert on_the_machine(run) == ({COMPUTE: over_a_slow_link}, {COMPUTE: 1}, 1)


def test_a_host_that_waits_for_the_gpu_does_not_run_ahead():
    def run():
        connect()
        for _ in range(5):
            on_a_side_stream(block())
            torch.cuda.synchronize()
        return reserved_blocks()

    assert on_the_machine(run) == {COMPUTE: 1}


def test_each_stream_reserves_its_own_memory():
    def run():
        for stream in (None, torch.cuda.Stream(), torch.cuda.Stream()):
            with torch.cuda.stream(stream):
                block()
        return list(reserved_blocks().values()), allocated_bytes(RECORDER.trace, 0)

    assert on_the_machine(run) == ([1, 1, 1], BLOCK)


def test_the_warm_ups_segments_do_not_count_but_a_peak_before_a_later_empty_cache_does():
    def run():
        on_gpu(7 * BLOCK, dtype=torch.uint8)
        RECORDER.begin_step(1)
        on_gpu(3 * BLOCK, dtype=torch.uint8)
        torch.cuda.empty_cache()
        on_gpu(4 * BLOCK, dtype=torch.uint8)
        torch.cuda.empty_cache()
        block()
        return reserved_blocks(first_step=0), reserved_blocks(first_step=1), allocated_bytes(RECORDER.trace, 1)

    assert on_the_machine(run) == ({COMPUTE: 7}, {COMPUTE: 4}, 4 * BLOCK)


def test_memory_follows_resized_storages_and_lives_as_long_as_a_slice():
    def run():
        held = []

        def note():
            RECORDER.begin_step(len(held) + 1)
            held.append(allocated_bytes(RECORDER.trace, len(held) + 1) / BLOCK)

        x = block()
        x.untyped_storage().resize_(0)
        note()
        x.untyped_storage().resize_(BLOCK)
        note()
        x.resize_(2 * BLOCK)
        note()
        part = x.untyped_storage()[16:32]
        del x
        note()
        del part
        note()
        return held

    assert on_the_machine(run) == [0, 1, 2, 2, 0]


# --- communicators -----------------------------------------------------------------------------------------------------------


def test_nccl_connects_at_a_groups_first_message_from_a_gpu_or_at_once_for_a_device_id():
    def run():
        connect()
        gpu = torch.device("cuda", OWN_GPU)
        lazy = dist.new_group([0, 1, 2])
        acts = {
            "a message by gloo": lambda: dist.all_reduce(torch.zeros(1), group=lazy),
            "the first by nccl": lambda: dist.all_reduce(on_gpu(1), group=lazy),
            "the second": lambda: dist.broadcast(on_gpu(1), 0, group=lazy),
            "a batch of sends": lambda: dist.batch_isend_irecv([dist.P2POp(dist.isend, on_gpu(1), 1, lazy)]),
            "a lone send": lambda: dist.send(on_gpu(1), 1, group=lazy),
            "a device_id": lambda: dist.new_group([0], device_id=gpu),
            "a lone send after a device_id": lambda: dist.send(on_gpu(1), 1, group=dist.new_group(device_id=gpu)),
            "a device_id for gloo": lambda: dist.new_group(backend="gloo", device_id=gpu),
        }
        sizes = []
        for act in acts.values():
            before = len(RECORDER.trace.communicators)
            act()
            sizes.append([each.size for each in RECORDER.trace.communicators[before:]])
        return sizes

    assert on_the_machine(run) == [[], [3], [], [], [2], [1], [4], []]


def test_a_destroyed_group_has_lost_its_communicator_and_takes_no_message():
    def run():
        connect()
        group = dist.new_group([0, 1])
        dist.all_reduce(on_gpu(1))
        dist.all_reduce(on_gpu(1), group=group)
        dist.destroy_process_group(group)
        with pytest.raises(RuntimeError, match="destroyed"):
            group.allreduce([on_gpu(1)])
        return [each.is_destroyed for each in RECORDER.trace.communicators]

    assert on_the_machine(run) == [False, True]


# --- devices -----------------------------------------------------------------------------------------------------------------


def test_a_new_thread_touches_gpu_0_unless_it_names_or_selects_its_own():
    def run():
        x = on_gpu(4)
        side = torch.cuda.Stream()

        def enter(context):
            with context:
                x.neg_()

        acts = {
            "a kernel": x.neg_,
            "a device's context": lambda: enter(torch.cuda.device(x.device)),
            "a stream's context after set_device": lambda: (torch.cuda.set_device(x.device), enter(torch.cuda.stream(side))),
            "a stream's context": lambda: enter(torch.cuda.stream(side)),
            "a new tensor": lambda: on_gpu(4),
            "a copy": lambda: x.cuda(),
            "an event": lambda: torch.cuda.Event().record(),
            "synchronize": torch.cuda.synchronize,
        }
        for name, act in acts.items():
            thread = threading.Thread(target=act, name=name)
            thread.start()
            thread.join()
        return [sorted(RECORDER.trace.devices[name]) for name in acts]

    assert on_the_machine(run) == [[OWN_GPU]] * 3 + [[0, OWN_GPU]] + [[0]] * 4


# --- alignment ---------------------------------------------------------------------------------------------------------------


def test_a_message_is_aligned_if_the_part_of_each_rank_begins_at_a_multiple_of_16_bytes():
    def run():
        connect()
        aligned = [
            lambda: dist.all_reduce(on_gpu(9)[4:]),
            lambda: dist.all_gather_into_tensor(on_gpu(16), on_gpu(4)),
            lambda: dist.all_to_all_single(on_gpu(13), on_gpu(13), [4, 4, 4, 1], [4, 4, 4, 1]),
            lambda: dist.all_gather_into_tensor(torch.empty(4), torch.ones(1)),  # by gloo
        ]
        others = [
            lambda: dist.all_reduce(on_gpu(9)[1:]),
            lambda: dist.all_gather_into_tensor(on_gpu(20), on_gpu(5)),
            lambda: dist.all_gather_into_tensor(on_gpu(16), on_gpu(5)[1:]),
            lambda: dist.reduce_scatter_tensor(on_gpu(5), on_gpu(20)),
            lambda: dist.all_to_all_single(on_gpu(20), on_gpu(20)),
            lambda: dist.send(on_gpu(9)[1:], 1),
        ]
        return [[entry.is_aligned for act in acts for entry in entries_of(act) if entry.transport] for acts in (aligned, others)]

    assert on_the_machine(run) == [[True] * 4, [False] * 6]


# --- whole cases -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("sharded", "sizes"), [(False, [16]), (True, [8, 2])], ids=["whole", "sharded"])
def test_torch_alone_is_counted_too(sharded, sizes):
    result = measure(Case(strategy=TORCH, sharded=sharded), links=[1])
    assert [each.size for each in result.communicators] == sizes
    assert all(result.communicators.values())
    assert not result.own_communicators
    assert not result.counts.unaligned_messages
    assert not result.threads_on_other_gpus
    assert 16 < result.memory.allocated_per_parameter < result.memory.reserved_per_parameter(1)


def test_plain_ddp_holds_weights_gradients_and_two_moments_and_little_else():
    memory = measure(Case("llama-1b", strategy=PLAIN_DDP), links=[1]).memory
    of_the_embedding = 4 * 128256 * 2048  # it is tied, so backward has two gradients of it, and their sum
    assert memory.allocated == pytest.approx(16 * memory.parameters + 3 * of_the_embedding, rel=0.001)
    assert memory.allocated < memory.reserved[1][COMPUTE] == memory.reserved[1].total() < 1.02 * memory.allocated


def test_the_products_communicators_are_told_from_the_scripts():
    result = measure(Case(strategy="quantized", sharded=True), links=[])
    assert any(result.communicators[each] for each in result.own_communicators if each.size == 2)
    assert [each.size for each in result.communicators if not each.is_ours][:1] == [8]


@pytest.mark.parametrize("sharded", [False, True], ids=["whole", "sharded"])
def test_the_instrument_itself_keeps_no_tensor_alive(sharded):
    case = Case(strategy="quantized", sharded=sharded, steps=5)
    assert measure(case, links=[]).memory.allocated == measure(replace(case, steps=8), links=[]).memory.allocated


def test_the_command_prints_reserved_memory_beside_torchs(monkeypatch, capsys):
    monkeypatch.setattr("simulations.benchmarks.gpu_step.__main__.TIMED", [("tiny", False)])
    monkeypatch.setattr("sys.argv", ["gpu_step", "reserved", "--strategy", "quantized", "--links", "10"])
    main()
    results = [measure(Case(strategy=name), [10]) for name in ("quantized", TORCH, PLAIN_DDP)]
    ours, in_bf16, plain = (each.memory.reserved_per_parameter(10) for each in results)
    assert f"| tiny, whole | 2 × 8 | 10 | {ours:.2f} | {ours - in_bf16:.2f} | {ours - plain:.2f} |" in capsys.readouterr().out


@pytest.mark.slow
def test_it_shows_the_faults_of_release_0_4_0(tmp_path):
    checkout = extract(RELEASE_0_4_0, tmp_path / "checkout")
    result = measure(Case("llama-1b", strategy="quantized"), [1, 100], checkout)
    in_side_streams = [(each.total() - each[COMPUTE]) / result.memory.parameters for each in result.memory.reserved.values()]
    assert in_side_streams[0] > in_side_streams[1] > 3.5
    assert [bool(result.communicators[each]) for each in result.own_communicators] == [False, True, True]
    assert result.counts.unaligned_bytes.total() >= result.counts.bytes_by("nccl", between_hosts=True)
    assert "lane 'deltas'" in measure(Case(strategy="co2", settings={"period": 2}), [], checkout).threads_on_other_gpus


# --- the product's promises --------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(("model", "sharded"), [("llama-1b", False), ("llama-8b", True)])
def test_quantized_reserves_little_more_than_torch_and_as_much_as_planned(model, sharded):
    links = [1, 10, 100]
    ours = measure(Case(model, sharded=sharded, strategy="quantized"), links).memory
    leanest = measure(Case(model, sharded=sharded, strategy=TORCH if sharded else PLAIN_DDP), links).memory
    planned = temporary_bytes(round(ours.parameters) * (8 if sharded else 1), 8, sharded)
    for link in links:
        above = ours.reserved[link].total() - leanest.reserved[link].total()
        assert above <= 1.5 * ours.parameters
        assert planned == pytest.approx(above, rel=0.25)


@pytest.mark.parametrize("sharded", [False, True], ids=["whole", "sharded"])
@pytest.mark.parametrize(
    "options",
    [
        {"strategy": "quantized", "settings": {"delay": 1}},
        {"strategy": "auto", "settings": {"link": "1Gbit", "step_time": 0.2, "adapts": False}, "steps": 10},
        {"strategy": "co2", "settings": {"period": 2}},
    ],
    ids=lambda options: options["strategy"],
)
def test_a_strategy_connects_two_communicators_at_most_and_touches_only_its_own_gpu(options, sharded):
    result = measure(Case(gpus=2, sharded=sharded, **options), links=[])
    assert len(result.own_communicators) <= 2
    assert not result.threads_on_other_gpus


@pytest.mark.parametrize("sharded", [False, True], ids=["whole", "sharded"])
def test_all_turns_of_a_profile_share_two_communicators(sharded):
    def run():
        connect()
        case = Case(gpus=2, sharded=sharded)
        model = stand_in.build(case.shapes, 1, num_shards=2 if sharded else 1)
        if sharded:
            training._shard(model, case)
            switchable = SwitchableFSDP(model, lambda _: None)
        else:
            model = training._in_ddp(model, case)
            switchable = SwitchableDDP(model, lambda _: None)
            model.register_comm_hook(None, switchable.reduce)
        for config in [*STRATEGIES.values()] * 2:
            with ExitStack() as turn:
                switchable.exchange_by(config, lambda _: 1.0, turn)
                model(on_gpu()).backward()
                model.zero_grad()
        return [each.size for each in RECORDER.trace.communicators if each.is_ours]

    assert on_the_machine(run) == [2, 2]


@pytest.mark.slow
def test_a_full_shard_of_llama_8b_keeps_its_bits_times_launches_and_memory():
    case = Case("llama-8b", strategy="quantized", sharded=True, full_shard=True, kernels=True)
    ours = measure(case, [10, 25])
    by_torch = measure(replace(case, strategy=TORCH), [10])
    parameters = 16 * ours.memory.parameters
    assert 8 * ours.counts.bytes_by(between_hosts=True) / parameters <= 2.7
    assert ours.times[10].step_seconds <= 3.0
    assert ours.times[25].step_seconds <= 2.3
    assert ours.counts.launches["exchange"] <= 3200
    assert measure(replace(case, hosts=64), [10]).counts.launches["exchange"] <= 2 * ours.counts.launches["exchange"]
    assert ours.memory.reserved[10].total() - by_torch.memory.reserved[10].total() <= 2 * parameters / 8 + 1.5e9


def test_torch_sends_a_third_less_if_backward_gathers_inside_each_host():
    case = Case(gpus=2, strategy=TORCH, sharded=True, full_shard=True)
    full, in_hosts = (measure(each, []).counts for each in (case, replace(case, strategy="torch-in-hosts")))
    assert 0.6 < in_hosts.bytes_by(between_hosts=True) / full.bytes_by(between_hosts=True) < 0.85


def test_a_full_shard_reads_once_in_a_pass_and_its_weights_bytes_follow_the_learning_rate():
    case = Case(gpus=2, strategy="quantized", sharded=True, full_shard=True, kernels=True)
    in_rl, in_pretraining = (measure(replace(case, learning_rate=rate), [10]) for rate in (1e-6, 3e-4))
    assert [read.phase for read in in_rl.counts.early_reads] == ["forward", "backward"]
    more_bytes = in_pretraining.counts.bytes_by(between_hosts=True) - in_rl.counts.bytes_by(between_hosts=True)
    assert 8 * more_bytes / (4 * in_rl.memory.parameters) == pytest.approx((3.67 - 0.20) / 2, rel=0.03)
