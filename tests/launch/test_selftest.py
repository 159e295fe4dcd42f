"""``disttrain doctor --gpu``: its checks on a fake GPU, and its report of real processes on the CPU."""

import json
import os
from contextlib import ExitStack
from importlib import import_module
from unittest.mock import patch

import pytest
import torch

import disttrain.cli.doctor
from disttrain.cli import main
from disttrain.cli.selftest import layouts, problem, report
from disttrain.cli.selftest.checks import CHECKS, Check
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.start import own_gpu
from tests.fake_cuda import CUDA, FakeCuda
from tests.fake_machine import machine
from tests.fake_nccl import gpus_with_nccl
from tests.programs.unedited.attached import under_attach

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


def a_full_shard_on_fake_gpus(needs_kernels):
    """The other layouts need torch's own reducer or its engine of autograd, which cannot reach a fake GPU."""
    with under_attach(host_size=1), gpus_with_nccl() as gpu, ExitStack() as patches:
        if not needs_kernels:
            patches.enter_context(patch.object(layouts, "_require_kernels"))
        try:
            said = layouts.under_the_command("quantized", ["full"], CUDA)
        except problem.Mismatch as mismatch:
            said = str(mismatch)
    return said, any(tensor.startswith("torch.uint8") for each in gpu.messages for tensor in each.tensors)


@pytest.mark.slow
@pytest.mark.parametrize(("needs_kernels", "words"), [(False, "gradient off by"), (True, "in place of the fused kernels")])
def test_the_command_is_checked_on_fake_gpus_which_have_no_kernels(launched, needs_kernels, words):
    said, has_sent_codes = launched(2, a_full_shard_on_fake_gpus, needs_kernels)[0]
    assert words in said
    assert has_sent_codes


def test_a_wrong_loss_fails():
    for loss in (1.2, float("nan")):
        with pytest.raises(problem.Mismatch, match=r"on the CPU 1\.0000"):
            problem.same_loss(loss, 1.0)


@pytest.mark.timed  # each check has a time limit
def test_all_checks_run_as_processes_on_the_cpu(capsys):
    code = report.self_test(as_json=True, device="cpu")
    told = json.loads(capsys.readouterr().out)
    verdicts = {each["name"]: each["verdict"] for each in told["checks"]}
    expected = dict.fromkeys(CHECKS, "ok") | {"nccl": "left out", "zero": "left out"}
    assert (code, verdicts) == (0, expected), json.dumps(told, indent=1)


BROKEN = {"crashing": Check(int), "absent": Check(str, packages=("no_such_package",))}


@pytest.mark.slow
def test_a_check_that_crashes_is_shown_in_the_block_and_the_others_go_on(capsys):
    assert report.self_test(as_json=False, device="cpu", table=f"{__name__}:BROKEN") == 1
    _, block, verdict = capsys.readouterr().out.split("```")
    assert all(each in block for each in (torch.__version__, "FAILED", "TypeError: int()", "it needs no_such_package"))
    assert verdict.strip() == "failed: crashing"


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
