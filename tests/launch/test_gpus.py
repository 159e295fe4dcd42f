"""All workers decide alike where they train, whatever each of them sees; on pretended GPUs."""

from types import SimpleNamespace

import pytest
import torch

from disttrain.core.errors import UserError
from disttrain.worlds.process import start
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.start import choose_device, start_world
from tests.fake_nccl import gpus_with_nccl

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

    world = SimpleNamespace(exchange_metadata=hear, is_newcomer=False)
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
    assert f"note: {lack}, so all workers train on CPUs" in capsys.readouterr().err


def test_workers_that_insist_on_gpus_share_them_unless_a_host_has_none(monkeypatch, capsys):
    assert choices(monkeypatch, {"a": ["xy", "xy", "xy"]}, "cuda") == gpus(0, 1, 0)
    assert "a has 2 GPUs for 3 workers. Workers that share a GPU take turns" in capsys.readouterr().err
    with pytest.raises(UserError, match="but torch finds no GPU on b"):
        choices(monkeypatch, {"a": ["x"], "b": [""]}, "cuda")


def test_containers_that_see_the_same_gpu_are_named(monkeypatch, capsys):
    monkeypatch.setattr(start, "own_gpu", lambda info: None)
    everybody = [{"host": "a", "gpu": "x"}, {"host": "b", "gpu": "y"}, {"host": "c", "gpu": "x"}]
    world = SimpleNamespace(exchange_metadata=lambda own: everybody, is_newcomer=False)
    assert choose_device("auto", world, RankInfo()) == CPU
    assert "a and c share one GPU, so all workers train on CPUs" in capsys.readouterr().err


def test_a_worker_that_joins_takes_its_gpu_although_the_first_host_has_none(monkeypatch):
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 1)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda device: SimpleNamespace(uuid="x"))
    world = SimpleNamespace(elastic=True, is_newcomer=True, rank=1, size=1)
    assert [choose_device("auto", world, RankInfo(0, 1, 0, 1))] == gpus(0)


@pytest.mark.parametrize(("wanted", "visible", "times"), [("auto", "0,1", 1), ("auto", "", 0), ("cpu", "0,1", 0)])
def test_gpus_that_torch_cannot_use_are_told_once_for_a_host(monkeypatch, capsys, tmp_path, wanted, visible, times):
    (tmp_path / "nvidia0").touch()
    monkeypatch.setattr(start, "DEVICE_FILES", tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert choices(monkeypatch, {"a": ["", ""]}, wanted) == [CPU, CPU]
    assert capsys.readouterr().err.count("has a GPU, but trains on CPUs") == times


def test_a_run_that_insists_on_gpus_and_finds_none_is_sent_to_the_doctor(monkeypatch):
    with pytest.raises(UserError, match="torch finds no GPU here: see `disttrain doctor`"):
        choices(monkeypatch, {"a": [""]}, "cuda")


def test_without_any_gpu_nothing_is_said(monkeypatch, capsys, tmp_path):
    monkeypatch.setattr(start, "DEVICE_FILES", tmp_path)
    assert choices(monkeypatch, {"a": ["", ""]}) == [CPU, CPU]
    assert not any(capsys.readouterr())


def started(version, uuid, backend, wanted):
    with gpus_with_nccl(version, uuid) as gpu:
        info = RankInfo.from_environment()
        world = start_world(info, backend, wanted, None, 60.0)
        return world.has_nccl, choose_device(wanted, world, info).type, gpu.connected


@pytest.mark.parametrize(("version", "uuid", "backend", "wanted", "expected"), [
    ("2.15.0", None, "auto", "auto", (True, "cuda", gpus(0))),
    ("2.15.0", "shared", "auto", "auto", (False, "cpu", [])),
    ("2.15.0", "shared", "auto", "cuda", (True, "cuda", gpus(0))),
    pytest.param("2.14.1", None, "nccl", "auto", (True, "cuda", []), marks=pytest.mark.slow),
    pytest.param("2.15.0", None, "gloo", "auto", (False, "cuda", []), marks=pytest.mark.slow),
    pytest.param("2.15.0", None, "auto", "cpu", (False, "cpu", []), marks=pytest.mark.slow),
])  # fmt: skip
def test_nccl_connects_only_once_the_workers_are_sure_to_take_gpus(launched, version, uuid, backend, wanted, expected):
    assert launched(2, started, version, uuid, backend, wanted) == [expected] * 2
