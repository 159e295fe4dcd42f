"""FSDP's reductions in a model that a script or a replica group has sharded: with unused parameters, and across hosts."""

import os
import socket
from unittest.mock import patch

import pytest
import torch
from torch import nn

import disttrain
from disttrain.config import RunConfig
from disttrain.optim import SGDConfig
from disttrain.strategies import LocalSGDConfig
from disttrain.training.assembly import assemble
from tests.integrations.hosts import said
from tests.integrations.test_fixed_sites import TWO_BY_TWO, sharded, site_and_mesh
from tests.integrations.test_sharded_site import a_line
from tests.optim.test_dtensors import mesh_of
from tests.sockets import bytes_sent
from tests.training.test_sharded_script import Experts

slow = pytest.mark.slow


def gradients_of_experts(world, folder, door):
    """The first expert sees only ones, and the second only twos."""
    torch.manual_seed(0)
    os.chdir(folder)
    model = Experts(world.rank % 2)
    if door == "inner=fsdp":
        config = RunConfig(strategy=LocalSGDConfig(period=4, group_size=2, inner="fsdp"), optimizer=SGDConfig())
        end = assemble(config, config.strategy.build(), world, model, None).detach
    else:
        sharded(model, site_and_mesh(TWO_BY_TWO)[1] if door == "sites" else mesh_of(2))
        optimizer, line = torch.optim.SGD(model.parameters()), a_line(folder) if door == "join" else None
        end = disttrain.attach(model, optimizer, "ddp" if door == "plain" else "diloco", steps=24, join=line).finish
    model(torch.full((1, 5), 1.0 + model.choice)).backward()
    gradients = [None if each.grad is None else each.grad.to_local().unique().tolist() for each in model.parameters()]
    end()
    return gradients


@pytest.mark.parametrize("door", ["plain", *(pytest.param(each, marks=slow) for each in ("join", "sites", "inner=fsdp"))])
def test_processes_may_use_different_experts(workers, tmp_path, monkeypatch, door):
    monkeypatch.chdir(tmp_path)
    first, *_ = workers(4 if door == "sites" else 2, gradients_of_experts, tmp_path, door)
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
    return exchange.summary()["wire_bytes"], bytes_sent() - before, words()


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

    *_, words = counted_and_sent(world, ("north", "south"), lambda model: model.set_custom_all_gather(Own()))
    return len(calls), words


@slow
def test_a_scripts_own_collectives_stay_and_are_said_not_to_be_counted(workers):
    (calls, words), _ = workers(2, with_a_gather_of_its_own)
    assert calls >= 5
    assert "are not counted" in words
