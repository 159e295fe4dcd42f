"""``disttrain doctor --gpu``: its checks on a fake GPU, and its report of real processes on the CPU."""

import json
import os
import re
from importlib import import_module

import pytest
import torch

import disttrain.cli.doctor
from disttrain.cli import main
from disttrain.cli.selftest import hosts, problem, running
from disttrain.cli.selftest.checks import CHECKS, Check
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.start import own_gpu
from tests.fake_cuda import CUDA, FakeCuda
from tests.fake_ddp import ddp_on_fake_gpus
from tests.fake_machine import machine
from tests.fake_nccl import gpus_with_nccl

A100, T4 = (8, 0), (7, 5)


def on_a_fake_gpu(name, capability, folder):
    os.chdir(folder)
    if CHECKS[name].workers == 1:
        for key in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"):
            os.environ.pop(key, None)
    if name == "trainer":
        import_module("disttrain.cli.selftest.trainer")  # or it would look for a real GPU's libraries
        import_module("accelerate.state").get_torch_accelerator_backend = lambda: ("cuda", torch.cuda)
    alone = machine(FakeCuda(capability, counts_memory=name == "trainer"))
    with gpus_with_nccl(capability=capability) if name == "config" else alone as gpu:  # a config's run makes a group for nccl
        return CHECKS[name].run(CUDA), gpu.dtypes


@pytest.mark.new_processes
@pytest.mark.parametrize(
    ("name", "capability", "dtype"),
    [
        pytest.param("auto", A100, torch.float32, marks=pytest.mark.slow),
        pytest.param("float16", T4, torch.float16, marks=pytest.mark.slow),
        pytest.param("hub", A100, torch.float64, marks=pytest.mark.slow),
        ("trainer", A100, torch.float32),
        pytest.param("config", A100, torch.bfloat16, marks=pytest.mark.slow),
        pytest.param("config", T4, torch.float16, marks=pytest.mark.slow),
    ],
)
def test_a_check_passes_on_a_fake_gpu(launched, tmp_path, name, capability, dtype):
    said, dtypes = launched(CHECKS[name].workers, on_a_fake_gpu, name, capability, tmp_path)[0]
    assert "on the CPU" in said
    assert dtype in dtypes


def sharded_on_fake_gpus(frees_copies):
    if not frees_copies:
        import_module("disttrain.routes.fsdp2.autocast")._is_casting = lambda layer: False
    with gpus_with_nccl(counts_memory=True) as gpu:
        try:
            return CHECKS["fsdp"].run(CUDA), gpu.connected
        except problem.Mismatch as mismatch:
            return str(mismatch), gpu.connected


@pytest.mark.slow
@pytest.mark.new_processes
@pytest.mark.parametrize(("processes", "frees_copies", "words"), [
    (2, True, "2 processes in bf16: loss"), (1, True, "1 process in bf16: loss"), (2, False, "a forward pass keeps 2."),
])  # fmt: skip
def test_the_sharded_check_binds_its_gpu_and_notices_a_copy_of_the_model(launched, processes, frees_copies, words):
    said, connected = launched(processes, sharded_on_fake_gpus, frees_copies)[0]
    assert said.startswith(words)
    assert connected == [CUDA]


def as_hosts_on_fake_gpus(name):
    hosts.WIDTH["cuda"] = hosts.ROWS["cuda"] = 32
    hosts.LAYERS, hosts.STEPS, hosts.WARM_UP_STEPS, hosts.TIMED_STEPS = 2, 6, 3, 1
    with gpus_with_nccl() as gpu, ddp_on_fake_gpus():
        said = CHECKS[name].run(CUDA)
    with_codes = {each.ranks for each in gpu.messages if any(tensor.startswith("torch.uint8") for tensor in each.tensors)}
    return said, with_codes, os.environ["NCCL_HOSTID"]


@pytest.mark.slow
@pytest.mark.new_processes
@pytest.mark.parametrize(("name", "processes", "times", "peers", "left_out"), [
    ("groups", 4, 2, (0, 2), ""), ("delay", 4, 3, (0, 2), ""), ("hybrid", 4, 3, (0, 2), ""),
    ("groups", 2, 2, None, "the exchange between groups"),
    ("delay", 2, 3, (0, 1), "the delay in groups"),
    ("hybrid", 2, 3, (0, 1), "sharding inside a host"),
])  # fmt: skip
def test_the_checks_of_hosts_send_codes_by_nccl_and_time_their_steps(launched, name, processes, times, peers, left_out):
    (said, with_codes, host), *others = launched(processes, as_hosts_on_fake_gpus, name)
    assert "on the CPU" in said
    assert len(re.findall(r"\d ms", said)) == times
    assert re.findall(r"without 4 GPUs, (.*) is left out", said) == [left_out] * bool(left_out)
    assert peers is None or peers in with_codes
    assert peers is None or others[peers[1] - 1][2] != host, "nccl takes the peer for another machine"


@pytest.mark.parametrize(("gpus", "workers"), [(1, None), (2, 2), (3, 2), (4, 4), (8, 4)])
def test_the_checks_of_hosts_take_the_workers_that_the_gpus_allow(monkeypatch, gpus, workers):
    started = []

    def run_workers(name, workers, device, folder):
        started.append(workers)
        (folder / "0.out").write_text("said")
        return [0] * workers

    monkeypatch.setattr(running, "num_gpus", lambda: gpus)
    monkeypatch.setattr(running, "has_nccl", lambda: True)
    monkeypatch.setattr(running, "_run_workers", run_workers)
    result = running._result("hybrid", CHECKS["hybrid"], "cuda")
    assert (started, result.text) == (([workers], "said") if workers else ([], "it needs 2 GPUs, and nccl"))


def test_a_wrong_loss_fails():
    for loss in (1.2, float("nan")):
        with pytest.raises(problem.Mismatch, match=r"on the CPU 1\.0000"):
            problem.same_loss(loss, 1.0)


@pytest.mark.timed  # each check has a time limit
def test_all_checks_run_as_processes_on_the_cpu(capsys):
    code = running.self_test(as_json=True, device="cpu")
    report = json.loads(capsys.readouterr().out)
    verdicts = {each["name"]: each["verdict"] for each in report["checks"]}
    assert (code, verdicts) == (0, dict.fromkeys(CHECKS, "ok") | {"nccl": "left out"}), json.dumps(report, indent=1)


@pytest.mark.slow
def test_a_check_that_crashes_is_shown_in_the_block_and_the_others_go_on(capsys):
    checks = {"unknown": Check(str), "absent": Check(str, packages=("no_such_package",))}
    assert running.self_test(as_json=False, device="cpu", checks=checks) == 1
    _, block, verdict = capsys.readouterr().out.split("```")
    assert all(each in block for each in (torch.__version__, "FAILED", "KeyError: 'unknown'", "it needs no_such_package"))
    assert verdict.strip() == "failed: unknown"


def test_a_gpu_whose_driver_is_too_old_is_none(monkeypatch, capsys):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)  # NVML counts it
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr("shutil.which", lambda name: name)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    assert own_gpu(RankInfo()) is None
    assert "update the driver" in disttrain.cli.doctor._gpu().mend
    with pytest.raises(SystemExit) as ended:
        main(["doctor", "--gpu"])
    assert ended.value.code == 2
    assert "torch can use none here" in capsys.readouterr().err
