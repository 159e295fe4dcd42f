"""FSDP's reductions in a model that a script or a replica group has sharded: with unused parameters, and across hosts."""

import os
import socket
from unittest.mock import patch

import pytest
import torch
from torch import nn

import disttrain
from tests.integrations.fixed_sites import TWO_BY_TWO, sharded, site_and_mesh
from tests.integrations.hosts import said
from tests.integrations.sharded_site import a_line
from tests.optim.sharded_modules import mesh_of
from tests.sockets import bytes_sent, bytes_sent_at_the_end
from tests.training.groups import run_in_groups
from tests.training.script_models import Experts, needs_unused_parameters

slow = pytest.mark.slow


def prepared_in_a_group(folder, model):
    run = run_in_groups(folder)
    run.prepare(model)
    return run.finish


def in_processes(workers, launched, size, function, folder, door):
    """A run connects its processes itself."""
    return launched(size, function, None, folder, door) if door == "inner=fsdp" else workers(size, function, folder, door)


def gradients_of_experts(world, folder, door):
    """The first expert sees only ones, and the second only twos."""
    torch.manual_seed(0)
    os.chdir(folder)
    model = Experts(int(os.environ["RANK"]) % 2 if world is None else world.rank % 2)
    if door == "inner=fsdp":
        end = prepared_in_a_group(folder, model)
    else:
        sharded(model, site_and_mesh(TWO_BY_TWO)[1] if door == "sites" else mesh_of(2))
        optimizer, line = torch.optim.SGD(model.parameters()), a_line(folder) if door == "join" else None
        end = disttrain.attach(model, optimizer, "ddp" if door == "plain" else "diloco", steps=24, join=line).finish
    model(torch.full((1, 5), 1.0 + model.choice)).backward()
    gradients = [None if each.grad is None else each.grad.to_local().unique().tolist() for each in model.parameters()]
    end()
    return gradients


@needs_unused_parameters
@pytest.mark.parametrize("door", ["plain", *(pytest.param(each, marks=slow) for each in ("join", "sites", "inner=fsdp"))])
def test_processes_may_use_different_experts(workers, launched, tmp_path, monkeypatch, door):
    monkeypatch.chdir(tmp_path)
    first, *_ = in_processes(workers, launched, 4 if door == "sites" else 2, gradients_of_experts, tmp_path, door)
    assert first == [[0.5], [1.0]]


def counted_and_sent(world, hosts, prepare=lambda model: None):
    model, words = sharded(nn.Linear(512, 512), mesh_of(2)), said()
    optimizer = torch.optim.SGD(model.parameters())
    prepare(model)
    with patch.object(socket, "gethostname", lambda: hosts[world.rank]):
        exchange = disttrain.attach(model, optimizer, "ddp")
    before = bytes_sent()
    for _ in range(5):
        model(torch.ones(1, 512)).sum().backward()
        optimizer.step()
    exchange.finish()
    return exchange.summary()["wire_bytes"], bytes_sent_at_the_end() - before, words()


@slow
def test_plain_fsdp_counts_its_bytes_between_hosts_only(workers):
    for counted, sent, _ in workers(2, counted_and_sent, ("north", "south")):
        assert counted == pytest.approx(sent, rel=0.03)
    assert [counted for counted, *_ in workers(2, counted_and_sent, ("north", "north"))] == [0, 0]


def with_a_gather_of_its_own(world):
    from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultAllGather

    calls = []

    class Own(DefaultAllGather):
        def __call__(self, *arguments, **options):
            calls.append(True)
            return super().__call__(*arguments, **options)

    counted, sent, _ = counted_and_sent(world, ("north", "south"), lambda model: model.set_custom_all_gather(Own()))
    return len(calls), counted, sent


@slow
def test_a_scripts_own_collectives_stay_and_are_counted(workers):
    for calls, counted, sent in workers(2, with_a_gather_of_its_own):
        assert calls >= 5
        assert counted == pytest.approx(sent, rel=0.03)


class Routed(nn.Module):
    """Has experts inside the root's own parameters, and one that is a block."""

    def __init__(self):
        super().__init__()
        self.experts = nn.ModuleDict({name: nn.Linear(5, 2, bias=False) for name in "abc"})
        self.blocks = nn.ModuleList([nn.Linear(5, 2, bias=False)])

    def forward(self, x, names):
        return sum((self.experts[name] if name in self.experts else self.blocks[0])(x).sum() for name in names)


def experts_with_gradients(world, folder, door):
    """Returns each step's gradients by expert. A pass names the experts that each of two processes uses."""
    from torch.distributed.fsdp import fully_shard

    model, found = Routed(), []
    if door == "inner=fsdp":
        end = prepared_in_a_group(folder, model)
    else:
        for part in (*model.blocks, model):
            fully_shard(part, mesh=mesh_of(2))
        end = disttrain.attach(model, torch.optim.SGD(model.parameters()), "ddp").finish

    def step(*passes, syncs=True, set_to_none=True):
        for number, names in enumerate(passes, 1):
            model.set_requires_gradient_sync(syncs or number == len(passes))
            loss = model(torch.ones(1, 5), names[torch.distributed.get_rank()])
            if number == 1:
                model.reshard()
                model.zero_grad(set_to_none)  # between forward and backward, as many loops do
            loss.backward()
        named = zip("abcd", model.parameters(), strict=True)
        found.append({name: each.grad.to_local().unique().item() for name, each in named if each.grad is not None})

    step(("ad", "bd"))
    step(("a", "a"))
    step(("b", "a"), ("c", "c"))
    step(("b", "a"), ("a", "a"), syncs=False)
    step(("a", "a"), set_to_none=False)
    end()
    return found


@needs_unused_parameters
@pytest.mark.parametrize("door", ["plain", pytest.param("inner=fsdp", marks=slow)])
def test_a_parameter_that_no_process_has_used_gets_no_gradient(workers, launched, tmp_path, door):
    expected = [{"a": 0.5, "b": 0.5, "d": 1}, {"a": 1}, {"a": 0.5, "b": 0.5, "c": 1}, {"a": 1.5, "b": 0.5}, {"a": 1, "b": 0}]
    assert in_processes(workers, launched, 2, experts_with_gradients, tmp_path, door) == [expected] * 2
