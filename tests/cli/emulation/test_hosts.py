"""What the workers of imitated hosts are told of their GPUs, and what is seen of those from outside."""

import pytest
import torch

from disttrain.cli.emulation.gpu_memory import GpuMemory
from disttrain.cli.emulation.hosts import ImitatedHosts, visible_gpus
from disttrain.worlds.process.rank_info import RankInfo
from tests.waiting import wait_until


def told(hosts, name):
    return [hosts.variables(rank, "eth0").get(name) for rank in range(hosts.workers)]


def test_with_enough_gpus_each_host_sees_its_own_and_nccl_connects_them_directly():
    hosts = ImitatedHosts(4, 2, tuple("34567"))
    assert told(hosts, "CUDA_VISIBLE_DEVICES") == ["3,4", "3,4", "5,6", "5,6"]
    assert told(hosts, "LOCAL_RANK") == list("0101")
    first, second, third, fourth = told(hosts, "NCCL_HOSTID")
    assert first == second != third == fourth


@pytest.mark.parametrize(("gpus", "seen"), [("7", "7777"), ("01", "0011"), ("012", "0012")])
def test_with_fewer_each_worker_is_a_machine_to_nccl_and_a_script_finds_its_gpu_by_its_local_rank(gpus, seen):
    hosts = ImitatedHosts(4, 2, tuple(gpus))
    assert told(hosts, "CUDA_VISIBLE_DEVICES") == list(seen)
    assert len(set(told(hosts, "NCCL_HOSTID"))) == 4
    assert told(hosts, "LOCAL_RANK") == list("0000")
    launchers = (RankInfo(rank, 4).variables("here", 1) | hosts.variables(rank, "eth0") for rank in range(4))
    assert [RankInfo.from_environment(each).local_rank for each in launchers] == [0, 1, 0, 1]


def test_without_gpus_nothing_is_shared():
    assert not ImitatedHosts(4, 2).share_gpus
    assert told(ImitatedHosts(4, 2), "CUDA_VISIBLE_DEVICES") == [None] * 4


def test_only_the_gpus_that_the_user_shows_are_taken(monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    assert visible_gpus() == ("0", "1")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "5,GPU-ab,-1,0")  # CUDA stops at an invalid one
    assert visible_gpus() == ("5", "GPU-ab")


def test_the_memory_is_the_rise_on_the_runs_own_gpus(tmp_path, monkeypatch):
    samples = "0, GPU-a, 100\\n1, GPU-b, 0\\n2, GPU-c, [N/A]\\n0, GPU-a, 900\\n1, GPU-b, 5000\\n0, GPU-a, 300\\n0, GPU-a, 9"
    (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\nprintf '{samples}'\n: > {tmp_path}/printed\nexec /bin/sleep 100")
    (tmp_path / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    memory = GpuMemory(["0", "GPU-c"])
    wait_until((tmp_path / "printed").exists, 10)
    assert memory.stop() == 800 * 2**20
