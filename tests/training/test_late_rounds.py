"""Real processes whose rounds are late: they stop, resume, and can be repeated in the simulator."""

import json
import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from disttrain.cli.commands.in_process import simulate
from disttrain.config import load_config
from disttrain.core.errors import UserError
from disttrain.core.hashes import sha256_of
from disttrain.hub.protocol import rules
from disttrain.launch import coordinator
from disttrain.recording.run_folder import RunFolder, read_metrics
from disttrain.simulation.repeat import RecordedTiming
from disttrain.training.builtin_loop.loop import fit
from disttrain.training.worker.checkpoints import Checkpoints
from disttrain.training.worker.session import Session
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import StopRequest
from tests.faults import cut_the_link
from tests.swaps import swap_to
from tests.training.small_run import summary_of

OPTIMIZERS = {"adamw": (), "muon": swap_to("muon")}
CONFIG = """
model: {name: mlp, hidden: [64, 64]}
data: {name: digits}
objective: {name: classification}
optimizer: {name: adamw, lr: 0.003}
strategy: {name: auto}
training: {steps: 200, batch_size: 32, validate_every: 20, validation_batches: 4}
recording: {log_every: 10, report: false}
checkpoint: {every: 20}
launch: {threads: 1}
"""
slow = pytest.mark.slow


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "late.yaml"
    path.write_text(CONFIG)
    return path


def train(config, directory, outages, seconds, *overrides):
    """A worker's link is down in the steps of ``outages[worker]``, so one that waits then never gets it back."""
    RunFolder(directory).claim(resume=True)
    loaded = load_config(config, [f"run.directory={directory}", *overrides])
    session = Session(loaded.config, RankInfo.from_environment(), StopRequest().listen())
    rank, record, steps = session.world.rank, session.record, [0]

    def slow_record(loss, *arguments, **named):
        time.sleep(seconds[rank] * (loss is not None))
        record(loss, *arguments, **named)
        steps.append(session.step)

    cut_the_link(session.world, lambda: steps[-1] in outages.get(rank, ()))
    session.record = slow_record
    fit(session)
    return session.step, sha256_of(dict(session.attached.module.named_parameters()))


def with_few_rounds_kept(*arguments):
    rules.kept_rounds = lambda *_: 8
    return train(*arguments)


def repeated(config, folder, *overrides):
    simulate(str(config), f"run.directory={folder / 'again'}", *overrides, repeat=(folder / "run",))
    return summary_of(folder / "again")


def test_workers_train_validate_and_save_through_an_outage_and_the_simulator_repeats_that(elastic, launched, config, tmp_path):
    run = elastic(2, train, config, tmp_path / "run", {0: range(30, 75), 1: range(35, 70)}, (0.012, 0.016))
    results = run.results()
    assert results.get(0) == results.get(1) is not None, run.accounts()
    summary = summary_of(tmp_path / "run")
    assert (summary["status"], summary["steps"], summary["lost_workers"]) == ("finished", 200, {})
    assert summary["late_steps"] > 10
    assert summary["validation_accuracy"] > 0.8
    assert launched(1, repeated, config, tmp_path)[0]["weights_sha256"] == summary["weights_sha256"]

    def refusal(damage):
        folder = shutil.copytree(tmp_path / "run", tmp_path / "damaged", dirs_exist_ok=True)
        damage(folder)
        with pytest.raises(UserError) as error:
            RecordedTiming([folder])
        return str(error.value)

    assert "worker1.jsonl is in none of these" in refusal(lambda folder: (folder / "timelines/worker1.jsonl").unlink())
    assert "cannot be read" in refusal(lambda folder: (folder / "timelines/worker1.jsonl").write_text("[]\n"))
    assert "has no timelines" in refusal(lambda folder: shutil.rmtree(folder / "timelines"))
    assert "has finished" in refusal(lambda folder: (folder / "summary.json").unlink())


def test_the_simulator_repeats_the_means_of_a_coordinator_that_comes_in_mid_run(elastic, launched, config, tmp_path, monkeypatch):
    monkeypatch.setattr(coordinator, "start_cpu", lambda *_: None)
    settings = ["model.hidden=[256, 256]", "training.steps=80"]
    run = elastic(2, train, config, tmp_path / "run", {}, (0.03, 0.03), *settings)
    run.wait_until(lambda: run.run_state.newest.number > 8)
    ThreadPoolExecutor(1).submit(coordinator.coordinate, run.line)
    results = run.results()
    deltas = [each for each in read_metrics(RunFolder(tmp_path / "run").rounds) if "fragment" in each]
    assert ("coordinator" in deltas[0], "coordinator" in deltas[-1]) == (False, True), run.accounts()
    assert set(results.values()) == {(80, launched(1, repeated, config, tmp_path, *settings)[0]["weights_sha256"])}


@slow
@pytest.mark.parametrize(("function", "optimizer"), [(train, "muon"), (with_few_rounds_kept, "adamw")])
def test_the_simulator_repeats_a_newcomer_and_a_worker_that_was_alone(elastic, launched, config, tmp_path, function, optimizer):
    settings = [*OPTIMIZERS[optimizer], "training.steps=500", "launch.timeout=4s"]
    run = elastic(2, function, config, tmp_path / "run", {1: range(20, 130)}, (0.05, 0.05, 0.1), *settings)
    run.wait_until(lambda: run.run_state.newest.lost)
    run.wait_for(run.join())
    results = run.results()
    assert results.keys() == {0, 1, 2}, run.accounts()
    assert set(results.values()) == {(500, launched(1, repeated, config, tmp_path, *settings)[0]["weights_sha256"])}


@pytest.mark.parametrize("optimizer", ["adamw", pytest.param("muon", marks=slow)])
def test_if_nothing_is_late_the_weights_are_those_of_workers_that_wait_also_after_a_resume(elastic, config, tmp_path, optimizer):
    settings = [*OPTIMIZERS[optimizer], "training.steps=45", "strategy.link=1mbit", "strategy.step_time=30s"]
    settings += ["training.shares=equal"]

    def result(name, *more):
        run = elastic(2, train, config, tmp_path / name, {}, (0, 0), *settings, *more)
        assert run.results().keys() == {0, 1}, run.accounts()
        return run.results()[0]

    assert result("run", "training.stop_after=21")[0] == 21
    assert result("run", "training.resume=auto") == result("waiting", "strategy.waits=true")
    assert summary_of(tmp_path / "run")["late_steps"] == 0


def like_a_newcomer_at_step_20(is_present, *arguments):
    """When worker 1 decides whether to save, the run is ahead of it, and its own last round did not have it as a member."""
    is_expected = Checkpoints._is_expected

    def with_another_view(checkpoints, member):
        if (member.log.worker, member.step) != (1, 20):
            return is_expected(checkpoints, member)
        run_state = SimpleNamespace(newest=SimpleNamespace(step=24), present=[0, 1] if is_present else [0])
        log = SimpleNamespace(run_state=run_state, worker=1, is_cut_off=False, is_neighbour=member.log.is_neighbour)
        with patch.object(checkpoints._store, "members", lambda: [0]):
            return is_expected(checkpoints, SimpleNamespace(log=log, ticks=member.ticks, step=member.step))

    Checkpoints._is_expected = with_another_view
    return train(*arguments)


@slow
@pytest.mark.parametrize(("is_present", "saved"), [(True, [20, 40, 60]), (False, [40, 60])])
def test_workers_that_disagree_about_the_members_of_a_checkpoint_train_on(elastic, config, tmp_path, is_present, saved):
    settings, folder = ["training.steps=60", "checkpoint.keep=3"], tmp_path / "run"
    run = elastic(2, like_a_newcomer_at_step_20, is_present, config, folder, {}, (0.03, 0.03), *settings)
    results = run.results()
    assert results.get(0) == results.get(1) is not None, run.accounts()
    assert sorted(int(path.name[5:]) for path in folder.glob("checkpoints/step_????????")) == saved
    assert ("checkpoint of step 20 not saved" in run.accounts()) == (not is_present)


@slow
@pytest.mark.parametrize("how", ["agreed", "without the hub", "killed"])
def test_a_run_stops_and_resumes_while_rounds_are_late(elastic, config, tmp_path, how):
    settings, folder = ["training.steps=600", f"launch.timeout={30 if how == 'agreed' else 6}s"], tmp_path / "run"
    end = 100 if how == "agreed" else 600
    run = elastic(2, train, config, folder, {0: range(20, end), 1: range(16, end)}, (0.03, 0.04), *settings)
    run.wait_until(lambda: any(int(path.name[5:]) >= 60 for path in folder.glob("checkpoints/step_????????")))
    for worker in (0, 1):
        run.signal(worker, signal.SIGKILL if how == "killed" else signal.SIGTERM)
    stopped = run.results()
    if how != "killed":
        assert (summary_of(folder)["status"], summary_of(folder)["steps"]) == ("stopped", stopped[0][0]), run.accounts()
    if how == "agreed":
        assert stopped[0] == stopped[1]
        assert len(json.loads((max(folder.glob("checkpoints/step_*")) / "manifest.json").read_text())["files"]) == 3
    again = elastic(2, train, config, folder, {}, (0, 0), "training.steps=600", "training.resume=auto")
    results = again.results()
    assert results.get(0) == results.get(1) is not None, again.accounts()
    assert "continuing from step" in again.accounts()
    assert (summary_of(folder)["status"], summary_of(folder)["steps"]) == ("finished", 600)
    assert summary_of(folder)["validation_accuracy"] > 0.85
