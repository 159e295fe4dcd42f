"""``disttrain attach`` and ``profile`` before unedited programs, under each launcher."""

import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from tests.hub.store.servers import free_port
from tests.launch.launchers import ROOT, finished
from tests.programs.plain_programs import DISTTRAIN, TORCHRUN

ATTACH = [*DISTTRAIN, "attach"]
PROGRAM = str(Path(__file__).with_name("trainers.py"))
PDSH = """#!{python}
'''Stands in for pdsh. As on another host, the command gets none of this process's variables.'''
import subprocess, sys
start = sys.argv.index("-w") + 2
command = " ".join(sys.argv[start:])
hosts = range(len(sys.argv[start - 1].split(",")))
started = [subprocess.Popen(command.replace("%n", str(host)), shell=True, env={{"PATH": "/usr/bin:/bin"}}) for host in hosts]
sys.exit(max(each.wait() for each in started))
"""
ACCELERATE = """
distributed_type: DEEPSPEED
mixed_precision: bf16
deepspeed_config:
  deepspeed_multinode_launcher: standard
  zero_stage: {stage}
  gradient_accumulation_steps: 2
  zero3_init_flag: false
"""


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(command):
    search_path = os.pathsep.join([str(ROOT), os.environ["PYTHONPATH"]])  # the second has DeepSpeed
    programs = os.pathsep.join([os.getcwd(), os.environ["PATH"]])
    return finished(command, timeout=600, environment={"PYTHONPATH": search_path, "PATH": programs, "DS_ACCELERATOR": "cpu"})


def on_two_hosts(command_of):
    with ThreadPoolExecutor() as threads:
        return list(threads.map(run, map(partial(command_of, free_port()), range(2))))


def under_torchrun(before, *arguments):
    options = ["--nnodes=2", "--nproc-per-node=1", "--master-addr=127.0.0.1"]
    return on_two_hosts(
        lambda port, host: [*before, *TORCHRUN, *options, f"--master-port={port}", f"--node-rank={host}", PROGRAM, *arguments]
    )


def under_accelerate(before, stage, steps):
    Path("zero.yaml").write_text(ACCELERATE.format(stage=stage))
    launch = [sys.executable, "-m", "accelerate.commands.launch", "--config_file", "zero.yaml", "--main_process_ip=127.0.0.1"]
    launch += ["--num_machines=2", "--num_processes=2", "--rdzv_backend=static", "--same_network"]
    return on_two_hosts(
        lambda port, host: [*before, *launch, f"--main_process_port={port}", f"--machine_rank={host}", PROGRAM, "dpo", 0, steps]
    )


def test_deepspeeds_launcher_brings_four_bits_to_the_hosts_that_it_starts():
    Path("pdsh").write_text(PDSH.format(python=sys.executable))
    Path("pdsh").chmod(0o755)
    Path("hostfile").write_text("one slots=1\ntwo slots=1\n")
    Path(".deepspeed_env").write_text(f"PYTHONPATH={ROOT}{os.pathsep}{os.environ['PYTHONPATH']}\n")  # as Accelerate leaves it
    launcher = ["-m", "deepspeed.launcher.runner", "--hostfile=hostfile", "--no_ssh_check", "--master_addr=127.0.0.1"]
    code, _, errors = run([*ATTACH, *launcher, f"--master_port={free_port()}", PROGRAM, "loop", 2, 12])
    assert code == 0, errors
    assert errors.count("quantized runs under ZeRO-2") == 2
    assert errors.count("less than DeepSpeed's estimated") == 2
    assert errors.count("exact: True") == 2
    assert "warning:" not in errors


@pytest.mark.slow
@pytest.mark.parametrize("stage", [2, 3])
def test_a_trainer_under_accelerates_launcher_gets_four_bits_by_default(stage):
    for code, _, errors in under_accelerate(ATTACH, stage, 5):
        assert code == 0, errors
        assert errors.count("quantized runs under ZeRO") == stage - 1, "under ZeRO-3, the reference has it too"
        assert errors.count("less than DeepSpeed's estimated") == 1
        assert "exact: True" in errors


@pytest.mark.slow
def test_lightning_under_torchrun_gets_the_strategy():
    for code, _, errors in under_torchrun([*ATTACH, "strategy.name=ef21"], "lightning", 2, 4):
        assert code == 0, errors
        assert "ef21 runs under ZeRO-2" in errors
        assert "begins empty after a restart" in errors
        assert "exact: True" in errors


@pytest.mark.slow
@pytest.mark.parametrize(
    ("setting", "stage", "words"),
    [
        ("strategy.name=diloco", 3, "diloco needs the optimizer's step"),
        ("optimizer.name=adamw", 3, "set optimizer.name to cosmos, muon or soap"),
        ("strategy.name=quantized", 0, "set the stage to 1"),
    ],
)
def test_a_refusal_is_one_message(setting, stage, words):
    for code, _, errors in under_torchrun([*ATTACH, setting], "loop", stage, 2):
        assert code != 0
        assert errors.count(words) == 1, errors
        assert "UserError" not in errors


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "stage", "passes"), [("loop", 1, 1), ("loop", 2, 2), ("dpo", 3, 2)])
def test_profile_times_all_exchanges(kind, stage, passes):
    for code, output, errors in under_torchrun([*DISTTRAIN, "profile", "--json"], kind, stage, 200):
        assert code == 0, errors
        findings = json.loads(output.splitlines()[-1])
        assert list(findings["exchanges"]) == ["own", "16 bits", "4 bits", "2 bits", "none"]
        assert findings["setting"]["zero_stage"] == stage
        assert findings["setting"]["passes_in_a_step"] == passes
        assert findings["setting"]["trained_parameters"] > 30_000
        assert not findings["sending_optimizers"]
        assert not findings["cut_short"]
        assert errors.count("the loop accumulates gradients") == (stage == 3), "one note serves all turns"
    assert not Path("out/latest").exists()


def test_accelerate_leaves_nothing_of_the_command_in_deepspeeds_file():
    Path("deepspeed").write_text(f"#!{sys.executable}\nimport os\nprint(os.environ['PYTHONPATH'])\n")
    Path("deepspeed").chmod(0o755)
    Path("hostfile").write_text("one slots=1\ntwo slots=1\n")
    launch = ["-m", "accelerate.commands.launch", "--use_deepspeed", "--num_machines=2", "--num_processes=2"]
    launch += [
        "--deepspeed_hostfile=hostfile",
        "--machine_rank=0",
        "--main_process_ip=127.0.0.1",
        f"--main_process_port={free_port()}",
    ]
    code, search_path, errors = run([*ATTACH, *launch, PROGRAM])
    assert code == 0, errors
    assert "disttrain-instructions" in search_path
    [line] = [each for each in Path(".deepspeed_env").read_text().splitlines() if each.startswith("PYTHONPATH=")]
    assert str(ROOT) in line
    assert "disttrain-instructions" not in line
    assert "startup" not in line
