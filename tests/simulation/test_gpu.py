"""Simulated workers on a fake GPU learn what they learn on the CPU."""

import json
import os
from pathlib import Path

import pytest
import torch

from disttrain.cli.comparing import pools
from disttrain.compression.row_column import in_torch
from disttrain.worlds.process.ray_cluster import Cluster
from tests.cli.comparing.conftest import DIGITS, PoolInThisProcess, ended_with
from tests.fake_cuda import FakeCuda
from tests.fake_machine import machine

T4 = (7, 5)


def alone_in(folder):
    os.chdir(folder)
    for key in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
        os.environ.pop(key, None)
    Path("digits.yaml").write_text(DIGITS)


def losses_on_both(folder, settings):
    alone_in(folder)
    simulate = "simulate", "digits.yaml", "--workers", "2", "training.steps=6", "recording.report=false", *settings
    assert ended_with(*simulate, "run.directory=cpu") == 0
    with machine(FakeCuda(T4)) as gpu:
        assert ended_with(*simulate, "run.directory=default") == 0
        assert not gpu.kernels
        assert ended_with(*simulate, "run.directory=gpu", "launch.device=cuda") == 0
        assert gpu.kernels["addmm"] + gpu.kernels["mm"] + gpu.kernels["bmm"] > 12
    return [json.loads(Path(each, "summary.json").read_text())["validation_loss"] for each in ("cpu", "gpu")]


@pytest.mark.new_processes
@pytest.mark.parametrize(
    "settings",
    [
        ("strategy={name: co2, period: 2, buffers: recalibrate}", "model.norm=batch", "training.shares=[3, 1]"),
        pytest.param(("strategy.name=thin_link", "strategy.period=2", "training.pace=[2, 1]"), marks=pytest.mark.slow),
        pytest.param(("strategy.name=one_byte", "optimizer.momentum=0", "training.clip_norm=null"), marks=pytest.mark.slow),
    ],
)
def test_a_simulation_uses_the_gpu_if_it_is_asked_to(launched, tmp_path, settings):
    on_cpu, on_gpu = launched(1, losses_on_both, tmp_path, settings)[0]
    assert on_gpu == pytest.approx(on_cpu, rel=1e-4)


def compared_on_both(folder, capability):
    alone_in(folder)
    pool = PoolInThisProcess()
    pools.LocalPool = lambda log, may_use_gpus: pool
    # A GPU's compressor computes in bfloat16. In so small a model, the few entries that this moves change EF21's loss by 3 %.
    in_torch.dtype_of_temporaries = lambda x: torch.bfloat16
    compare = "compare", "digits.yaml", "--keep-rate", "--steps", "16", "--link", "1mbit", "--step-time", "1ms"
    assert ended_with(*compare, "--output", "cpu") == 0
    pool.machines = Cluster("this machine", 2, gpus=1)
    with machine(FakeCuda(capability)):
        assert ended_with(*compare, "--output", "gpu") == 0
    return [json.loads(Path(each, "comparison.json").read_text()) for each in ("cpu", "gpu")]


@pytest.mark.slow
@pytest.mark.new_processes
@pytest.mark.parametrize("capability", [T4, (8, 0)])
def test_a_comparison_uses_a_gpu_if_there_is_one(launched, tmp_path, capability):
    on_cpu, on_gpu = launched(1, compared_on_both, tmp_path, capability)[0]
    assert (on_cpu["device"], on_gpu["device"]) == ("cpu", "cuda")
    losses = [{row["name"]: row["loss"] for row in each["rows"] if row["name"] != "fedamd"} for each in (on_cpu, on_gpu)]
    assert None not in losses[1].values(), on_gpu["notes"]
    assert losses[1] == pytest.approx(losses[0], rel=0.02)
