"""From speeds to shares, on one worker that is told the speeds. `tests/training/test_uneven_runs.py` has whole runs."""

import json
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from disttrain.cli import main
from disttrain.config import ConfigError, dump, load_config
from disttrain.config.batches import batch_rules
from disttrain.core.errors import UserError
from disttrain.core.parameters import ParameterVector
from disttrain.driver.accounts import Account
from disttrain.driver.attachment import attach
from disttrain.driver.balance.allocation import Row
from disttrain.driver.balance.balancer import Balancer
from disttrain.driver.balance.speeds import ONE_SIZE, Speed
from disttrain.driver.status import StatusExchange
from disttrain.driver.step_counts import StepCounts
from disttrain.recording.report.page import render
from disttrain.recording.report.reading import RunRecord
from disttrain.recording.run_folder import RunFolder
from disttrain.recording.summary import summary_lines
from disttrain.strategies import LocalConfig
from disttrain.tasks.passes import passes_of
from disttrain.training.builtin_loop.passes import Backward, PassSize
from disttrain.training.worker.results import Results
from disttrain.worlds import StackedWorld
from disttrain.worlds.process import memory
from disttrain.worlds.timer import Effort
from tests.training.uneven_runs import DIGITS, assert_same_run

ROUNDS = ("strategy.name=diloco", "strategy.period=8")


@pytest.fixture
def config_of(tmp_path):
    (tmp_path / "config.yaml").write_text("training: {batch_size: 32}")
    return lambda *overrides: load_config(tmp_path / "config.yaml", overrides).config


@pytest.fixture
def balancer_of(config_of):
    """Returns worker 0's balancer, of two. ``said`` has its messages."""

    def build(*overrides, module=None, unit=1, processes=1):
        config, module, said = config_of(*overrides), module or nn.Linear(2, 2), []
        strategy, vector, counts = config.build_strategy(), ParameterVector(dict(module.named_parameters())), StepCounts()
        strategy.begin(vector.x.repeat(2, 1), vector.layout, StackedWorld(2))
        balancer = Balancer(strategy, counts)
        balancer.begin(config.training.pace, batch_rules(config, module, strategy, processes), said.append)
        balancer.divide_batches(unit, fills_gaps=True)
        balancer.said, balancer.strategy, balancer.counts = said, strategy, counts
        return balancer

    return build


def decide(balancer, step, *milliseconds, most=(0, 0)):
    balancer.counts.steps = step
    speeds = {worker: Speed(round(1e6 * each), 16, most[worker]) for worker, each in enumerate(milliseconds)}
    balancer.decide(speeds or None)
    return [balancer.row.of(worker) for worker in range(2)]


def test_shares_follow_the_speeds_and_are_told_and_recorded(balancer_of, config_of, tmp_path):
    balancer = balancer_of()
    status = StatusExchange(balancer.strategy, balancer)
    strategy = balancer.strategy
    attached = SimpleNamespace(strategy=strategy, world=strategy.world, balancer=balancer, counts=balancer.counts, status=status)
    account = Account(attached, "ddp")
    results = Results(config_of(), RunFolder(tmp_path), account.world)
    results.write_shares_if_changed(account)
    assert (balancer.strategy.work, balancer.strategy.context.gradient_weights) == (None, None)
    assert not (tmp_path / "shares.json").exists()
    assert decide(balancer, 8, 30, 10) == [8, 24]
    assert balancer.strategy.context.gradient_weights.tolist() == [0.5, 1.5]
    balancer.measures = False  # rows send no status
    balancer.open_step(has_gradients=True)
    account.end_step(2.0, tokens=80)
    assert (status.own.state(), account.clock.tokens) == ([1.0, 0.5], 320)
    assert decide(balancer, 16, 30.2, 10) == [8, 24]
    assert decide(balancer, 24) == [16, 16]
    assert balancer.strategy.context.gradient_weights is None
    assert balancer.said == [
        "step 8: this worker (0) takes 30 ms for a sample, 3.0 times as long as the fastest, so its share goes from 16 to 8 "
        "samples; the shares are 8 : 24 now",
        "step 24: workers are about equally fast again, and get 16 samples each",
    ]
    results.write_shares_if_changed(account)
    again = config_of(f"training.shares={tmp_path}")
    assert (again.training.shares, again.training.pace) == (((9, (8, 24)), (25, ())), "equal")
    (tmp_path / "stored.yaml").write_text(dump(again))
    assert load_config(tmp_path / "stored.yaml").config == again


def test_a_share_grows_only_as_far_as_memory_allows_and_shrinks_to_it(balancer_of):
    balancer = balancer_of()
    assert decide(balancer, 8, 10, 30, most=(20, 0)) == [20, 12]
    assert decide(balancer, 16, 10, 30, most=(12, 0)) == [12, 20]
    assert "has memory for 12 samples" in balancer.said[-1]


def test_beside_a_worker_whose_batches_have_one_size_all_reach_its_decisions(balancer_of):
    whole, sharded = (balancer_of(*ROUNDS, "training.pace=skip") for _ in range(2))
    assert decide(whole, 4, 1, 3) == [24, 8]
    sharded.table.own_batches = Row(16)
    for balancer in (whole, sharded):
        for step in range(8, 80, 8):
            balancer.counts.steps = step
            balancer.receive_efforts({0: Effort(10**6, 0, 8, 128, 1), 1: Effort(4 * 10**6, 0, 8, 128, 1, ONE_SIZE)})
    assert whole.table.usual(80).is_even
    assert whole.table.pace
    assert whole.table.pace == sharded.table.pace


@pytest.mark.parametrize(("batch_size", "skips"), [(32, True), (2, False)])
def test_by_default_a_worker_skips_steps_only_if_the_others_take_its_samples(balancer_of, batch_size, skips):
    balancer = balancer_of(*ROUNDS, f"training.batch_size={batch_size}")
    decide(balancer, 8, 1, 200)
    assert balancer.table.has_skips(9) == skips
    for balancer.counts.steps in range(8, 40):
        balancer.prepare()
        assert balancer.row.of(0) + balancer.row.of(1) == batch_size


def test_batch_norm_keeps_two_samples_for_each_process_of_a_sharded_worker(balancer_of):
    assert decide(balancer_of(module=nn.BatchNorm1d(2), processes=3), 8, 1, 100) == [26, 6]


def test_batch_norm_keeps_two_samples_and_a_script_its_passes(balancer_of):
    assert decide(balancer_of(module=nn.BatchNorm1d(2)), 8, 1, 100) == [30, 2]
    assert decide(balancer_of("training.gradient_accumulation=4", unit=4), 8, 1, 100) == [28, 4]


def test_a_worker_too_slow_for_one_sample_skips_steps_and_the_batch_stays_whole(balancer_of):
    balancer = balancer_of(*ROUNDS)
    decide(balancer, 0, 1, 124)
    rows = []
    for step in range(7):
        balancer.counts.steps = step
        balancer.prepare()
        rows.append((balancer.row.of(0), balancer.row.of(1)))
        balancer.strategy.after_step()
    assert sorted(rows) == [(31, 1)] * 2 + [(32, 0)] * 5
    assert decide(balancer, 7, 1, 30) == [31, 1]
    assert not balancer.table.has_skips(8)


def test_batches_that_a_script_has_taken_ahead_keep_their_shares(balancer_of):
    balancer = balancer_of()
    balancer.steps_taken = 10
    assert decide(balancer, 8, 10, 30) == [16, 16]
    assert balancer.table.shares == [(11, (24, 8))]


@pytest.mark.parametrize(
    ("setting", "reason"),
    [("training.shares=equal", "training.shares is not auto"), ("partition.name=iid", "partition.name=iid")],
)
def test_shares_that_cannot_change_are_explained_once(balancer_of, setting, reason):
    balancer = balancer_of(setting)
    assert decide(balancer, 8, 10, 30) == decide(balancer, 16, 10, 40) == [16, 16]
    (said,) = balancer.said
    assert "worker 1 takes 0.48 s for a step, 3.0 times as long" in said
    assert reason in said


def test_long_times_are_told_in_seconds(balancer_of):
    balancer = balancer_of()
    decide(balancer, 8, 1280, 400)
    assert "takes 1.3 s for a sample" in balancer.said[0]


def test_emulated_speeds_are_refused_unless_each_worker_has_one(config_of):
    launch = config_of("launch.emulated_sample_time=1ms", "launch.emulated_speeds=[3]").launch
    launch.check_speeds(1)
    with pytest.raises(UserError, match=r"launch\.emulated_speeds: has 1 for 2 workers"):
        launch.check_speeds(2)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        (["training.shares=[1, 2, 4]"], "names 3 workers, and the run has 2"),
        (["training.shares=[1, 1, 1]"], "names 3 workers, and the run has 2"),
        (["training.shares=[[1, [16, 0]]]"], "names 1 workers"),
        (["training.shares=[[1, [6, 2]]]"], "must add up to 32 samples"),
        (["training.shares=[3, 1]", "partition.name=iid"], "must be auto or equal, because partition.name=iid"),
        (["training.pace=[3, 1]"], r"^training\.pace=.* needs every worker in every step"),
    ],
)
def test_shares_that_do_not_fit_the_run_are_refused(balancer_of, settings, message):
    with pytest.raises(UserError, match=message):
        balancer_of(*settings)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("eqal", "'eqal' does not exist"),
        ("[]", "for each worker"),
        ("[[5, [1]], [2, [1]]]", "rising"),
        ("[1, 0]", "a positive number"),
    ],
)
def test_a_value_that_means_no_shares_is_one_message(config_of, value, message):
    with pytest.raises(ConfigError, match=message) as caught:
        config_of(f"training.shares={value}")
    assert len(caught.value.lines) == 1


def test_a_config_that_an_earlier_release_has_stored_keeps_equal_shares(tmp_path):
    (tmp_path / "old.yaml").write_text("# written by disttrain 0.2.0, format 3\ntraining: {steps: 5}\n")
    training = load_config(tmp_path / "old.yaml").config.training
    assert (training.shares, training.pace) == ("equal", "equal")


def test_simulate_takes_speeds_and_its_ddp_is_the_whole_batch_on_one_worker(tmp_path):
    (config := tmp_path / "digits.yaml").write_text(DIGITS)
    for name, options in {"one": ["--workers", "1"], "three": ["--workers", "3", "--speeds", "1,2,3"]}.items():
        with pytest.raises(SystemExit, match="0"):
            main(["simulate", str(config), *options, f"run.directory={tmp_path / name}"])
    assert_same_run(tmp_path / "one", tmp_path / "three")
    assert json.loads((tmp_path / "three/summary.json").read_text())["shares"] == {"0": 2, "1": 4, "2": 6}


# --- passes and memory -----------------------------------------------------------------------------------------------


def test_no_pass_is_larger_than_with_equal_shares_and_each_counts_by_its_weight():
    passes = passes_of(torch.arange(10), 4, lambda indices: int((indices >= 4).sum()))
    assert [(each.indices.tolist(), each.divisor) for each in passes] == [([4, 5, 6], 2.0), ([7, 8, 9], 2.0)]
    assert [len(each.indices) for each in passes_of(torch.arange(5), 2, len, least=2)] == [3, 2]


@pytest.mark.parametrize("where", ["forward", "backward"])
def test_a_pass_that_runs_out_of_memory_gives_the_same_gradient_in_pieces(where):
    module, most = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1)), 2
    inputs, targets = torch.randn(7, 3), torch.randn(7, 1)

    def check(tensor):
        if len(tensor) > most:
            raise torch.OutOfMemoryError("CUDA out of memory")

    def loss(model, inputs, targets):
        hidden = model[0](inputs)
        check(hidden) if where == "forward" else hidden.register_hook(check)
        return (model[1:](hidden) - targets).square().mean()

    whole = (module(inputs) - targets).square().mean()
    expected, size = torch.autograd.grad(whole, list(module.parameters())), PassSize()
    backward = Backward(attach(module, LocalConfig().build(), StackedWorld(1)), loss, len, size)
    total = backward(inputs, targets, 2, is_last=False) + backward(inputs, targets, 2, is_last=True)
    torch.testing.assert_close([total, *(p.grad for p in module.parameters())], [whole.detach(), *expected])
    assert size.most == 2
    most = 0
    with pytest.raises(torch.OutOfMemoryError):
        backward(inputs, targets, 1, is_last=True)


def test_the_forecast_lets_batches_take_half_of_the_free_memory(monkeypatch):
    monkeypatch.setattr(memory, "_used_bytes", lambda device: 1000)
    monkeypatch.setattr(memory, "peak_memory_bytes", lambda device: 1800)  # 100 for each of 8 samples
    monkeypatch.setattr(memory, "capacity_bytes", lambda device: 3000)
    assert memory.Headroom(torch.device("cpu")).most_samples(8) == 14


# --- what is told ----------------------------------------------------------------------------------------------------

SUMMARY = {
    "status": "finished", "steps": 10, "tokens": 0, "seconds": 10.0, "validation_loss": None,
    "wire_bytes": 5, "ddp_wire_bytes": 5,
    "exposed_seconds": 3.1, "waiting_for_slower_seconds": 3.0, "shares": {0: 31, 1: 1}, "pace": {9: [1000, 250]},
    "worker_speeds": {0: {"work": 600, "steps": 20, "busy_seconds": 2.0}, 1: {"work": 5, "steps": 5, "busy_seconds": 2.0}},
}  # fmt: skip


def test_the_summary_tells_a_slower_worker_from_the_network():
    assert summary_lines(SUMMARY, None)[-3:] == [
        "waiting          1.0% of the time for the network, and 30.0% for a slower worker",
        "worker 0         300 samples/s without waiting, 31 samples in a step",
        "worker 1         2.5 samples/s without waiting, 1 sample in 25% of the steps",
    ]


def test_the_report_has_each_workers_speed_and_share_and_bears_damage():
    records = [{"step": 10.0, "seconds": 10.0, "exposed_seconds": 3.1, "loss": 1.0}]
    damaged = SUMMARY | {"worker_speeds": {"0": 3, "1": {"work": "x"}}, "shares": [1], "pace": {"1": None}}
    page = render([RunRecord("good", records, json.loads(json.dumps(SUMMARY))), RunRecord("bad", records, damaged)])
    assert "<td>1</td><td>2.5 samples/s</td><td>1 sample in 25% of the steps</td>" in page
    assert '<td data-title="Waiting for slower workers">30.0%</td>' in page
