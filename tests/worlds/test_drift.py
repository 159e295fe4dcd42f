"""Replicas that compute with other bits are brought together again; equal ones are left as they are."""

import json
import sys
from unittest.mock import patch

import pytest
import torch
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.hashes import sha256_of
from disttrain.optim import AdamWConfig, MuonConfig
from disttrain.worlds import StackedWorld, drift
from disttrain.worlds.process.key_value_stores import serve_store
from disttrain.worlds.process.rank_info import RankInfo
from tests.driver.loops import logged
from tests.launch.launchers import Launched, write_config
from tests.swaps import swap_to


def small_model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Tanh(), torch.nn.Linear(8, 8))


def step(model, optimizer):
    model(torch.randn(4, 8)).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()


def trained(world, error, steps_between=4, strategy="ddp"):
    """Six steps, in each of which worker 1's optimizer errs. Returns hashes after four and at the end, and bytes."""
    drift.STEPS_BETWEEN = steps_between
    model = DistributedDataParallel(small_model())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)

    def err(*_):
        for parameter in model.parameters():
            for tensor in (parameter.data, optimizer.state[parameter]["exp_avg"]):
                tensor.mul_(1 + error * world.rank)

    optimizer.register_step_post_hook(err)
    exchange = disttrain.attach(model, optimizer, strategy)
    traffic = exchange.attached.strategy.world.traffic
    before = traffic.wire_bytes
    torch.manual_seed(1 + world.rank)
    for _ in range(4):
        step(model, optimizer)
    moments = {str(number): state["exp_avg"] for number, state in enumerate(optimizer.state.values())}
    midway, sent = sha256_of(model.state_dict() | moments), traffic.wire_bytes - before
    for _ in range(2):
        step(model, optimizer)
    exchange.finish()
    return {"midway": midway, "result": sha256_of(model.state_dict()), "sent": sent}


def all_cases(world):
    cases = {"unwatched": (0, 1000), "equal": (0,), "last bits": (2e-7,), "far": (1e-4,), "compressed": (1e-4, 4, "compressed")}
    return {name: trained(world, *case) for name, case in cases.items()}


def test_replicas_are_made_equal_when_they_are_far_apart_and_at_the_end(workers):
    first, second = workers(2, all_cases)
    for name, case in first.items():
        assert case["result"] == second[name]["result"]
        assert (case["midway"] == second[name]["midway"]) == (name != "last bits")
    assert first["equal"] == first["unwatched"] | {"sent": first["unwatched"]["sent"] + 8}
    assert first["far"]["sent"] - first["last bits"]["sent"] >= 2 * 4 * 144  # the parameters and a moment are counted


class Twins(StackedWorld):
    """The first of two workers. The other one has the parameters ``other``, and a hash that differs."""

    def __init__(self, other):
        super().__init__(2)
        (self.other,) = drift.samples_of({"weights": other})

    def exchange_metadata(self, own):
        return [own, {"processor": "another"}]

    def _gather(self, x):
        return torch.stack([x, self.other[None].to(x.dtype) if x.is_floating_point() else x + 1], dim=1)


@pytest.mark.parametrize("is_widened", [False, True])
@pytest.mark.parametrize("dtype", drift.TOLERANCES)
def test_last_bits_are_tolerated_in_every_dtype_and_no_more(monkeypatch, dtype, is_widened):
    weights, made_equal = torch.linspace(1, 2, 1000, dtype=dtype)[None], []
    x = weights.double() if is_widened else weights
    rounded = weights.clone()
    rounded[:, ::10] = rounded[:, ::10].nextafter(torch.tensor(3, dtype=dtype))
    far = weights * (1 + (4 if dtype.itemsize == 2 else 200) * torch.finfo(dtype).eps)
    for name, other in {"rounded": rounded, "far": far}.items():
        monkeypatch.setattr(drift, "make_equal", lambda *_, name=name, **__: made_equal.append(name))
        drift.Drift(Twins(other), [weights, torch.ones(3)]).check(100, [x], [])
    assert made_equal == ["far"]


def faulty(world, name, error, optimizer, are_alike, steps, strategy="ddp"):
    """Worker 1 changes one parameter after each step. Returns what the workers have said, and their result."""
    model = DistributedDataParallel(small_model())
    optimizer = optimizer.build(model.module)
    settings = {"link": "100gbit", "step_time": "1s"} if strategy == "auto" else {}
    processor = "this one" if are_alike else str(world.rank)
    with patch.multiple(drift, STEPS_BETWEEN=4, _processor_of=lambda _: processor), logged() as said:
        exchange = disttrain.attach(model, optimizer, strategy, **settings)
        for _ in range(steps):
            step(model, optimizer)
            model.module.get_parameter(name).data.mul_(1 + error * world.rank)
        exchange.finish()
    return [line for line in said if "differ" in line], sha256_of(model.state_dict())


@pytest.mark.parametrize(
    ("name", "error", "optimizer", "are_alike", "steps", "words"),
    [
        ("2.bias", 1e-2, AdamWConfig(), False, 9, "after 4 steps the workers' 2.bias differs"),
        ("0.weight", 1e-2, AdamWConfig(), False, 3, "at the end the workers' 0.weight differs"),
        ("0.weight", 1e-2, MuonConfig(), True, 4, "after 4 steps the workers' 0.weight differs"),
        ("0.weight", 1e-2, MuonConfig(), False, 4, "most in 0.weight, as happens on unlike processors"),
        ("0.weight", 1e-5, AdamWConfig(), False, 4, "most in 0.weight, as happens on unlike processors"),
        ("0.weight", 1e-5, AdamWConfig(), True, 4, "which is more than rounding"),
    ],
)
def test_more_than_rounding_is_called_a_fault_of_the_parameter(workers, name, error, optimizer, are_alike, steps, words):
    (said, result), (_, other) = workers(2, faulty, name, error, optimizer, are_alike, steps)
    assert len(said) == 1
    assert words in said[0]
    assert result == other


def test_auto_names_the_parameter_that_it_keeps_making_equal(workers):
    (said, result), (_, other) = workers(2, faulty, "2.bias", 1e-2, AdamWConfig(), True, 40, "auto")
    assert len(said) == 1
    assert "the workers' 2.bias differs" in said[0]
    assert result == other


def with_dealt_out_matrices(world):
    model = small_model()
    config = MuonConfig(sharding="float32")
    optimizer = config.build(model)
    config.share(optimizer, world, replicated=True)
    torch.manual_seed(1)
    step(model, optimizer)
    assert optimizer.owners
    return [list(each.shape) for each in drift.replicated_state(optimizer, model.parameters())]


def test_state_that_one_worker_keeps_for_all_is_not_sent(workers):
    first, second = workers(2, with_dealt_out_matrices)
    assert first == second
    assert [8] in first


def with_uneven_epochs(world):
    drift.STEPS_BETWEEN = 2
    model = DistributedDataParallel(small_model())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    exchange = disttrain.attach(model, optimizer, "ddp")
    for _ in range(2):
        with Join([model]):
            for _ in range(1 + 2 * world.rank):
                step(model, optimizer)
    exchange.finish()
    return sha256_of(model.state_dict())


def test_workers_that_count_different_steps_do_not_wait_for_each_others_checks(workers):
    first, second = workers(2, with_uneven_epochs)
    assert first == second


@pytest.mark.slow
def test_soap_on_unlike_processors_ends_as_one_model(tmp_path):
    """Worker 1 computes with older instruction sets. Each worker has a folder of its own, and so saves its own replica."""
    if torch.backends.cpu.get_cpu_capability() not in ("AVX2", "AVX512"):
        pytest.skip("this processor has no older instruction set to fall back to")
    store = serve_store(one_host=True)
    settings = [*swap_to("soap"), "training.steps=100", "training.validate_every=0", "checkpoint.every=0"]
    command = [sys.executable, "-m", "disttrain.launch.worker", write_config(tmp_path), *settings]
    older = {"ATEN_CPU_CAPABILITY": "default", "MKL_CBWR": "COMPATIBLE"}
    places = [RankInfo(rank, 2, rank, 2).variables("127.0.0.1", store.port) | (older if rank else {}) for rank in range(2)]
    both = [Launched([*command, f"run.directory={tmp_path / str(rank)}"], place) for rank, place in enumerate(places)]
    (code, _, error), (other_code, _, _) = (each.end(240) for each in both)
    assert code == other_code == 0, error
    assert "after 100 steps the workers' models differ by" in error
    assert "unlike processors" in error
    saved = [torch.load(tmp_path / f"{rank}/checkpoints/step_00000100/shared.pt", weights_only=True) for rank in range(2)]
    assert sha256_of(saved[0]["model"]) == sha256_of(saved[1]["model"])
    assert json.loads((tmp_path / "0/summary.json").read_text())["workers"] == 2
