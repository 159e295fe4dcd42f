"""Which processes count as one host under the variables of different launchers, and what such hosts send."""

import sys
from unittest.mock import patch

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.log import logger
from disttrain.worlds.process.introduction import introduce
from tests.routes.full_shard.loops import EXACT, INPUTS, QUANTIZED, Habits, Loop, Model, on_hosts, small_messages
from tests.sockets import bytes_leaving_the_host

TORCHRUN = {"LOCAL_WORLD_SIZE": "2"}
VERL = {"LOCAL_WORLD_SIZE": "1", "RAY_RAYLET_PID": "1"}


def hosts_of(world, names, local_ranks, variables):
    with on_hosts(names, LOCAL_RANK=str(local_ranks[world.rank]), **variables), patch.object(logger, "info") as info:
        introduce(world)
    return world.hosts.numbers, [call.args[0] for call in info.call_args_list]


@pytest.mark.parametrize(
    ("names", "local_ranks", "variables", "expected"),
    [
        ("aabb", (0, 0, 0, 0), {}, (0, 0, 1, 1)),  # Ray's actors, which each see one GPU
        ("aaaa", (0, 0, 0, 0), VERL, (0, 0, 0, 0)),
        ("aabb", (3, 1, 0, 7), {}, (0, 0, 1, 1)),  # those that see all
        ("abab", (0, 0, 1, 1), TORCHRUN, (0, 1, 0, 1)),  # Slurm's cyclic distribution
        ("aaaa", (0, 1, 0, 1), TORCHRUN, (0, 0, 1, 1)),  # two torchruns
        ("aabb", (0, 0, 0, 0), TORCHRUN | {"GROUP_RANK": "0"}, (0, 0, 1, 1)),  # --virtual-local-rank
        ("aaaa", (0, 0, 1, 2), {"CROSS_RANK": "0"}, (0, 1, 1, 1)),  # DeepSpeed's launcher
    ],
)
def test_hosts_are_recognised(workers, names, local_ranks, variables, expected):
    assert [numbers for numbers, _ in workers(4, hosts_of, names, local_ranks, variables)] == [expected] * 4


@pytest.mark.skipif(sys.platform != "linux", reason="needs the kernel's identity")
def test_containers_of_one_machine_are_taken_for_hosts_and_the_run_says_so_once(workers):
    [note], *others = [notes for _, notes in workers(4, hosts_of, "aaab", (0, 0, 0, 0), {})]
    assert "takes each container for a host, and counts 2 for 4 processes" in note
    assert not any(others)
    assert not any(notes for _, notes in workers(4, hosts_of, "aabb", (0, 1, 0, 1), TORCHRUN))


def sharded_on(world, names):
    habits = Habits(width=49, accumulates="not last")
    with on_hosts(names), small_messages():
        expected = Loop(None, habits).train(3).weights()
        with Loop(EXACT, habits) as loop:
            loop.check_every_gather()
            torch.testing.assert_close(loop.train(3).weights(), expected)
    with on_hosts(names), Loop(QUANTIZED, Habits(width=256)) as loop:
        loop.train(2)
        before, counted = bytes_leaving_the_host(names), loop.route.world.traffic.host_bytes
        loop.train(2)
        return bytes_leaving_the_host(names) - before, loop.route.world.traffic.host_bytes - counted


def replicated_on(world, names, settings):
    torch.manual_seed(0)
    model = DistributedDataParallel(Model(256))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    inputs = torch.randn(8, INPUTS, generator=torch.Generator().manual_seed(world.rank))
    with on_hosts(names):
        exchange = disttrain.attach(model, optimizer, **settings)
        for step in range(4):
            if step == 2:
                before = bytes_leaving_the_host(names)
            model(inputs).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
        sent = bytes_leaving_the_host(names) - before
        exchange.finish()
    return sent, torch.cat([each.detach().flatten() for each in model.parameters()])


@pytest.mark.parametrize("names", ["abab", "abba"])
def test_a_full_shard_sends_as_little_if_the_ranks_of_a_host_are_not_consecutive(workers, names):
    assert workers(4, sharded_on, names)[0] == pytest.approx(workers(4, sharded_on, "aabb")[0], rel=0.05)


@pytest.mark.parametrize("strategy", ["quantized", "ddp_cast", "ef21", "econtrol"])
def test_ddp_sends_as_little_if_the_ranks_of_a_host_are_not_consecutive(workers, strategy):
    sent, weights = workers(4, replicated_on, "aabb", {"strategy": strategy})[0]
    everybody = workers(4, replicated_on, "abba", {"strategy": strategy})
    assert everybody[0][0] == pytest.approx(sent, rel=0.02)
    assert all(torch.equal(theirs, everybody[0][1]) for _, theirs in everybody)
    torch.testing.assert_close(everybody[0][1], weights, atol=5e-3, rtol=0)
