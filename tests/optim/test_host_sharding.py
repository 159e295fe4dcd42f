"""``optimizer.sharding`` divides matrices inside each host: replicas stay equal, nothing leaves a host, and a GPU never waits."""

from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.errors import UserError
from disttrain.core.hashes import sha256_of
from disttrain.optim import COSMOS, SOAP, Muon, MuonConfig, host_sharding
from disttrain.worlds import StackedWorld, drift
from disttrain.worlds.hosts import Hosts
from tests.fake_cuda import FakeCuda
from tests.integrations.hosts import said

slow = pytest.mark.slow
SHAPES = [(8, 8), (12, 8), (8, 4)] * 3


class ByStackSize(Muon):
    """Its last bits depend on the size of a stack, as those of a batched product may."""

    def direction(self, g, state, step, group):
        return super().direction(g, state, step, group) * (1 + 2**-10 * len(g))


KINDS = {"muon": ByStackSize, "cosmos": lambda weights: COSMOS(weights, rank=2), "soap": SOAP}


def matrices(shapes=SHAPES, **options):
    torch.manual_seed(0)
    return [nn.Parameter(torch.randn(shape).to(**options) if options else torch.randn(shape)) for shape in shapes]


def step(optimizer, weights, number):
    generator = torch.Generator().manual_seed(number)
    for place, weight in enumerate(weights):
        weight.grad = None if place == number else torch.randn(weight.shape, generator=generator).to(weight)
    optimizer.step()


def flat(weights):
    return torch.cat([each.detach().flatten() for each in weights])


def trained(kind, world, wire="bfloat16", **options):
    weights = matrices(**options)
    optimizer = KINDS[kind](weights)
    if world is not None:
        optimizer.shard(world, wire)
    for number in range(4):
        step(optimizer, weights, number)
    return weights, optimizer


def on_hosts(world, hosts):
    world.note_hosts(hosts)
    found = {}
    for kind in KINDS:
        with patch.object(host_sharding, "WAVE_ENTRIES", 1):
            weights, optimizer = trained(kind, world)
        with optimizer.with_whole_state(is_wanted=world.rank == hosts.index(hosts[world.rank])):
            saved = optimizer.state_dict()["state"]
        whole = {f"{number} {entry}": value for number, state in saved.items() for entry, value in state.items()}
        found[kind] = flat(weights), [bool(optimizer.state[each]) for each in weights], sha256_of(whole), len(whole)
    return found, world.traffic.host_bytes


@pytest.mark.parametrize("hosts", ["aba", *(pytest.param(each, marks=slow) for each in ("aabb", "abab", "aaabb", "ab"))])
def test_each_host_divides_all_matrices_sends_nothing_and_gets_the_same_bits(workers, hosts):
    results = workers(len(hosts), on_hosts, hosts)
    assert [host_bytes for _, host_bytes in results] == [0] * len(hosts)
    for kind in KINDS:
        weights, owns, digests, sizes = zip(*(found[kind] for found, _ in results), strict=True)
        assert all(torch.equal(each, weights[0]) for each in weights)
        expected, optimizer = trained(kind, None)
        assert torch.allclose(weights[0], flat(expected), atol=2e-4)
        for host in set(hosts):
            members = [own for own, name in zip(owns, hosts, strict=True) if name == host]
            assert all(map(any, members))
            assert torch.tensor(members).sum(0).tolist() == [1] * len(SHAPES)
            assert digests[hosts.index(host)] == digests[0]
        assert sizes[0] == sum(map(len, optimizer.state.values())), "the first worker has saved the whole state"


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_waves_in_float32_change_no_bit(monkeypatch, kind, dtype):
    monkeypatch.setattr(host_sharding, "WAVE_ENTRIES", 1)
    weights, optimizer = trained(kind, StackedWorld(1), "float32", dtype=dtype)
    assert len(optimizer.sharding.waves) > 5
    assert torch.equal(flat(weights), flat(trained(kind, None, dtype=dtype)[0]))


class OneOfEight(StackedWorld):
    """The first of eight workers, which all send what it sends."""

    def __init__(self):
        super().__init__(8)

    def _gather(self, x):
        return x.expand(self.size, -1).clone()[None]


def test_a_gpu_is_never_read_and_holds_one_wave_at_a_time(monkeypatch):
    entries, num_matrices = 32 * 32, 64
    monkeypatch.setattr(host_sharding, "WAVE_ENTRIES", entries)
    monkeypatch.setattr("disttrain.optim.matrix_optimizer.STACK_ENTRIES", entries)
    with FakeCuda(counts_memory=True) as gpu:
        weights = matrices([(32, 32)] * num_matrices, device="cuda")
        optimizer = Muon(weights)
        optimizer.shard(OneOfEight())
        optimizer.checks_gradients = False
        for weight in weights:
            weight.grad = weight.detach() + 1
        before = gpu.allocated_bytes
        gpu.forget()
        with gpu.measuring_memory():
            optimizer.step()
    assert not gpu.waits
    assert 0 < gpu.peak_bytes - before < num_matrices * entries, "half of what all directions take in bfloat16"
    assert gpu.kernels["_to_copy"] < num_matrices, "a direction is not widened by a launch of its own"


def test_dividing_keeps_the_state_and_a_part_of_it_is_not_taken_for_the_whole():
    weights, optimizer = trained("muon", None)
    before = [optimizer.state[each]["momentum"].clone() for each in weights]
    optimizer.shard(OneOfEight())
    kept = [(optimizer.state[each], old) for each, old in zip(weights, before, strict=True) if optimizer.state[each]]
    assert kept
    assert all(torch.equal(state["momentum"], old) for state, old in kept)
    with pytest.raises(ValueError, match=r"has no step; was it saved .* with optimizer\.sharding"):
        Muon(matrices()).load_state_dict(optimizer.state_dict())
    with pytest.raises(ValueError, match="divided among other workers already"):
        optimizer.shard(StackedWorld(1))


def test_a_setting_that_no_loop_follows_is_warned_of_once():
    words, model = said(), nn.Linear(4, 4)
    optimizer = MuonConfig(sharding="bfloat16").build(model)
    for number in range(2):
        step(optimizer, list(model.parameters()), number)
    assert words().count("sharding=bfloat16 has no effect") == 1


def test_an_elastic_run_is_refused():
    config, world = MuonConfig(sharding="bfloat16"), StackedWorld(1)
    world.elastic = True
    with pytest.raises(UserError, match="those of an elastic run come and go: set it to null"):
        config.share(config.build(nn.Linear(4, 4)), world, replicated=True)


# --- when it pays ----------------------------------------------------------------------------------------------------------


def transformer(width, layers):
    return ([(width, width)] * 4 + [(4 * width, width), (width, 4 * width)]) * layers


ADAPTERS = [(16, 4096), (4096, 16)] * 224


@pytest.mark.parametrize(("kind", "shapes", "hosts", "pays"), [
    (COSMOS, transformer(2048, 16), "aabb", True),
    (Muon, transformer(2048, 16), "aa", True),
    (SOAP, transformer(2048, 16), "aaaa", True),
    (Muon, transformer(768, 12), "a" * 8, False),
    (Muon, [(1024, 512)] * 3000, "a" * 8, False),
    (COSMOS, ADAPTERS, "a" * 8, False),
    (Muon, [(16384, 16384)], "a" * 8, False),
    (Muon, transformer(2048, 16), "ab", False),
    (Muon, transformer(2048, 16), "aab", False),
])  # fmt: skip
def test_it_pays_for_large_matrices_on_hosts_of_several_workers(kind, shapes, hosts, pays):
    world = StackedWorld(len(hosts))
    world.hosts = Hosts.of(hosts, 0)
    optimizer = kind([nn.Parameter(torch.empty(shape, device="meta")) for shape in shapes])
    assert host_sharding.would_pay(world, optimizer._costs()) == pays
    assert not optimizer.advice_on_sharding(world), "only a run on GPUs says so"


# --- unlike processors -------------------------------------------------------------------------------------------------------


def drifting(world, hosts):
    """The second host's optimizer errs in every step, and the workers compare after the fourth."""
    world.note_hosts(hosts)
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Sequential(*(nn.Linear(8, 8) for _ in range(3))))
    optimizer, words = MuonConfig().build(model.module), said()
    optimizer.shard(world, "float32")

    def err(*_):
        for parameter in model.parameters():
            for tensor in (parameter.data, *(value for value in optimizer.state[parameter].values() if value.ndim)):
                tensor.mul_(1 + 1e-3 * (hosts[world.rank] != hosts[0]))

    optimizer.register_step_post_hook(err)
    with patch.object(drift, "STEPS_BETWEEN", 4):
        exchange = disttrain.attach(model, optimizer, "ddp")
        for _ in range(4):
            model(torch.randn(4, 8)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
    with optimizer.with_whole_state(is_wanted=True):
        saved = optimizer.state_dict()["state"]
    state = {f"{number} {entry}": value for number, each in saved.items() for entry, value in each.items()}
    digest = sha256_of(model.state_dict() | dict(sorted(state.items())))
    exchange.finish()
    return digest, words()


@slow
@pytest.mark.parametrize("hosts", ["aabb", "aba"])
def test_after_a_drift_the_owners_of_all_hosts_have_one_state(workers, hosts):
    digests, words = zip(*workers(len(hosts), drifting, hosts), strict=True)
    assert "after 4 steps the workers'" in words[0]
    assert "has only a worker's own matrices: save it on every worker" in words[0]
    assert len(set(digests)) == 1


@pytest.mark.parametrize(("hosts", "advises"), [("aa", True), ("ab", False)])
def test_the_setting_is_advised_against_drift_only_on_one_machine(monkeypatch, hosts, advises):
    words, world = said(), StackedWorld(2)
    world.hosts = Hosts.of(hosts, 0)
    monkeypatch.setattr(world, "_gather", lambda x: torch.stack([x, x + 1], dim=1))
    monkeypatch.setattr(drift.Drift, "_fault_in", lambda *_: "")
    monkeypatch.setattr(drift, "make_equal", lambda *_, **__: [])
    drift.Drift(world).check(100, [torch.zeros(1, 4)], [])
    assert "the workers' models differ" in words()
    assert ("optimizer.sharding" in words()) == advises
