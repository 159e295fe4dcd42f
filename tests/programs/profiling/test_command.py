"""``disttrain profile`` before real programs. `finished` checks that no process is left."""

import getpass
import json
import os
import shlex
import socket
import subprocess
import sys
from itertools import groupby
from pathlib import Path

import pytest

from disttrain.programs.attaching.instructions import Instructions
from tests.launch.launchers import ROOT, Launched, finished
from tests.programs.plain_programs import DISTTRAIN, LOOP, ONE_HOST, on_two_hosts
from tests.waiting import wait_until

PROFILE = [*DISTTRAIN, "profile"]
ALL = ["own", "16 bits", "4 bits", "2 bits", "none"]
LIGHTNING = """
import time, lightning, torch

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(64, 64)

    def training_step(self, rows):
        time.sleep(0.15)
        return self.layer(rows).square().mean()

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())

trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=9)
trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(4000, 64), 8))
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text(LOOP)


def saved():
    return sorted(each.name for each in Path().glob("*.pt"))


def test_a_trial_times_all_exchanges_and_ends_the_script_around_the_program(tmp_path):
    script = ["sh", "-c", '"$@"; touch went_on', "sh"]
    code, output, errors = finished([*PROFILE, *script, *ONE_HOST, "train.py", "out", "long", "loader", "two_passes", "scaler"])
    assert code == 0, errors
    assert (saved(), Path("went_on").exists()) == ([], False)
    _, block, advice = output.split("-" * 100)
    for words in (
        "under DDP, in 2 models",
        "with 2 exchanges",
        "16 bits",
        "2 bits",
        "the limit",
        "spread",
        "No loss was measured",
        " MB",
    ):
        assert words in block
    assert not {socket.gethostname(), getpass.getuser(), "train.py"} & set(block.split())
    assert str(tmp_path) not in block
    assert advice.endswith("train.py out long loader two_passes scaler\n")


WITH_AN_OPTIMIZER = """
import sys, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from disttrain.optim import Muon

dist.init_process_group("gloo")
model = fully_shard(torch.nn.Linear(64, 64, bias=False))
optimizer = (Muon if "muon" in sys.argv else torch.optim.AdamW)(model.parameters())
for step in range(100):
    model(torch.randn(4, 64)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    print("by hosts:", getattr(optimizer, "steps_host_rows", None), flush=True)
"""


def test_a_trial_shows_what_another_optimizer_costs():
    Path("train.py").write_text(WITH_AN_OPTIMIZER)
    code, output, errors = finished([*PROFILE, "--json", "optimizer.name=cosmos", *ONE_HOST, "train.py"])
    assert code == 0, errors
    findings = json.loads(output)
    assert "cosmos works inside the program's AdamW" in errors
    assert findings["swapped_optimizer"] == "cosmos"
    assert 0 < findings["swap_seconds"] < findings["optimizer_seconds"]
    assert findings["sending_optimizers"] == [], "its messages are not AdamW's"


@pytest.mark.slow
def test_a_programs_own_muon_is_timed_as_each_exchange_would_run_it():
    Path("train.py").write_text(WITH_AN_OPTIMIZER)
    code, _, errors = on_two_hosts(PROFILE, "train.py", "muon")[0]
    assert code == 0, errors
    by_hosts = [line.endswith("True") for line in errors.splitlines() if line.startswith("by hosts")]
    assert [(key, len(list(run))) for key, run in groupby(by_hosts)][1:4] == [(True, 4), (False, 4), (True, 4)], "4, 16, 2 bits"


@pytest.mark.parametrize(
    ("command", "code", "message"),
    [
        (["true"], 2, "trained no model in torch's DDP or FSDP2"),
        (["sh", "-c", "(setsid sleep 300 &); exit 7"], 1, "failed with exit code 7"),
        (["strategy.name=co2", "true"], 2, "takes only an optimizer's settings"),
        (["optimizer.name=cosmos", "optimizer.lr=1", "true"], 2, "optimizer.lr does not apply"),
        (["./srun", "python", "train.py"], 2, "put `disttrain profile` after srun"),
        (["sh", "-c", "./sbatch job.sh; sleep 300"], 2, "put `disttrain profile` after sbatch"),
        (["./ray", "job", "submit"], 2, "a running Ray cluster"),
        ([*PROFILE, "true"], 2, "is inside the command of another"),
        (["sh", "-c", f"{shlex.join(DISTTRAIN)} attach train.py; sleep 300"], 2, "profile it without `attach`"),
        ([], 2, "the command that trains is missing"),
    ],
)
def test_a_command_that_trains_nothing_is_told_so(command, code, message):
    for name in ("srun", "sbatch", "ray"):
        Path(name).touch(0o755)
    ending = finished([*PROFILE, *command])
    assert ending[:2] == (code, "")
    assert message in ending[2]


GROUP = "import time, torch.distributed as d; d.init_process_group('gloo', store=d.HashStore(), rank=0, world_size=1)"


@pytest.mark.parametrize("start", ['export PYTHONPATH=.; "$0"', '"$0" -I'])
def test_a_training_without_the_trial_is_ended_before_its_first_step(start):
    script = f'{start} -c "$1"'
    code, _, errors = finished([*PROFILE, "sh", "-c", script, sys.executable, f"{GROUP}; print('step' * 2); time.sleep(300)"])
    assert code == 2
    assert "runs torch without the trial" in errors
    assert "stepstep" not in errors


def test_a_tool_that_loads_torch_without_the_trial_is_left_alone():
    tool = "import torch; print('rows:', len(list(torch.utils.data.DataLoader(range(3), num_workers=1))))"
    _, _, errors = finished([*PROFILE, "sh", "-c", 'PYTHONPATH=. "$0" -c "$1"', sys.executable, tool])
    assert "rows: 3" in errors
    assert "trained no model" in errors


def test_a_process_that_a_daemon_has_started_with_the_trial_does_not_run(tmp_path):
    environment = Instructions("profile", str(tmp_path)).environment()
    done = subprocess.run([sys.executable, "-c", "print('ran')"], env=environment, capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (2, "")
    assert "put `disttrain profile` after the options of that launcher" in done.stderr


ALONE = "import torch\noptimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])\nwhile True: optimizer.step()"


@pytest.mark.slow
@pytest.mark.parametrize(("options", "message"), [([], "no gradients pass through"), (["-I"], "runs torch without the trial")])
def test_a_training_in_one_process_is_not_run_to_its_end(options, message):
    code, _, errors = finished([*PROFILE, sys.executable, *options, "-c", ALONE], timeout=400)
    assert code == 2
    assert message in errors


def test_a_request_to_stop_kills_the_command():
    launched = Launched([*PROFILE, "sh", "-c", "trap 'touch saved' TERM; setsid sleep 300 & touch ready; wait"])
    wait_until(Path("ready").exists, 60)
    launched.process.terminate()
    assert launched.end(20)[0] == 143
    launched.assert_nothing_is_left()
    assert not Path("saved").exists()


@pytest.mark.slow
def test_two_hosts_leave_their_folder_as_it_was():
    Path("out-first.pt").write_text("older")
    for code, output, errors in on_two_hosts([*PROFILE, "--json"], "train.py", "out", "long", "save_at_30", "fp16_hook"):
        assert code == 0, errors
        findings = json.loads(output)
        assert (list(findings["exchanges"]), findings["cut_short"]) == (ALL, "the program was about to save weights")
        assert findings["setting"]["own_hook"] == "fp16_compress_hook"
    assert (saved(), Path("out-first.pt").read_text()) == (["out-first.pt"], "older")


@pytest.mark.slow
def test_a_program_that_saves_too_early_is_told_how_long_a_trial_is():
    code, _, errors = finished([*PROFILE, *ONE_HOST, "train.py", "out"])
    assert (code, saved()) == (2, [])
    assert "saves weights too early" in errors
    assert "A trial needs 12 steps" in errors


@pytest.mark.slow
@pytest.mark.parametrize("way", ["rmtree", "truncate", "replace"])
def test_an_older_checkpoint_survives(way):
    Path("old").mkdir()
    Path("old/model").write_text("weights")
    code, _, errors = finished([*PROFILE, *ONE_HOST, "train.py", "out", "long", way])
    assert (code, Path("old/model").read_text()) == (0, "weights"), errors
    assert "changes to older files were left out" in errors


@pytest.mark.slow
def test_a_host_that_fails_ends_both_with_a_message():
    for code, output, errors in on_two_hosts(PROFILE, "train.py", "out", "long", "fail_at_8"):
        assert (code, output) == (1, "")
        assert "has failed with exit code 1 before the trial was over" in errors


@pytest.mark.slow
def test_a_model_that_is_sharded_over_all_hosts_gets_all_rows_in_one_start():
    for code, output, errors in on_two_hosts([*PROFILE, "--json"], "train.py", "out", "long", "fsdp", workers=2):
        assert code == 0, errors
        assert list(json.loads(output)["exchanges"]) == ALL


@pytest.mark.slow
def test_the_passes_inside_lightnings_optimizer_step_are_not_the_optimizers():
    Path("train.py").write_text(LIGHTNING)
    code, output, errors = finished([*PROFILE, "--json", "train.py"])
    assert code == 0, errors
    findings = json.loads(output)
    assert (list(findings["exchanges"]), findings["sending_optimizers"]) == (ALL, [])
    assert findings["optimizer_seconds"] < 0.1 < findings["step"]["computing"]
    assert os.listdir() == ["train.py"]


@pytest.mark.timed
@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="network namespaces need Linux and root")
def test_each_planted_cause_is_named():
    command = [sys.executable, "-m", "simulations.checks.check_profile", "causes"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr[-2000:]
