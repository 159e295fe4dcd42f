"""All workers decide alike where they train, whatever each of them sees; on pretended GPUs."""

from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

from disttrain.errors import UserError
from disttrain.process import start
from disttrain.process.rank_info import RankInfo
from disttrain.process.start import choose_device, start_world

CPU = torch.device("cpu")


def choices(monkeypatch, hosts, wanted="auto"):
    """The devices that workers choose. ``hosts`` has for each host what each of its workers sees: the names of GPUs."""
    places = [(host, local, sees) for host, workers in hosts.items() for local, sees in enumerate(workers)]
    made_current = []
    monkeypatch.setattr(torch.cuda, "set_device", made_current.append)

    def look(host, local, sees):
        monkeypatch.setattr(torch.cuda, "device_count", lambda: len(sees))
        monkeypatch.setattr(torch.cuda, "is_available", lambda: bool(sees))
        monkeypatch.setattr(
            torch.cuda, "get_device_properties", lambda device: SimpleNamespace(uuid=f"{host}/{sees[device.index]}")
        )
        return RankInfo(0, len(places), local, len(hosts[host]))

    def hear(mine):
        everybody = []
        for host, local, sees in places:
            info = look(host, local, sees)
            gpu = None if wanted == "cpu" else start.own_gpu(info)
            everybody.append({"host": host, "gpu": gpu and f"{host}/{sees[gpu.index]}"})
        return everybody

    world = SimpleNamespace(exchange_facts=hear, elastic=False)
    chosen = [choose_device(wanted, world, look(*place)) for place in places]
    assert made_current == [each for each in chosen if each != CPU]  # otherwise every process also uses the first GPU
    return chosen


def gpus(*indices):
    return [torch.device("cuda", index) for index in indices]


def test_each_worker_takes_a_gpu_of_its_own(monkeypatch):
    assert choices(monkeypatch, {"a": ["xy", "xy"], "b": ["z"]}) == gpus(0, 1, 0)
    assert choices(monkeypatch, {"a": ["x", "y"]}) == gpus(0, 0)  # srun --gpus-per-task=1 shows each only its own
    assert choices(monkeypatch, {"a": ["xy", "xy"]}, "cpu") == [CPU, CPU]


@pytest.mark.parametrize(("hosts", "lack"), [
    ({"a": ["x", "x"]}, "a has 1 GPU for 2 workers"),
    ({"a": ["xy", "xy"], "b": [""]}, "b has 0 GPUs for 1 worker"),
])  # fmt: skip
def test_too_few_gpus_anywhere_are_told_and_all_take_cpus(monkeypatch, capsys, hosts, lack):
    assert set(choices(monkeypatch, hosts)) == {CPU}
    assert f"note: {lack}, so all workers train on CPUs" in capsys.readouterr().out
    with pytest.raises(UserError, match=f"launch.device=cuda, but {lack}: start one worker for each GPU"):
        choices(monkeypatch, hosts, "cuda")


def test_a_worker_that_joins_takes_its_gpu_although_the_first_host_has_none(monkeypatch):
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: SimpleNamespace(uuid="x"))
    world = SimpleNamespace(elastic=True, is_newcomer=True, rank=1, size=1)
    assert [choose_device("auto", world, RankInfo(0, 1, 0, 1))] == gpus(0)


def test_without_any_gpu_nothing_is_said(monkeypatch, capsys):
    assert choices(monkeypatch, {"a": ["", ""]}) == [CPU, CPU]
    assert not capsys.readouterr().out


@pytest.mark.parametrize(("backend", "may_use_gpus", "chosen"), [
    ("auto", True, "cpu:gloo,cuda:nccl"), ("nccl", True, "cpu:gloo,cuda:nccl"), ("gloo", True, "gloo"), ("auto", False, "gloo"),
])  # fmt: skip
def test_nccl_is_there_where_gpus_may_be_used(monkeypatch, backend, may_use_gpus, chosen):
    backends = []
    monkeypatch.setattr(dist, "init_process_group", lambda backend, **others: backends.append(backend))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(start, "has_nccl", lambda: True)
    monkeypatch.setattr(start, "listen_on", lambda *_: None)
    monkeypatch.setattr(start, "TorchWorld", lambda **others: None)
    start_world(RankInfo(0, 2, 0, 2), backend, may_use_gpus, None, 60.0)
    assert backends == [chosen]
