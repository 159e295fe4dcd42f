"""Small runs of a config on imitated hosts, whole or sharded, and their results."""

import json
import os
from pathlib import Path

import pytest
from safetensors.torch import load_file

from disttrain.launch.worker import work
from disttrain.worlds.process.shutdown import StopRequest
from tests.fake_nccl import gpus_with_nccl
from tests.training.small_run import CONFIG

SHARDED = "training.sharding=fsdp"
ECONTROL, EQUAL = "strategy={name: econtrol}", ("training.shares=equal", "training.batch_size=12")
STOP, RESUME = "training.stop_after=5", "training.resume=auto"


def console(folder):
    return (folder / "logs" / "console.log").read_text()


@pytest.fixture
def config(tmp_path):
    path = tmp_path / "short.yaml"
    path.write_text(CONFIG.replace("steps: 20", "steps: 12").replace("validate_every: 10", "validate_every: 4"))
    return path


def in_turn(config, folder, runs, hosts=None):
    """Makes some runs, each given by its folder's name and its overrides. ``hosts`` has the number of processes on each."""
    if hosts is not None:
        places = [(place, size) for size in hosts for place in range(size)]
        os.environ["LOCAL_RANK"], os.environ["LOCAL_WORLD_SIZE"] = map(str, places[int(os.environ["RANK"])])
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    return [work([str(config), f"run.directory={folder / name}", *more], StopRequest()) for name, *more in runs]


def succeed(outcomes):
    assert not [each for process in outcomes for each in process if each.code]


def distance(one: Path, other: Path) -> float:
    first, second = (load_file(each / "model.safetensors") for each in (one, other))
    assert first.keys() == second.keys()
    return max(float((first[name] - second[name]).abs().max()) for name in first)


def records(folder: Path, key: str) -> list[float]:
    return [each[key] for each in map(json.loads, (folder / "metrics.jsonl").read_text().splitlines()) if key in each]


def summary(folder):
    return json.loads((folder / "summary.json").read_text())


def on_gpus(config, folder, runs, hosts=None):
    """Returns the messages that nccl would have carried."""
    with gpus_with_nccl() as gpu:
        succeed([in_turn(config, folder, runs, hosts)])
    return gpu.messages
