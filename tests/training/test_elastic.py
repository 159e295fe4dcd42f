"""Workers come and go while a run goes on: all that are there agree after every round, whatever happened in between."""

import json
import os
import signal
import sys
import time
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from torch.optim.optimizer import register_optimizer_step_post_hook

from disttrain.config import load_config
from disttrain.core.hashes import sha256_of
from disttrain.elastic_runs.driver.status import PiggybackedStatus
from disttrain.recording.run_folder import RunFolder
from disttrain.strategies.one_byte import OneByte
from disttrain.training.builtin_loop.loop import fit
from disttrain.training.builtin_loop.validation import validate
from disttrain.training.worker.session import Session
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import StopRequest
from tests.swaps import swap_to
from tests.training.small_run import summary_of, train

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
FRAGMENTS = ["strategy.name=thin_link", "strategy.reducer=gather", "strategy.period=8", "strategy.fragments=4"]
FRAGMENTS += ["model.hidden=[64, 64]"]
TIMES = [(8, 8), (12, 1), (5, 4), (16, 6)]
"""The periods and delays that a run with fragments and no delay of its own takes in turn."""
STRATEGIES = {
    "local_sgd": [],
    "slowmo": ["strategy.name=slowmo", "strategy.period=4", "strategy.reducer=gather"],
    "diloco": ["strategy.name=diloco", "strategy.period=4", "strategy.outer_momentum=0.5", "strategy.reducer=gather"],
    "streaming_diloco": ["strategy.name=streaming_diloco", "strategy.fragments=2", "strategy.reducer=gather"],
    "co2": ["strategy.name=co2", "strategy.period=4", "strategy.reducer=gather"],
    "co2, fitted": ["strategy={name: co2}"],
    "overlap_local_sgd": ["strategy.name=overlap_local_sgd", "strategy.period=4", "strategy.reducer=gather"],
    "quasi_global_momentum": ["strategy.name=quasi_global_momentum", "optimizer.momentum=0"],
    "power_sgd": ["strategy.compressor={name: power_sgd, rank: 2}"],
    "thin_link": ["strategy.name=thin_link", "strategy.reducer=gather"],
    "thin_link, muon": ["strategy.name=thin_link", "strategy.reducer=gather", *swap_to("muon")],
    "thin_link, fragments": [*FRAGMENTS, "strategy.delay=3", *swap_to("muon")],
    "thin_link, retimed": FRAGMENTS,
    "dpsgd": ["strategy.name=dpsgd"],
    "gossip": ["strategy={name: gossip}"],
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
    diary = {}
    retimes = session.strategy.may_retime = "strategy.fragments=4" in overrides and "strategy.delay=3" not in overrides

    def noting_after_step():
        time.sleep(seconds)
        type(session.strategy).after_step(session.strategy)  # co2 changes its class
        if retimes and session.strategy.steps % 23 == 0:
            session.strategy.retime(*TIMES[session.strategy.steps // 23 % len(TIMES)])
        if not session.world.log.is_cut_off:
            diary[int(session.strategy.steps)] = sha256_of({"anchor": session.strategy.evaluation()})

    session.strategy.after_step = noting_after_step
    fit(session)
    return diary


def until_told(config, directory, *overrides):
    """Like with_a_diary, but calls the run finished once the test has made the file `enough`."""
    record = Session.record

    def looking_record(session, *arguments, **named):
        if (directory / "enough").exists():
            session.stopping.request_finish("it is enough")
        record(session, *arguments, **named)

    with patch.object(Session, "record", looking_record):
        return with_a_diary(config, directory, 0.01, *overrides)


def learning_rates(config, directory, *overrides):
    """Train slowly; the learning rate of each step in which this worker had gradients, and the rates between steps."""
    between = set()
    register_optimizer_step_post_hook(lambda optimizer, *_: between.add(optimizer.param_groups[0]["lr"]))
    module = sys.modules["torch.optim.sgd"]
    with patch.object(module, "sgd", wraps=module.sgd) as sgd:
        with_a_diary(config, directory, 0.02, *overrides)
    return [call.kwargs["lr"] for call in sgd.call_args_list if any(each.ndim == 2 for each in call.args[0])], between


def tokens_at_the_start(config, directory, *overrides):
    """Train until told; the step and the run's tokens from which this worker started."""
    join, found = Session._join, []

    def noting_join(session, account):
        join(session, account)
        found.append((session.step, session.account.clock.tokens))

    with patch.object(Session, "_join", noting_join):
        until_told(config, directory, *overrides)
    return found[0]


def second_dies_before_the_last_validation(config, directory, *overrides):
    def deadly(session, *arguments):
        if session.world.rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        return validate(session, *arguments)

    with patch("disttrain.training.builtin_loop.loop.validate", deadly):
        return with_a_diary(config, directory, 0.0, *overrides)


def one_quick(quick, *others):
    """`tests/strategies/test_table.py` runs every strategy through a hub. Here, one of each kind of state will do."""
    return [quick, *(pytest.param(name, marks=pytest.mark.slow) for name in others)]


@pytest.mark.parametrize("strategy", one_quick("thin_link, muon", "thin_link, fragments", "co2", "dpsgd", "gossip"))
def test_without_a_loss_the_weights_are_those_of_an_ordinary_run(elastic, launched, config, tmp_path, strategy):
    settings = [*STRATEGIES[strategy], "training.steps=60"]  # several rounds, a checkpoint, and an end inside a round of 8
    launched(3, train, config, tmp_path / "ordinary", *settings)
    run = elastic(3, with_a_diary, config, tmp_path / "elastic", 0.0, *settings)
    assert run.results().keys() == {0, 1, 2}, run.accounts()
    ordinary, summary = summary_of(tmp_path / "ordinary"), summary_of(tmp_path / "elastic")
    assert summary["weights_sha256"] == ordinary["weights_sha256"]
    assert summary["lost_workers"] == {}
    assert summary["tokens"] == ordinary["tokens"]
    assert summary["validation_loss"] == pytest.approx(ordinary["validation_loss"], rel=1e-9)


def test_the_validation_has_all_samples_although_a_site_is_lost_with_its_share(elastic, config, tmp_path):
    settings = ["training.steps=8", "launch.timeout=6s"]
    assert elastic(2, with_a_diary, config, tmp_path / "both", 0.0, *settings).results().keys() == {0, 1}
    run = elastic(2, second_dies_before_the_last_validation, config, tmp_path / "one", *settings)
    assert run.results().keys() == {0}, run.accounts()
    both, one = summary_of(tmp_path / "both"), summary_of(tmp_path / "one")
    assert one["weights_sha256"] == both["weights_sha256"]
    assert one["validation_loss"] == pytest.approx(both["validation_loss"], rel=1e-5)


@pytest.mark.slow
def test_eight_workers_train_in_fragments_through_one_hub(elastic, config, tmp_path):
    run = elastic(8, with_a_diary, config, tmp_path / "run", 0.0, *STRATEGIES["thin_link, fragments"], "training.steps=64")
    diaries = run.results(300)
    assert diaries.keys() == set(range(8)), run.accounts()
    assert all(diary == diaries[0] for diary in diaries.values())
    rounds = [json.loads(line) for line in (tmp_path / "run" / "rounds.jsonl").read_text().splitlines()]
    assert {len(each["contributors"]) for each in rounds} == {8}
    assert summary_of(tmp_path / "run")["validation_accuracy"] > 0.6


def test_a_worker_that_has_only_followed_the_others_logs_their_loss():
    status = PiggybackedStatus(Mock(), Mock(), Mock(**{"log.last.loss": 2.5, "log.last.number": 0}))
    assert status.take_loss() == 2.5
    status.count(1.0)
    assert status.take_loss() == 1.0


@pytest.mark.slow
def test_each_payload_is_uploaded_once_whoever_listens_and_its_bytes_are_counted(elastic, config, tmp_path):
    run = elastic(3, with_a_diary, config, tmp_path / "run", 0.0, "model.hidden=[4096]", "training.steps=16")
    assert run.results().keys() == {0, 1, 2}, run.accounts()
    summary = summary_of(tmp_path / "run")
    assert 4 * 4 * 307_210 < summary["payload_bytes"] < summary["wire_bytes"]
    assert summary["wire_bytes"] < 1.24 * summary["payload_bytes"], "the kernel repeats some segments, but no payload of the four"
    rounds = [json.loads(line) for line in (tmp_path / "run" / "rounds.jsonl").read_text().splitlines()]
    assert [(each["step"], each["contributors"]) for each in rounds] == [(step, [0, 1, 2]) for step in (4, 8, 12, 16)]


@pytest.mark.parametrize(
    "strategy", one_quick("thin_link", "thin_link, retimed", "co2", "co2, fitted", "overlap_local_sgd", "power_sgd")
)
def test_one_dies_one_joins_one_freezes_and_thaws_and_all_agree_after_every_step(elastic, config, tmp_path, strategy):
    settings = [*STRATEGIES[strategy], "training.steps=100000", "schedule={name: constant, warmup_ratio: 0}", "launch.timeout=6s"]
    run = elastic(3, until_told, config, tmp_path / "run", *settings)
    run.wait_for(0)
    run.kill(0)
    newcomer = run.join()
    run.wait_for(newcomer)
    run.signal(1, signal.SIGSTOP)
    run.wait_until(lambda: 1 in run.run_state.newest.lost)
    frozen_at = run.run_state.newest.step
    run.wait_until(lambda: run.run_state.newest.step > frozen_at + 100)
    run.signal(1, signal.SIGCONT)
    run.wait_until(lambda: run.run_state.newest.contributors == [1, 2, newcomer] and run.run_state.newest.step > 200)
    (tmp_path / "run" / "enough").touch()
    diaries = run.results()
    assert diaries.keys() == {1, 2, newcomer}, run.accounts()
    for other in (1, newcomer):
        common = diaries[2].keys() & diaries[other].keys()
        assert max(common) == max(diaries[2])
        assert [step for step in common if diaries[2][step] != diaries[other][step]] == []
    summary = summary_of(tmp_path / "run")
    assert summary["status"] == "finished"
    assert summary["validation_accuracy"] > (0.7 if strategy == "co2" else 0.85)
    assert summary["lost_workers"].keys() == {"0"}


@pytest.mark.slow
def test_a_newcomers_first_speed_leaves_out_the_tokens_before_its_snapshot(elastic, config, tmp_path):
    run = elastic(1, tokens_at_the_start, config, tmp_path / "run", "training.steps=100000")
    run.wait_until(lambda: run.run_state.newest.step >= 20)
    newcomer = run.join()
    run.wait_for(newcomer)
    (tmp_path / "run" / "enough").touch()
    step, tokens = run.results()[newcomer]
    assert step >= 20
    assert tokens == pytest.approx(step * 48, abs=48)  # the step that ends a round is reported with the next one


def second_has_no_finite_loss(config, directory, *overrides):
    probe = OneByte.probe

    def spoiled(strategy, loss):
        return probe(strategy, lambda: loss() * (float("nan") if strategy.world.rank == 1 and strategy.steps == 3 else 1))

    with patch.object(OneByte, "probe", spoiled):
        return with_a_diary(config, directory, 0, *overrides)


def test_under_one_byte_a_slope_that_is_not_finite_has_no_weight_even_with_equal_work(elastic, config, tmp_path):
    settings = (*STRATEGIES["one_byte"], "training.steps=5", "training.pace=equal", "training.shares=equal")
    diaries = elastic(2, second_has_no_finite_loss, config, tmp_path / "run", *settings).results()
    assert diaries[0] == diaries[1]
    assert list(diaries[0]) == [1, 2, 3, 4, 5], "no step is skipped"


@pytest.mark.slow
def test_a_fourth_worker_joins_under_one_byte_and_all_are_equal_at_the_end(elastic, config, tmp_path):
    run = elastic(3, with_a_diary, config, tmp_path / "run", 0.01, *STRATEGIES["one_byte"], "training.steps=400")
    run.wait_until(lambda: run.run_state.newest.step >= 100)
    run.wait_for(run.join())
    diaries = run.results()
    assert diaries.keys() == {0, 1, 2, 3}, run.accounts()
    assert len({diary[400] for diary in diaries.values()}) == 1


@pytest.mark.slow
def test_gossip_that_one_worker_has_begun_mixes_the_models_of_two_and_goes_on_without_the_first(elastic, config, tmp_path):
    run = elastic(1, with_a_diary, config, tmp_path / "run", 0.02, *STRATEGIES["dpsgd"], "training.steps=300")
    run.wait_for(0)
    run.join()
    run.wait_for(1)
    run.kill(0)
    run.wait_until(lambda: 0 in run.run_state.newest.lost)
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


@pytest.mark.slow
def test_a_newcomer_warms_up_its_learning_rate_and_validates_although_the_batch_has_no_share_for_it(elastic, config, tmp_path):
    settings = ["training.batch_size=4", "training.steps=300", "schedule={name: constant, warmup_ratio: 0}", "optimizer.lr=0.012"]
    run = elastic(2, learning_rates, config, tmp_path / "run", *settings)
    run.wait_for(0)
    run.join()
    rates = run.results()
    assert rates.keys() == {0, 1, 2}, run.accounts()
    assert set(rates[0][0]) == rates[2][1] == {0.012}, "a checkpoint holds the whole rate"
    assert rates[2][0][:14] == pytest.approx([0.001 * min(step, 12) for step in range(1, 15)])
    summary = summary_of(tmp_path / "run")
    assert (summary["workers"], summary["ddp_wire_bytes"]) == (3, 0)


@pytest.mark.slow
def test_the_classes_of_a_lost_worker_are_still_learned(elastic, config, tmp_path):
    run = elastic(2, with_a_diary, config, tmp_path / "run", 0.01, "partition={name: dirichlet, alpha: 0.001}")
    run.wait_for(1)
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


@pytest.mark.slow
def test_a_newcomer_feeds_nothing_back_from_the_exchanges_that_it_only_followed(elastic, config, tmp_path):
    """It would undo the others' progress, and all would still agree on the anchor."""
    run = elastic(1, largest_error_at_the_start, config, tmp_path / "run")
    run.wait_for(0)
    newcomer = run.join()
    assert run.results()[newcomer] == [0.0], run.accounts()
