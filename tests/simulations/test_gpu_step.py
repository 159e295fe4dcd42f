"""The instrument that counts and models a GPU's step: its timeline, its imitated machine, and whole cases."""

import threading
from concurrent.futures import Future as JobsFuture

import pytest
import torch
import torch.distributed as dist

from simulations.benchmarks.gpu_step import PLAIN_DDP, TORCH, Case, measure, picture, tables
from simulations.benchmarks.gpu_step.__main__ import main, pictured
from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.machine.routes import Cluster, Routes
from simulations.benchmarks.gpu_step.timeline import Timeline
from simulations.benchmarks.gpu_step.trace import Entry, Kind
from simulations.shared.places import ROOT
from tests.history import extract
from tests.simulations.modelled_machine import entries_of, on_gpu, on_the_machine

TINY_PARAMETERS = 2 * 2048 * 512 + 2 * (4 * 512 * 512 + 3 * 512 * 1024 + 2 * 512) + 512
RELEASE_0_3_0 = "3c59eab2"

# --- the timeline ------------------------------------------------------------------------------------------------------------


def kernel(stream, seconds, **fields):
    return Entry(Kind.KERNEL, "kernel", stream=stream, resource="gpu", seconds=seconds, **({"launches": 1} | fields))


def message(stream, num_bytes, transport="nccl", **fields):
    return Entry(Kind.MESSAGE, "message", stream=stream, resource="ethernet", num_bytes=num_bytes, transport=transport, **fields)


def ends(*entries, **options):
    timeline = Timeline(entries, bytes_per_second=10.0, **options)
    return [timeline.ends[entry] for entry in entries]


def test_streams_share_the_gpu_and_a_link_runs_beside_it():
    assert ends(kernel("a", 3.0), kernel("b", 1.0), message("c", 25)) == pytest.approx([4.0, 2.0, 2.5])


def test_a_stream_of_higher_priority_goes_first():
    assert ends(kernel("a", 3.0), kernel("b", 1.0, priority=-1)) == pytest.approx([4.0, 1.0])


def test_messages_share_the_link_and_one_connection_of_gloo_has_its_own_limit():
    assert ends(message("a", 10), message("b", 30, latency_seconds=0.5)) == pytest.approx([1.5, 4.0])
    assert ends(message("a", 10, "gloo", seconds=4.0)) == pytest.approx([4.0])


def test_a_read_keeps_the_host_from_launching():
    sent = message("a", 50)
    read = Entry(Kind.READ, "item", after=(sent,))
    assert ends(sent, kernel("b", 1.0, host_seconds=0.5)) == pytest.approx([5.0, 1.5])
    assert ends(sent, read, kernel("b", 1.0, host_seconds=0.5)) == pytest.approx([5.0, 5.0, 6.5])


@pytest.mark.parametrize(("pending", "end"), [(COSTS.QUEUED_LAUNCHES - 1, 1.0), (COSTS.QUEUED_LAUNCHES, 6.0)])
def test_a_full_queue_of_launches_keeps_the_host_from_other_streams(pending, end):
    sent = message("a", 50)
    behind = kernel("a", 0.0, after=(sent,), launches=pending)
    assert ends(sent, behind, kernel("a", 0.0, after=(behind,)), kernel("b", 1.0))[-1] == pytest.approx(end)


@pytest.mark.parametrize(("launch_order", "end"), [(False, 1.0), (True, 4.0)])
def test_with_the_implicit_order_a_collective_waits_for_the_start_of_the_one_before(launch_order, end):
    computing = kernel("a", 3.0)
    inside = Entry(Kind.MESSAGE, "message", stream="b", resource="nvlink", seconds=1.0, transport="nccl")
    assert ends(computing, message("a", 90, after=(computing,)), inside, launch_order=launch_order)[-1] == pytest.approx(end)


def test_the_gpus_of_a_host_share_its_link():
    cluster = Cluster(hosts=4, gpus=8)
    across, everybody = Routes(cluster, range(0, 32, 8)), Routes(cluster, range(32))
    each = dict.fromkeys(range(32), 10)
    assert across.ring("nccl", 400).num_bytes == 8 * 300
    assert across.ring("gloo", 400).num_bytes == 300
    assert everybody.all_reduce("nccl", 3200).num_bytes == 6200
    assert everybody.direct("nccl", each, each).num_bytes == 8 * 24 * 10
    assert Routes(cluster, range(8)).ring("nccl", 800)[1:3] == ("nvlink", 700)


# --- the machine -------------------------------------------------------------------------------------------------------------


def test_lists_are_launched_in_parts_or_one_by_one_and_views_not_at_all():
    def count():
        x, large = on_gpu(200, 4), on_gpu(3 * 320 * 65536)
        rows, columns, halves = x.unbind(0), x.unbind(1), on_gpu(200, 4, dtype=torch.bfloat16).unbind(0)
        acts = {
            "views": lambda: x[1:].view(-1, 2).T.unsqueeze(0).split(1),
            "many tensors": lambda: torch._foreach_copy_(rows, halves),
            "many chunks": lambda: torch._foreach_mul_([large], 2.0),
            "with gaps": lambda: torch._foreach_mul_(columns, 2.0),
            "of two dtypes": lambda: torch._foreach_add_(rows, halves),
            "cat": lambda: torch.cat(rows),
            "cat with gaps": lambda: torch.cat([row[::2] for row in rows]),
            "cat of two dtypes": lambda: torch.cat([*rows[:3], *halves[:2]]),
        }
        return {name: sum(entry.launches for entry in entries_of(act)) for name, act in acts.items()}

    assert list(on_the_machine(count).values()) == [0, 4, 3, 4, 200, 2, 4, 5]


def test_a_kernel_counts_the_bytes_that_it_reads_and_writes():
    def count():
        x, row = on_gpu(100, 10), on_gpu(10)
        acts = [lambda: x.add_(row.expand(100, 10)), lambda: x.copy_(row), lambda: torch.zeros_like(x), lambda: x.sum(0)]
        return [entry.num_bytes for act in acts for entry in entries_of(act)]

    assert on_the_machine(count) == [8040, 4040, 4000, 4040]


def test_all_ways_to_wait_for_the_gpu_are_reads_and_a_pinned_copy_is_none():
    def count():
        x, pinned = on_gpu(4), torch.empty(4, pin_memory=True)
        waiting = [x.tolist, x.cpu, x.sum().item, lambda: x[x > 0], lambda: x[[0, 1]], lambda: x.new_tensor([1.0])]
        waiting += [torch.cuda.synchronize, lambda: torch.empty(4).copy_(x, non_blocking=True)]
        others = [lambda: pinned.copy_(x, non_blocking=True), lambda: x.to("cuda"), lambda: x.fill_(torch.tensor(1.0))]
        return [[sum(entry.kind is Kind.READ for entry in entries_of(act)) for act in acts] for acts in (waiting, others)]

    assert on_the_machine(count) == [[1] * 8, [0] * 3]


def test_a_read_says_that_all_is_finite_whichever_way_round_it_is_asked():
    def read():
        x = on_gpu(4) + on_gpu(4)
        flags = [x.isfinite().all(), (x * 0).sum() == 0, x.ne(0).any(), x.isnan().any(), ~(x.norm() < torch.inf)]
        return [bool(flag) for flag in flags], (torch.full((), 8.0, device="cuda") / 2).item()

    assert on_the_machine(read) == ([True, True, True, False, False], 4.0)


def test_a_small_table_from_the_host_keeps_its_entries_in_an_all_reduce():
    def run():
        dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=4)
        flags = torch.tensor([[0, 1], [2, 0]], device="cuda")
        dist.all_reduce(flags, dist.ReduceOp.MAX)
        largest = flags.tolist()
        dist.all_reduce(flags)
        return largest, flags.tolist()

    assert on_the_machine(run) == ([[0, 1], [2, 0]], [[0, 4], [8, 0]])


def test_a_future_passes_on_the_wait_for_nccl_through_its_callback():
    def run():
        dist.init_process_group("nccl", store=dist.HashStore(), rank=0, world_size=4)
        x = on_gpu(4)
        future = dist.all_reduce(x, async_op=True).get_future().then(lambda done: done.value()[0].neg_())
        x.new_ones(1)
        future.wait().abs_()
        return {entry.name: sorted(each.name for each in entry.after) for entry in RECORDER.entries if entry.launches}

    assert on_the_machine(run) == {"all-reduce": [], "neg_": ["all-reduce"], "new_ones": [], "abs_": ["neg_", "new_ones"]}


def test_a_thread_that_takes_a_result_waits_for_the_other_threads_work():
    def run():
        future = JobsFuture()
        lane = threading.Thread(target=lambda: future.set_result(on_gpu(10**9).cpu()))
        lane.start()
        future.result()
        return Timeline(RECORDER.entries, 1.0).ends[RECORDER.entries[-1]]

    assert on_the_machine(run) == pytest.approx(4e9 / COSTS.PCIE_BYTES_PER_SECOND["pageable"], rel=0.01)


# --- whole cases -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("sharded", [False, True])
def test_torch_alone_sends_two_bytes_for_each_parameter_and_never_reads(sharded):
    result = measure(Case(strategy=TORCH, sharded=sharded), links=[1, 100])
    assert result.counts.bytes_by("nccl", between_hosts=True) == 2 * TINY_PARAMETERS
    assert result.counts.launches.keys() == {"model", "torch", "optimizer"}
    assert not result.counts.reads
    computing, slow, fast = result.case.shapes.step_seconds, result.times[1], result.times[100]
    assert slow.limit_seconds == pytest.approx(0.4 * computing + 2 * TINY_PARAMETERS / 0.12e9, rel=0.01)
    assert slow.limit_seconds < slow.step_seconds < computing + slow.link_seconds
    assert computing < fast.step_seconds < 1.05 * computing
    assert torch.empty(1, device="meta").is_meta, "this process has stayed as it was"


def test_the_product_finds_the_hosts_and_sends_about_two_bits_between_them():
    result = measure(Case(hosts=2, scaler=True, micro_batches=2), links=[])
    assert result.is_steady
    assert result.counts.launches["exchange"] > 0
    assert 2.0 < 8 * result.counts.bytes_by(between_hosts=True) / TINY_PARAMETERS < 2.5


@pytest.mark.slow
@pytest.mark.parametrize("layout", [{}, {"sharded": True}, {"sharded": True, "full_shard": True}], ids=["DDP", "hybrid", "full"])
def test_keeping_a_steps_passes_apart_takes_no_read(layout):
    case = Case(gpus=2, strategy="quantized", micro_batches=3, sends_in_every_pass="full_shard" not in layout, **layout)
    reads = measure(case, links=[]).counts.reads
    assert reads
    assert not [read for read in reads if "earlier_means.py" in read.place or "gradients.py" in read.place]


def test_on_one_host_without_nvlink_each_gpu_sends_for_itself_and_waits_for_the_bus():
    bits = {PLAIN_DDP: 32, TORCH: 16, "quantized": 4}
    results = [measure(Case(hosts=1, pcie=0.05, strategy=name), links=[1]) for name in bits]
    for result in results:
        sent = result.counts.bytes_by("nccl", between_hosts=False)
        assert sent == pytest.approx(2 * 7 / 8 * TINY_PARAMETERS * bits[result.case.strategy] / 8, rel=0.1)
        assert 0 < result.times[1].step_seconds - sent / 0.05e9 < 1.1 * result.case.shapes.step_seconds
    assert "| `torch` | 26 | 0 | 0 |" in tables.pcie_table([[result] for result in results])


def test_a_card_on_pcie_computes_and_codes_at_its_own_speed_beside_its_own_bus():
    on_a40, on_h100 = (measure(Case(hosts=1, strategy="quantized", card=card), links=[1]) for card in ("A40", "H100"))
    ratios = {owner: seconds / on_h100.times[1].gpu_seconds[owner] for owner, seconds in on_a40.times[1].gpu_seconds.items()}
    assert ratios["model"] == pytest.approx(989 / 149.7, rel=0.001)
    assert ratios["optimizer"] == pytest.approx(3350 / 696, rel=0.05)
    assert 1 < ratios["exchange"] < 3350 / 696, "a small kernel takes the same time on both"
    assert "on A40 at 1.5 GB/s" in tables.pcie_table([[on_a40]])
    assert Case(card="A40", pcie=7).bus == 7


def test_under_co2_a_gpu_passes_over_the_whole_model_only_to_add_what_its_host_has_gathered():
    counts = measure(Case(strategy="co2", settings={"fits_link": False}), links=[]).counts
    model_bytes = 4 * TINY_PARAMETERS

    def passes(*places):
        return sum(work.memory_bytes for name, work in counts.by_place.items() if name.startswith(places)) / model_bytes

    assert 1 < passes("strategies/", "core/products.py") < 3, "checks, norms and the outer step take an eighth each"
    assert 6 <= passes("compression/means/vector_parts.py", "core/tensors.py") < 7.5, "two sums, and the copies of its parts"
    assert counts.bytes_by("nccl", between_hosts=False) == pytest.approx((2 + 2) * 7 / 8 * model_bytes, rel=0.05)


def test_the_command_explains_a_case_and_refuses_a_wrong_one(monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", ["gpu_step", "tiny", "--strategy", "ddp_cast", "--links", "10", "--explain"])
    main()
    assert "| the link is busy | 12.2 |" in capsys.readouterr().out
    monkeypatch.setattr("sys.argv", ["gpu_step", "tiny", "--set", "dilay=1"])
    with pytest.raises(SystemExit, match="2"):
        main()
    assert "dilay" in capsys.readouterr().err


def test_the_picture_has_the_modelled_steps_and_says_that_they_are_modelled():
    ours, by_torch = pictured(Case(), [1, 10], ROOT)
    figure = picture.draw([(ours, by_torch)])
    assert figure.texts[0].get_text().startswith("Modelled, not measured")
    drawn = {line.get_label(): list(line.get_ydata()) for line in figure.axes[0].lines}
    assert drawn["disttrain: quantized"] == [ours.times[link].step_seconds for link in (1, 10)]
    assert drawn["torch: DDP with its bf16 hook"] == [by_torch.times[link].step_seconds for link in (1, 10)]


def test_the_command_writes_the_picture(monkeypatch, tmp_path):
    monkeypatch.setattr("simulations.benchmarks.gpu_step.__main__.TIMED", [("tiny", False)])
    monkeypatch.setattr("simulations.benchmarks.gpu_step.__main__.PICTURE", tmp_path / "step.png")
    monkeypatch.setattr("sys.argv", ["gpu_step", "picture"])
    main()
    assert (tmp_path / "step.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_it_shows_the_faults_of_release_0_3_0(tmp_path):
    checkout = extract(RELEASE_0_3_0, tmp_path / "checkout")
    relayed = measure(Case(sharded=True), [], checkout).counts
    assert relayed.bytes_by("nccl", between_hosts=True) == 0
    assert relayed.bytes_by("gloo", between_hosts=False) > relayed.bytes_by("gloo", between_hosts=True) > TINY_PARAMETERS / 4
    assert relayed.host_bytes > TINY_PARAMETERS / 4 / 8

    delayed = measure(Case(settings={"delay": 1}), [1], checkout)
    assert [read.place for read in delayed.counts.early_reads] == ["strategies/compressed.py:80 _close"]
    assert delayed.times[1].step_seconds > delayed.case.shapes.step_seconds + delayed.times[1].link_seconds

    few, many = (measure(Case(find_unused_parameters=True, bucket_cap_mb=size), [], checkout).counts for size in (100, 4))
    assert len(many.early_reads) >= len(few.early_reads) + 5
