"""A comparison keeps to its budget, continues where it was stopped, and outlives the processes that train for it."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from filelock import FileLock

from disttrain.cli.comparing import jobs, runner
from disttrain.cli.comparing.jobs import TrainingJob
from tests.cli.comparing.conftest import ended_with
from tests.waiting import wait_until

FEW = ("--row", "auto", "--link", "1mbit")
FOLDER = Path("runs/digits-compare")


def trainings(pool):
    return [job for job in pool.ran if isinstance(job, TrainingJob)]


def stop_after(pool, number):
    pool.before_each = lambda job: setattr(pool.stop_request, "signal", "SIGINT" if len(trainings(pool)) >= number - 1 else None)


def test_the_same_command_continues_and_repeats_no_training(compared, pool, monkeypatch):
    """auto's trainings depend on the measured time of a step, which must not be measured anew."""
    monkeypatch.setattr("disttrain.cli.planning.trial.cpu_wait_seconds", lambda: 0.0)  # a disturbed time would be replaced
    stop_after(pool, 11)
    stopped, before = compared(*FEW, "--jobs", "1"), trainings(pool)
    assert (stopped.code, stopped.figures["finished"], stopped.rows["auto"]["status"]) == (143, False, "unfinished")
    assert "give the same command again" in stopped.messages
    pool.before_each = lambda job: None
    continued = compared(*FEW)
    assert (continued.code, continued.figures["finished"]) == (0, True)
    assert f"reusing {len(before)} trainings" in continued.messages
    assert not set(before) & set(pool.ran)
    assert continued.figures["step_seconds"] == stopped.figures["step_seconds"]
    assert list(Path("runs").iterdir()) == [FOLDER]
    assert compared(*FEW, "--keep-rate").figures["page"].startswith(f"{FOLDER}-2"), "a finished one is not overwritten"


def test_a_named_folder_trains_only_what_is_new_damaged_or_on_other_data(compared, pool):
    Path("a.txt").write_text("".join(f"{number} squared is {number**2}.\n" for number in range(3000)))
    Path("text.yaml").write_text(
        "model: {name: plm, width: 16, layers: 1, heads: 1}\ndata: {name: text, paths: [a.txt], sequence_length: 16}\n"
        "training: {steps: 2, batch_size: 2, validation_batches: 1}"
    )

    def trained(*arguments):
        assert compared("--keep-rate", "--output", "out", "--step-time", "1s", *arguments, config="text.yaml").code == 0
        return len(trainings(pool))

    assert trained("--row", "ddp") == 5
    assert trained("--row", "dpsgd", "--link", "1kbit") == 2
    for path in Path("out/outcomes").glob("training-*"):
        path.write_text(path.read_text()[:-20] if "peer_distance" in path.read_text() else path.read_text())
    assert trained("--row", "dpsgd") == 2
    Path("a.txt").write_text(Path("a.txt").read_text().replace("is", "="))
    assert trained("--row", "ddp") == 5


def test_trainings_from_other_initial_weights_are_not_reused(compared, pool):
    for rate in (0.1, 0.2):
        assert ended_with("simulate", "digits.yaml", "--workers", 1, f"optimizer.lr={rate}", "recording.report=false") == 0
        Path("runs/digits/model.safetensors").replace("first.safetensors")
        shutil.rmtree("runs/digits")
        compared("--keep-rate", "--row", "ddp", "--output", "out", "training.initial_weights=first.safetensors")
        assert len(trainings(pool)) == 5


def test_a_folder_that_another_comparison_uses_is_left_alone(compared):
    (FOLDER / "outcomes").mkdir(parents=True)
    with FileLock(FOLDER / ".lock"):
        assert "another comparison is using" in compared("--output", str(FOLDER)).messages
        assert compared("--row", "ddp", "--keep-rate").figures["page"].startswith(f"{FOLDER}-2")


@pytest.fixture
def slow_steps(monkeypatch):
    """Lets a simulated step seem to take a second, and all else no time."""
    compute = jobs.MeasurementJob.compute
    times = {"simulated_seconds": 1.0, "setup_seconds": 0.0, "validation_seconds": 0.0}
    monkeypatch.setattr(jobs.MeasurementJob, "compute", lambda *arguments: compute(*arguments).model_copy(update=times))


@pytest.mark.usefixtures("slow_steps")
@pytest.mark.parametrize(
    ("options", "steps", "searches"),
    [
        (("--budget", "1h"), 256, True),
        (("--budget", "10min"), 112, True),
        (("--budget", "5min"), 128, False),
        (("--budget", "10min", "--steps", "200"), 200, False),
        (("--budget", "1min"), 64, False),
    ],
)
def test_a_budget_shortens_the_trainings_and_then_omits_the_search(compared, pool, options, steps, searches):
    """Two at a time, with four fifths of the budget: ddp has 5.5 trainings with a search, and alone 5 of half its cost."""
    pool.before_each = lambda job: setattr(
        pool.stop_request, "signal", None if isinstance(job, jobs.MeasurementJob) else "SIGINT"
    )
    result = compared("--row", "ddp", "training.steps=1000", "--step-time", "1s", *options)
    assert (result.figures["steps"], result.figures["searches_rates"]) == (steps, searches)
    assert ("to fit the budget" in result.messages) == ((steps, searches) != (256, True))
    assert ("one training takes longer than the rest of the budget" in result.messages) == (steps == 64)


@pytest.mark.usefixtures("slow_steps")
def test_a_slow_start_that_leaves_too_little_of_the_budget_is_told_before_the_trainings(compared, pool, monkeypatch):
    monkeypatch.setattr(runner, "time", type("Clock", (), {"monotonic": lambda: time.monotonic() + 300 * len(pool.ran)}))
    result = compared("--row", "ddp", "training.steps=1000", "--step-time", "1s", "--budget", "10min")
    assert re.search(r"only 4m\d+s of the budget are left.*--keep-rate", result.messages)
    assert re.search(r"the budget has ended.*--keep-rate", result.messages)


def test_at_the_end_of_the_budget_the_table_has_the_rows_that_are_whole(compared, pool, monkeypatch):
    monkeypatch.setattr(runner, "time", type("Clock", (), {"monotonic": lambda: time.monotonic() + 100 * len(trainings(pool))}))
    result = compared(*FEW, "--keep-rate", "--budget", "500s", "--jobs", "1")
    assert (result.code, len(trainings(pool))) == (0, 5)
    assert [row["status"] for row in result.rows.values()] == ["finished", "finished", "unfinished"]
    assert re.search(r"^so far +", result.output, re.MULTILINE)
    assert "the budget has ended" in result.messages


COMMAND = [sys.executable, "-m", "disttrain", "compare", "digits.yaml"]


@pytest.mark.slow
@pytest.mark.multiprocess
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_an_interrupted_comparison_leaves_no_process_and_ends_with_the_same_table(config, number):
    command = [*COMMAND, "--row", "co2", "--row", "auto", "--step-time", "10ms", "training.steps=200", "--json"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, process_group=0) as run:
        next(line for line in run.stderr if "(4 of" in line)
        children = psutil.Process(run.pid).children(recursive=True)
        os.killpg(run.pid, number)
        assert "Traceback" not in run.stderr.read()
    assert (run.returncode, len(children)) == (143 if number == signal.SIGINT else -number, min(2, len(os.sched_getaffinity(0))))
    wait_until(lambda: not any(each.is_running() and each.status() != psutil.STATUS_ZOMBIE for each in children))
    continued, straight = (subprocess.run(command, capture_output=True, text=True, check=True) for _ in range(2))
    assert "reusing" in continued.stderr
    assert "reusing" not in straight.stderr
    assert table_of(continued) == table_of(straight)


def table_of(done):
    keys = "name", "status", "rate", "search", "loss", "share", "sent_bytes", "seconds", "seconds_to_ddp_loss", "curve"
    return [[row[key] for key in keys] for row in json.loads(done.stdout)["rows"]]


@pytest.mark.ray
@pytest.mark.multiprocess
def test_on_ray_the_table_is_the_same(config):
    pytest.importorskip("ray")
    command = [*COMMAND, "--link", "1mbit", "--step-time", "10ms", "training.batch_size=32", "--json"]
    here, on_ray = (subprocess.run(each, capture_output=True, text=True) for each in (command, [*command, "--ray", "local"]))
    assert (here.returncode, on_ray.returncode) == (0, 0), on_ray.stderr
    assert "on a Ray of this machine" in on_ray.stderr
    assert {row[1] for row in table_of(here)} == {"finished"}
    assert table_of(on_ray) == table_of(here)


FRAIL = """
import os, signal, torch
class Killed(torch.optim.SGD):
    steps = 0
    def step(self):
        self.steps += 1
        if self.steps > 20:
            os.kill(os.getpid(), signal.SIGKILL)
class Raising(Killed):
    def step(self):
        raise KeyError("a bug")
"""


@pytest.mark.slow
@pytest.mark.multiprocess
def test_a_row_whose_process_dies_or_raises_says_so(config):
    Path("frail.py").write_text(FRAIL)
    rows = [f"--row=import optimizer.target=frail:{name}" for name in ("Killed", "Raising")]
    command = [*COMMAND, *rows, "--row=co2", "--keep-rate", "--step-time", "10ms", "--json"]
    _, ddp, killed, raising, co2 = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)["rows"]
    assert [row["status"] for row in (ddp, killed, raising, co2)] == ["finished", "failed", "failed", "finished"]
    assert "was killed, as when memory runs out" in killed["reason"]
    assert raising["reason"] == "KeyError: 'a bug'"
    assert "in step" in (FOLDER / "trainings.log").read_text()
    assert not json.loads((FOLDER / "comparison.json").read_text())["finished"], "so the next call tries only these rows again"


@pytest.mark.slow
@pytest.mark.timed
def test_the_command_ends_within_its_budget(config):
    began = time.monotonic()
    done = subprocess.run([*COMMAND, "--steps", "1000000", "--budget", "25s"], capture_output=True, text=True, check=True)
    assert 15 < time.monotonic() - began < 27
    assert "the budget has ended" in done.stderr
