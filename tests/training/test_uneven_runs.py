"""Runs of real processes with unequal shares: they equal one worker, their simulation, and themselves after a resume."""

import json
import multiprocessing
import time
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import disttrain
from disttrain.config import load_config
from disttrain.core.errors import UserError
from disttrain.recording.run_folder import RunFolder, read_metrics, read_object
from disttrain.simulation.run import Simulation
from disttrain.training.builtin_loop.reading import BatchReader
from disttrain.worlds.process.shutdown import StopRequest
from tests.swaps import swap_to
from tests.training.small_run import interrupted, train
from tests.training.uneven_runs import DIGITS, assert_same_run

pytestmark = pytest.mark.slow
TIMEOUT = 240
CHANGING = "training.shares=[[3, [9, 3]], [7, [1, 11]], [11, [6, 6]], [13, [10, 2]]]"
ROUNDS = ("strategy.name=diloco", "strategy.period=4")


@pytest.fixture
def config(tmp_path):
    (tmp_path / "digits.yaml").write_text(DIGITS)
    return tmp_path / "digits.yaml"


def simulated(config, directory, workers, *overrides):
    folder = RunFolder(directory)
    folder.claim(resume=False)
    return Simulation(load_config(config, overrides), workers, folder, StopRequest(), "loop").run()


def test_ddp_with_changing_shares_is_the_whole_batch_on_one_worker(launched, config, tmp_path):
    (_, summary), _ = launched(2, train, config, tmp_path / "two", CHANGING, "training.gradient_accumulation=2", timeout=TIMEOUT)
    simulated(config, tmp_path / "one", 1)
    assert_same_run(tmp_path / "one", tmp_path / "two")
    assert (summary["tokens"], summary["shares"]) == (16 * 12, {0: 10, 1: 2})


def test_answers_of_different_lengths_count_by_their_tokens(launched, config, tmp_path):
    rows = [{"prompt": f"{number}?", "completion": "ab" * (1 + number * 7 % 9)} for number in range(120)]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    data = f"data={{name: answers, paths: [{tmp_path / 'rows.jsonl'}], sequence_length: 32, validation_ratio: 0.2}}"
    text = (data, "model={name: plm, width: 16, layers: 1, heads: 2}", "objective={name: next_token}")
    launched(2, train, config, tmp_path / "two", *text, "training.shares=[3, 1]", timeout=TIMEOUT)
    simulated(config, tmp_path / "one", 1, *text)
    assert_same_run(tmp_path / "one", tmp_path / "two")


@pytest.mark.parametrize(
    "options",
    [
        (CHANGING,),
        (CHANGING, "strategy.name=compressed"),
        (CHANGING, "strategy.name=thin_link", "strategy.period=4", *swap_to("adamw")),
        ("training.shares=[11, 1]", "training.pace=[[1, [2, 1]], [9, [4, 1]]]", *ROUNDS, *swap_to("adamw")),
        ("training.pace=[1, 2]", *ROUNDS),
        (CHANGING, "strategy.name=one_byte", "optimizer.momentum=0", "optimizer.lr=0.01", "training.clip_norm=null"),
    ],
    ids=["ddp", "compressed", "thin_link", "passing", "step counts", "one_byte"],
)
def test_with_recorded_shares_simulated_equals_real_equals_resumed(launched, config, tmp_path, options):
    keeps_waiting = lambda *arguments: launched(*arguments, timeout=TIMEOUT)  # noqa: E731
    straight, resumed = interrupted(keeps_waiting, 2, config, tmp_path, *options, stop=10)
    assert [digest for digest, _ in straight] == [digest for digest, _ in resumed]
    others = [each for each in options if not each.startswith(("training.shares", "training.pace"))]
    summary = simulated(config, tmp_path / "simulated", 2, *others, f"training.shares={tmp_path / 'halves'}")
    assert summary["weights_sha256"] == straight[0][1]["weights_sha256"]
    assert summary["weights_sha256"] != simulated(config, tmp_path / "equal", 2, *others)["weights_sha256"]


def test_inside_groups_gradients_count_by_their_share(launched, config, tmp_path):
    """Two groups with 4 + 1 and 2 + 5 samples are two workers with 5 and 7."""
    groups = (*ROUNDS, "strategy.group_size=2", "training.shares=[4, 1, 2, 5]")
    launched(4, train, config, tmp_path / "real", *groups, timeout=TIMEOUT)
    simulated(config, tmp_path / "rows", 4, *groups)
    simulated(config, tmp_path / "two", 2, *ROUNDS, "training.shares=[5, 7]")
    real, rows, two = (load_file(tmp_path / name / "model.safetensors") for name in ("real", "rows", "two"))
    torch.testing.assert_close([real, rows], [two, two], atol=2e-6, rtol=0)


@pytest.mark.timed
def test_measured_speeds_set_the_shares_and_the_record_repeats_the_run(launched, config, tmp_path):
    longer = ("training.steps=64", "training.validate_every=0")
    speeds = ("launch.emulated_sample_time=60ms", "launch.emulated_speeds=[3, 1]")
    (_, summary), _ = launched(2, train, config, tmp_path / "real", *longer, *speeds, timeout=TIMEOUT)
    assert summary["shares"] == {0: 9, 1: 3}
    assert summary["waiting_for_slower_seconds"] > 0.5 * summary["exposed_seconds"]
    again = simulated(config, tmp_path / "again", 2, *longer, f"training.shares={tmp_path / 'real'}")
    assert again["weights_sha256"] == summary["weights_sha256"]


# --- memory ----------------------------------------------------------------------------------------------------------


def run_out_of_memory(layer, where, most):
    """Lets a layer's forward or backward fail on more than ``most`` samples."""

    def check(tensor):
        if len(tensor) > most:
            raise torch.OutOfMemoryError("CUDA out of memory")

    def hook(_, inputs, output):
        if where == "forward":
            check(output)
        elif output.requires_grad:
            output.register_hook(check)

    layer.register_forward_hook(hook)


def train_in_little_memory(config, directory, where, most, *overrides):
    def limit(session):
        prepare = session.prepare

        def limited(module, **options):
            if session.world.rank == 0:
                run_out_of_memory(next(each for each in module.modules() if isinstance(each, nn.Linear)), where, most)
            return prepare(module, **options)

        session.prepare = limited

    return train(config, directory, *overrides, before_fit=limit)


@pytest.mark.parametrize(
    "how",
    [("forward", 2, "training.shares=[3, 1]"), ("backward", 2, "training.shares=[3, 1]"), ("backward", 1)],
    ids=["forward", "backward", "after DDP has got some gradients"],
)
def test_a_share_that_does_not_fit_is_split_and_the_gradient_stays(launched, config, tmp_path, how):
    launched(2, train_in_little_memory, config, tmp_path / "two", *how, timeout=TIMEOUT)
    simulated(config, tmp_path / "one", 1)
    assert_same_run(tmp_path / "one", tmp_path / "two")


# --- scripts ---------------------------------------------------------------------------------------------------------


def script(folder, name, *overrides, seconds=lambda rank, step: 0.0, most=None, **loader_options):
    """Trains by ``run.shard``; returns the weights and this worker's samples in each step."""
    (config := folder / f"{name}-{time.time_ns()}.yaml").write_text(
        "optimizer: {name: sgd, lr: 0.1}\ntraining: {steps: 16, batch_size: 12}\nrecording: {report: false}"
    )
    run = disttrain.Run.from_config(config, [f"run.directory={folder / name}", f"run.name={name}", *overrides])
    inputs = torch.randn(192, 4, generator=torch.Generator().manual_seed(0))
    module = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
    if most and run.rank == 0:
        run_out_of_memory(module[0], "forward", most)
    model, optimizer = run.prepare(module)
    seen = {}
    for numbers, (batch,) in zip(run.shard(range(192)), run.shard(TensorDataset(inputs), **loader_options), strict=True):
        with run.accumulate():
            time.sleep(seconds(run.rank, run.step) * len(batch))
            optimizer.zero_grad()
            loss = (model(batch)[:, 0] - batch.sum(1)).square().mean()
            seen.setdefault(run.step, []).extend(numbers.tolist())
            loss.backward()
            optimizer.step()
            run.record(loss=loss)
    return run.finish().state_dict(), seen


def with_loader_processes(*arguments):
    multiprocessing.current_process()._config["daemon"] = False
    return script(*arguments, num_workers=1, multiprocessing_context="fork")


def in_little_memory(*arguments):
    return script(*arguments, most=4)


@pytest.mark.parametrize("function", [script, with_loader_processes, in_little_memory])
def test_a_script_with_changing_shares_trains_as_one_worker_on_every_sample_once(launched, tmp_path, function):
    ((alone, _),) = launched(1, script, tmp_path, "one", timeout=TIMEOUT)
    (weights, first), (_, second) = launched(2, function, tmp_path, "two", CHANGING, timeout=TIMEOUT)
    torch.testing.assert_close(weights, alone, atol=2e-6, rtol=0)
    assert [len(first[step]) for step in (1, 2, 6, 10, 12)] == [6, 9, 1, 6, 10]
    assert sorted(number for seen in (first, second) for own in seen.values() for number in own) == list(range(192))


def with_a_loader(folder):
    run = disttrain.Run.from_config(folder / "own.yaml", [f"run.directory={folder / 'run'}"])
    run.prepare(nn.Linear(1, 1))
    with pytest.raises(UserError) as caught:
        next(run.shard(DataLoader(range(8))))
    return str(caught.value)


def test_shares_by_hand_are_refused_for_batches_that_cannot_be_divided(launched, tmp_path):
    (tmp_path / "own.yaml").write_text("training: {steps: 2, batch_size: 12, shares: [3, 1]}")
    for message in launched(2, with_a_loader, tmp_path, timeout=TIMEOUT):
        assert message.startswith("training.shares: must be auto or equal, because run.shard() cannot divide")


def tenfold_from_step_24(rank, step):
    return 0.1 if rank == 1 and step >= 24 else 0.01


def slowing_down(*arguments):
    return script(*arguments, seconds=tenfold_from_step_24)


@pytest.mark.parametrize("strategy", [(), ("strategy.name=diloco", "strategy.period=8")], ids=["ddp", "diloco"])
@pytest.mark.timed
def test_a_worker_that_becomes_ten_times_slower_soon_gets_less_and_is_told(launched, tmp_path, strategy):
    _, (_, slow) = launched(2, slowing_down, tmp_path, "run", "training.steps=72", *strategy, timeout=TIMEOUT)
    sizes = [len(slow[step]) for step in range(72)]
    assert set(sizes[:24]) == {6}
    assert set(sizes[24 + 4 * 8 :]) == {1}
    assert "so its share goes from 6 to 1 samples" in (tmp_path / "run/logs/console.log").read_text()


# --- elastic runs ----------------------------------------------------------------------------------------------------


def site(config, directory, *overrides):
    """Trains until the test has made the file `enough`; returns the result's hash, the shares, and the samples of each step."""
    RunFolder(directory).claim(resume=True)  # as the launcher does
    seen, take, sessions = {}, BatchReader.take, []

    def noting(reader, indices):
        (session,) = sessions
        seen.setdefault(session.step + 1, []).extend(indices.tolist())
        if (directory / "enough").exists():
            session.stopping.request_finish("it is enough")
        return take(reader, indices)

    with patch.object(BatchReader, "take", noting):
        digest, _ = train(config, directory, *overrides, before_fit=sessions.append)
    return digest, sessions[0].attached.balancer.table.shares, seen


@pytest.mark.parametrize("strategy", ["thin_link", "local_sgd"])
def test_an_elastic_run_with_unequal_shares_counts_every_sample(elastic, config, tmp_path, strategy):
    folder = tmp_path / "run"
    settings = (f"strategy.name={strategy}", "strategy.period=8", "training.steps=20", "training.shares=[1, 11]")
    run = elastic(2, site, config, folder, *settings)
    assert run.results().keys() == {0, 1}, run.accounts()
    assert read_object(folder / "summary.json")["tokens"] == 20 * 12
    assert [each["tokens"] for each in read_metrics(folder / "metrics.jsonl") if "tokens" in each] == [48, 96, 144, 192, 240]


def test_sites_that_join_get_shares_by_their_speed_and_a_lost_ones_is_divided_again(elastic, config, tmp_path):
    folder = tmp_path / "run"
    endless = ("training.steps=100000", "training.validate_every=0", "training.batch_size=7", "checkpoint.every=0")
    speeds = ("launch.emulated_sample_time=80ms", "launch.emulated_speeds=[1, 2, 4]")
    run = elastic(1, site, config, folder, "strategy.name=thin_link", "strategy.period=8", *endless, *speeds)

    def shares_are(*best):
        """Where two divisions end at the same time, noise decides."""
        return lambda: time.sleep(0.1) or read_object(folder / "shares.json").get("shares", [[0, 0]])[-1][1] in best

    run.wait_for(0)
    run.join()
    run.wait_until(shares_are([5, 9], [4, 10]), TIMEOUT)  # 400 ms
    run.join()
    run.wait_until(shares_are([3, 6, 12]), TIMEOUT)
    run.wait_until(lambda since=run.run_state.newest.step: run.run_state.newest.step > since + 16)
    run.kill(1)
    run.wait_until(shares_are([3, 0, 11], [2, 0, 12]), TIMEOUT)  # 240 ms
    (folder / "enough").touch()
    results = run.results()
    assert results.keys() == {0, 2}, run.accounts()
    (digest, changes, slow), (other_digest, other_changes, fast) = results.values()
    assert (digest, changes) == (other_digest, other_changes)
    step, shares = changes[-1]
    assert [len(slow[step]), 0, len(fast[step])] == list(shares)
    assert len({*slow[step], *fast[step]}) == 14
