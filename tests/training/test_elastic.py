"""Workers come and go while a run goes on: all that are there agree after every round, whatever happened in between."""

import json
import signal
import sys
import time
from pathlib import Path
from unittest.mock import patch

import pytest
from torch.optim.optimizer import register_optimizer_step_post_hook

from disttrain.config import load_config
from disttrain.parameters import sha256_of
from disttrain.process.rank_info import RankInfo
from disttrain.process.shutdown import StopRequest
from disttrain.recording.output import RunFolder
from disttrain.training.loop import fit
from disttrain.training.session import Session
from tests.training.small_run import train

CONFIG = """
model: {name: mlp, hidden: [32]}
data: {name: digits}
objective: {name: classification}
optimizer: {name: sgd, lr: 0.05, momentum: 0.9}
strategy: {name: local_sgd, period: 4}
training: {steps: 200, batch_size: 48, validate_every: 0}
recording: {log_every: 10, report: false}
checkpoint: {every: 50}
launch: {threads: 1}
"""
STRATEGIES = {
    "local_sgd": [],
    "co2": ["strategy.name=co2", "strategy.period=4"],
    "thin_link": ["strategy.name=thin_link", "strategy.reducer=gather"],
    "thin_link, muon": ["strategy.name=thin_link", "strategy.reducer=gather", "optimizer.name=muon"],
    "dpsgd": ["strategy.name=dpsgd"],
    "one_byte": ["strategy.name=one_byte", "optimizer.momentum=0", "optimizer.lr=0.01", "training.clip_norm=null"],
}


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "elastic.yaml"
    path.write_text(CONFIG)
    return path


def with_a_diary(config, directory, seconds, *overrides):
    """Train slowly; a hash of what this worker would export after each of its steps, by step."""
    RunFolder(Path(directory)).claim(resume=True)  # as the launcher does
    request = StopRequest().listen()
    loaded = load_config(config, [f"run.directory={directory}", *overrides])
    session = Session(loaded.config, RankInfo.from_environment(), request)
    after_step, diary = session.strategy.after_step, {}

    def noting_after_step():
        time.sleep(seconds)
        after_step()
        diary[int(session.strategy.steps)] = sha256_of({"anchor": session.strategy.evaluation()})

    session.strategy.after_step = noting_after_step
    fit(session)
    return diary


def learning_rates(config, directory, *overrides):
    """Train slowly; the learning rate of each step in which this worker had gradients, and the rates between steps."""
    between = set()
    register_optimizer_step_post_hook(lambda optimizer, *_: between.add(optimizer.param_groups[0]["lr"]))
    module = sys.modules["torch.optim.sgd"]
    with patch.object(module, "sgd", wraps=module.sgd) as sgd:
        with_a_diary(config, directory, 0.02, *overrides)
    return [call.kwargs["lr"] for call in sgd.call_args_list if any(each.ndim == 2 for each in call.args[0])], between


def summary_of(folder):
    return json.loads((folder / "summary.json").read_text())


@pytest.mark.parametrize(
    "strategy", ["thin_link, muon", *(pytest.param(name, marks=pytest.mark.slow) for name in ("thin_link", "co2", "dpsgd"))]
)
def test_without_a_loss_the_weights_are_those_of_an_ordinary_run(elastic, launched, config, tmp_path, strategy):
    launched(3, train, config, tmp_path / "ordinary", *STRATEGIES[strategy])
    run = elastic(3, with_a_diary, config, tmp_path / "elastic", 0.0, *STRATEGIES[strategy])
    assert run.results().keys() == {0, 1, 2}, run.accounts()
    ordinary, summary = summary_of(tmp_path / "ordinary"), summary_of(tmp_path / "elastic")
    assert summary["weights_sha256"] == ordinary["weights_sha256"]
    assert summary["lost_workers"] == {}


@pytest.mark.parametrize(
    "strategy",
    ["thin_link, muon", *(pytest.param(name, marks=pytest.mark.slow) for name in ("thin_link", "local_sgd", "co2", "one_byte"))],
)
def test_one_dies_one_joins_one_freezes_and_all_agree_after_every_step(elastic, config, tmp_path, strategy):
    run = elastic(3, with_a_diary, config, tmp_path / "run", 0.02, *STRATEGIES[strategy], "training.steps=700")
    run.wait_until(lambda: run.point.began)
    time.sleep(0.5)
    run.kill(0)
    newcomer = run.join()
    run.wait_until(lambda: newcomer in run.point.present)
    time.sleep(1)
    run.signal(1, signal.SIGSTOP)
    run.wait_until(lambda: 1 in run.point.lost)
    run.kill(1)
    diaries = run.results()
    assert diaries.keys() == {2, newcomer}, run.accounts()
    common = diaries[2].keys() & diaries[newcomer].keys()
    assert len(common) > 100
    assert [step for step in common if diaries[2][step] != diaries[newcomer][step]] == []
    summary = summary_of(tmp_path / "run")
    assert summary["validation_accuracy"] > (0.3 if strategy == "one_byte" else 0.9)
    assert summary["lost_workers"].keys() == {"0", "1"}


@pytest.mark.slow
def test_a_fourth_worker_joins_under_one_byte_and_all_are_equal_after_1000_steps(elastic, config, tmp_path):
    run = elastic(3, with_a_diary, config, tmp_path / "run", 0.01, *STRATEGIES["one_byte"], "training.steps=1000")
    records = tmp_path / "run" / "metrics.jsonl"
    run.wait_until(lambda: records.exists() and '"step": 400,' in records.read_text())
    run.join()
    diaries = run.results()
    assert diaries.keys() == {0, 1, 2, 3}, run.accounts()
    assert 400 <= min(diaries[3]) < 900
    assert len({diary[1000] for diary in diaries.values()}) == 1


@pytest.mark.slow
def test_gossip_that_one_worker_has_begun_mixes_the_models_of_two_and_goes_on_without_the_first(elastic, config, tmp_path):
    run = elastic(1, with_a_diary, config, tmp_path / "run", 0.02, *STRATEGIES["dpsgd"], "training.steps=600")
    run.wait_until(lambda: run.point.began)
    run.join()
    run.wait_until(lambda: 1 in run.point.present)
    run.kill(0)
    run.wait_until(lambda: 0 in run.point.lost)
    run.join()
    assert run.results().keys() == {1, 2}, run.accounts()
    summary = summary_of(tmp_path / "run")
    assert summary["payload_bytes"] > 50 * 4 * 2410, "a model in every step, not only at the end"


@pytest.mark.slow
@pytest.mark.parametrize("workers", [3, 2, 5])
def test_a_stopped_run_goes_on_with_any_number_of_workers(elastic, config, tmp_path, workers):
    settings = STRATEGIES["thin_link"]
    stopped = elastic(3, with_a_diary, config, tmp_path / "run", 0.0, *settings, "training.stop_after=101")
    assert stopped.results().keys() == {0, 1, 2}, stopped.accounts()
    again = [*settings, "training.resume=auto", f"training.batch_size={16 * workers}"]
    run = elastic(workers, with_a_diary, config, tmp_path / "run", 0.0, *again)
    diaries = run.results()
    assert diaries.keys() == set(range(workers)), run.accounts()
    assert all((min(diary), max(diary)) == (102, 200) for diary in diaries.values())
    assert summary_of(tmp_path / "run")["validation_accuracy"] > 0.9
    if workers == 3:
        straight = elastic(3, with_a_diary, config, tmp_path / "straight", 0.0, *settings)
        assert straight.results()[0][200] == diaries[0][200]


def test_a_newcomer_warms_up_its_learning_rate_and_validates_although_the_batch_has_no_share_for_it(elastic, config, tmp_path):
    settings = ["training.batch_size=4", "training.steps=300", "schedule={name: constant, warmup_ratio: 0}", "optimizer.lr=0.012"]
    run = elastic(2, learning_rates, config, tmp_path / "run", *settings)
    run.wait_until(lambda: run.point.began)
    run.join()
    rates = run.results()
    assert rates.keys() == {0, 1, 2}, run.accounts()
    assert set(rates[0][0]) == rates[2][1] == {0.012}, "a checkpoint holds the whole rate"
    assert rates[2][0][:14] == pytest.approx([0.001 * min(step, 12) for step in range(1, 15)])
    summary = summary_of(tmp_path / "run")
    assert (summary["workers"], summary["ddp_wire_bytes"]) == (3, 0)


def test_the_classes_of_a_lost_worker_are_still_learned(elastic, config, tmp_path):
    run = elastic(2, with_a_diary, config, tmp_path / "run", 0.01, "partition={name: dirichlet, alpha: 0.001}")
    run.wait_until(lambda: run.point.began)
    run.kill(0)
    assert run.results().keys() == {1}, run.accounts()
    assert summary_of(tmp_path / "run")["validation_accuracy"] > 0.9


def largest_error_at_the_start(config, directory):
    """Train slowly; the largest entry of what error feedback holds when this worker begins to train."""
    begin, errors = Session.begin, []

    def noting_begin(session):
        begin(session)
        errors.append(float(session.strategy.local["error.0"].abs().max()))

    with patch.object(Session, "begin", noting_begin):
        with_a_diary(config, directory, 0.02, *STRATEGIES["thin_link"], "training.steps=400")
    return errors


def test_a_newcomer_feeds_nothing_back_from_the_exchanges_that_it_only_followed(elastic, config, tmp_path):
    """It would undo the others' progress, and all would still agree on the anchor."""
    run = elastic(1, largest_error_at_the_start, config, tmp_path / "run")
    run.wait_until(lambda: run.point.began)
    newcomer = run.join()
    assert run.results()[newcomer] == [0.0]
