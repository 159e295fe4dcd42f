"""A trial saves no weights, reports to no tracker, and trains on no running Ray cluster. No test here starts Ray."""

import os
import sys
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

from disttrain.programs.unedited.saves import holds_weights
from tests.launch.launchers import ROOT, finished
from tests.programs.plain_programs import ONE_HOST
from tests.programs.profiling.folders import PROFILE

MODEL = nn.Linear(4, 3)
RAY = {
    "__init__.py": """
import os
from ray._private import services

def is_initialized():
    return False

def init(address=None, **kwargs):
    if os.environ.get("RAY_ADDRESS") and address in (None, "auto"):
        address = os.environ["RAY_ADDRESS"]
    is_remote = address is not None and "://" in address
    joins = is_remote or services.canonicalize_bootstrap_address(address, kwargs.get("_temp_dir")) is not None
    print("trains on a", "running" if joins else "new", "cluster")
""",
    "_private/services.py": """
import os

def canonicalize_bootstrap_address(addr, temp_dir=None):
    if addr in (None, "auto"):
        latest = os.path.join(temp_dir or ".", "ray_current_cluster")
        found = os.environ.get("RAY_ADDRESS") or (open(latest).read() if os.path.exists(latest) else None)
        if found is None and addr == "auto":
            raise ConnectionError("Could not find any running Ray instance.")
        addr = found
    return None if addr in (None, "local") else addr
""",
    "dashboard/modules/job/sdk.py": """
class JobSubmissionClient:
    def submit_job(self, *, entrypoint):
        print("trains on a running cluster")
""",
}
"""A mock that finds its cluster as ``ray.init`` of Ray 2.61 does, and connects to nothing."""
SUBMITS = "from ray.dashboard.modules.job.sdk import JobSubmissionClient; JobSubmissionClient().submit_job(entrypoint='train')"
SAVES = {
    "torch through memory": "torch.save({'model': model.state_dict()}, io.BytesIO())",
    "pickle": "pickle.dumps(model.state_dict())",
    "numpy": "numpy.savez(io.BytesIO(), *[each.detach().numpy() for each in model.parameters()])",
    "safetensors": "import safetensors.torch; safetensors.torch.save(model.state_dict())",
    "distributed": "import torch.distributed.checkpoint as dcp; dcp.async_save(model.state_dict(), checkpoint_id='a')",
}
UPLOADS = """
import io, pickle, numpy, torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 3))
torch.distributed.broadcast_object_list([model.state_dict()])
{}
print("uploads")
"""


@dataclass
class TrainingState:
    weights: object


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("saved", "expected"),
    [
        (nn.Linear(7, 7), True),
        (nn.Linear(7, 7).state_dict(), True),
        ({"ema": nn.Sequential(nn.LayerNorm(7)).state_dict(), "step": 3}, True),
        (TrainingState([torch.zeros(3, 4, dtype=torch.bfloat16)]), True),
        (SimpleNamespace(state=SimpleNamespace(model=MODEL.state_dict())), True),
        (nn.utils.parameters_to_vector(MODEL.parameters()).detach(), True),
        (SimpleNamespace(losses=torch.zeros(3), library=torch, kind=nn.Linear), False),
        ({"kernel": np.zeros((3, 4))}, True),
        (MODEL.weight.untyped_storage(), True),
        (torch.zeros(3, 4).untyped_storage(), False),
        ({"tokens": torch.zeros(3, 4, dtype=torch.int64), "weight": torch.ones(3)}, False),
        ([torch.zeros(5, 4), torch.get_rng_state(), {"loss": 0.5}], False),
    ],
)
def test_weights_are_told_from_other_data(saved, expected):
    assert holds_weights(saved, MODEL.parameters()) == expected


@pytest.mark.slow
@pytest.mark.parametrize("kind", SAVES)
def test_a_trial_ends_before_weights_are_saved_in_any_usual_way(kind):
    Path("train.py").write_text(UPLOADS.format(f"print('saves', flush=True); {SAVES[kind]}"))
    code, _, errors = finished([*PROFILE, *ONE_HOST, "train.py"])
    assert (code, "saves\n" in errors, "uploads" in errors, os.listdir()) == (2, True, False, ["train.py"])
    assert "saves weights too early" in errors


@pytest.mark.slow
def test_wandb_stays_off_whatever_the_program_and_its_script_say():
    code = "import os, wandb; print('modes:', os.environ['WANDB_MODE'], wandb.init(mode='offline').settings.mode)"
    script = ["sh", "-c", 'WANDB_MODE=offline WANDB_ERROR_REPORTING=false "$0" -c "$1"', sys.executable, code]
    assert "modes: disabled disabled" in finished([*PROFILE, *script])[2]


@pytest.mark.parametrize(
    ("call", "address", "has_a_cluster", "is_refused"),
    [
        ("ray.init('auto')", "", True, True),
        ("ray.init()", "", True, True),
        ("ray.init()", "head:6379", False, True),
        ("ray.init(address='ray://head:10001')", "", False, True),
        (SUBMITS, "", False, True),
        ("ray.init()", "", False, False),
        ("ray.init('local')", "head:6379", True, False),
    ],
)
def test_a_command_is_ended_before_it_trains_on_a_running_ray_cluster(call, address, has_a_cluster, is_refused):
    for name, text in RAY.items():
        Path("mock/ray", name).parent.mkdir(parents=True, exist_ok=True)
        Path("mock/ray", name).write_text(text)
    if has_a_cluster:
        Path("ray_current_cluster").write_text("head:6379")
    program = f"import ray; assert '/mock/' in ray.__file__; {call}"
    environment = {"PYTHONPATH": f"{Path('mock').resolve()}:{ROOT}", "RAY_ADDRESS": address}
    script = ["sh", "-c", '"$0" -c "$1"; echo went on', sys.executable, program]
    code, _, errors = finished([*PROFILE, *script], environment=environment)
    assert (code, "trains on a running" in errors) == (2, False)
    assert ("would train on a running Ray cluster" in errors) == is_refused
    assert ("trains on a new cluster\nwent on" in errors) != is_refused
