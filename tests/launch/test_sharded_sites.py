"""Sharded sites through the commands: one is killed, and comes back with another number of processes."""

import json
import re
import subprocess
import sys
import time

import psutil
import pytest

from tests.swaps import swap_to
from tests.training.small_run import CONFIG

pytestmark = pytest.mark.slow
SETTINGS = ["training.sharding=fsdp", *swap_to("cosmos", rank=4), "strategy.name=auto", "training.steps=48"]
SETTINGS += ["launch.emulated_sample_time=50ms", "checkpoint.every=0", "training.validate_every=0"]


def until(found, seconds=300):
    deadline = time.monotonic() + seconds
    while not (result := found()):
        assert time.monotonic() < deadline
        time.sleep(0.2)
    return result


@pytest.fixture
def start(tmp_path):
    started = []

    def start(name, *arguments):
        with (tmp_path / f"{name}.txt").open("w") as output:
            command = [sys.executable, "-m", "disttrain", *arguments, f"run.directory={name}"]
            started.append(subprocess.Popen(command, cwd=tmp_path, stdout=output, stderr=output))
        return started[-1]

    yield start
    for each in started:
        each.kill()
        each.wait()


def test_a_site_comes_back_with_other_processes_and_all_end_with_one_model(start, tmp_path):
    def said(name):
        return (tmp_path / f"{name}.txt").read_text()

    def trains(name):
        metrics = tmp_path / name / "metrics.jsonl"
        return metrics.exists() and len(metrics.read_text().splitlines()) > 1

    (tmp_path / "run.yaml").write_text(CONFIG)
    first = start("first", "train", "run.yaml", "--workers", "2", "--elastic", "--min-workers", "2", *SETTINGS)
    line = until(lambda: re.search(r"disttrain join (\S+)", said("first")))[1]
    second = start("second", "join", line, "--workers", "3", "--name", "north")
    until(lambda: trains("second"))
    max(psutil.Process(second.pid).children(), key=lambda child: child.pid).kill()
    assert second.wait(120) == 1
    assert "killed by SIGKILL" in said("second")

    again = start("again", "join", line, "--workers", "2", "--name", "north")
    assert [each.wait(300) for each in (first, again)] == [0, 0]
    assert "site north is back" in said("first")
    summaries = [json.loads((tmp_path / name / "summary.json").read_text()) for name in ("first", "again")]
    assert [each["status"] for each in summaries] == ["finished"] * 2
    assert summaries[0]["weights_sha256"] == summaries[1]["weights_sha256"]


def test_a_run_alone_says_that_its_processes_are_one_worker_and_why_auto_has_become_ddp(start, tmp_path):
    (tmp_path / "run.yaml").write_text(CONFIG)
    settings = ("training.sharding=fsdp", "strategy.name=auto", "training.steps=2")
    assert start("alone", "train", "run.yaml", "--workers", "2", *settings).wait(120) == 0
    said = " ".join((tmp_path / "alone.txt").read_text().split())
    assert "starting 1 worker of 2 processes;" in said
    assert "has become ddp, because one worker has nobody to exchange with" in said
