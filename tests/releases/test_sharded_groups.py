"""Under ``strategy.inner=fsdp`` of earlier releases, each member of a group was a worker with files of its own."""

import os
import shutil
import subprocess
import sys

import pytest
import torch
from safetensors.torch import load_file

from tests.history import HistoryError, extract
from tests.swaps import swap_to
from tests.training.small_run import train, write_config

GROUPS = ("strategy.group_size=2", "strategy.inner=fsdp", "checkpoint.every=10")
CO2 = ("strategy.name=co2", "strategy.period=4", *swap_to("adamw"))
DILOCO = ("strategy.name=diloco", "strategy.period=4")
RUNS = {
    "an exchange in flight": ("0c2bfdd", CO2, 1e-5),
    "states of whole matrices": ("0c2bfdd", (*DILOCO, *swap_to("muon"), "optimizer.ns_dtype=float32"), 1e-3),
    "error feedback": ("0c2bfdd", ("strategy.name=thin_link", "strategy.period=4"), 0.2),  # its blocks are cut anew
    "factors of rows": ("0c2bfdd", (*DILOCO, "strategy.compressor.name=power_sgd"), 0.5),
    "the first release with groups": ("6120b63", CO2, 1e-5),
}
COMPARE_AS_TUPLES = """
_fields = lambda block: [getattr(block, name) for name in block.__dataclass_fields__]
MatrixBlock.__eq__ = lambda one, other: _fields(one) == _fields(other)
"""
"""Lets 0.5.0's optimizers run from Python 3.13 on, where a dataclass compares the values of identical tensors."""


def flat(file):
    return torch.cat([each.flatten() for _, each in sorted(load_file(file).items())])


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_a_checkpoint_goes_on_as_in_its_release(launched, tmp_path, name):
    """The distance from that release's result is a share of how far the weights have moved after the checkpoint."""
    release, settings, share = RUNS[name]
    try:
        code = extract(release, tmp_path / "code")
    except HistoryError as error:
        pytest.skip(str(error))
    if release == "0c2bfdd":
        with (code / "disttrain/optim/matrices.py").open("a") as file:
            file.write(COMPARE_AS_TUPLES)
    config, run = write_config(tmp_path), tmp_path / "run"

    def in_the_release(*more):
        command = [sys.executable, "-m", "disttrain", "train", config, "--workers", "4", *settings, *GROUPS, *more]
        variables = os.environ | {"PYTHONPATH": str(code), "CUDA_VISIBLE_DEVICES": ""}
        done = subprocess.run([*command, f"run.directory={run}"], cwd=tmp_path, env=variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return flat(run / "model.safetensors")

    stopped = in_the_release("training.stop_after=10")
    shutil.copytree(run, tmp_path / "today")
    expected = in_the_release("training.resume=auto")
    launched(4, train, config, tmp_path / "today", *settings, *GROUPS, "training.resume=auto")
    assert (flat(tmp_path / "today" / "model.safetensors") - expected).norm() < share * (stopped - expected).norm()
