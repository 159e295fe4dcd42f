"""Where only the step exchanges gradients, a loop's ``clip_grad_norm_`` clips the workers' mean, as under DDP."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_

import disttrain
from disttrain.core.dtensors import gathered
from tests.driver.loops import all_equal, slow_after
from tests.integrations.fixed_sites import UNEQUAL, sharded, site_and_mesh
from tests.optim.sharded_modules import mesh_of

STEPS = 8


def begun(is_sharded):
    """The loss is linear, so a gradient does not depend on the weights, and the delay does not change it."""
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    module = nn.Linear(2, 2, bias=False)
    model = fully_shard(module, mesh=mesh_of(2, 2)) if is_sharded else DistributedDataParallel(module)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    return model, module, optimizer, disttrain.attach(model, optimizer, "ddp_cast", delay=1, delay_after=2)


def updates(world, how, is_sharded):
    """Returns the change of the first row in each step. The workers' gradients of it are (6, 0) and (0, 8)."""
    worker = 2 * dist.get_rank() // dist.get_world_size()
    model, module, optimizer, exchange = begun(is_sharded)
    changes = []
    for step in range(STEPS):
        if step == 5:
            state, weights = exchange.state_dict(), {name: each.clone() for name, each in module.state_dict().items()}
            exchange.finish()
            model, module, optimizer, exchange = begun(is_sharded)
            module.load_state_dict(weights)
            exchange.load_state_dict(state)
        before = gathered(module.weight.detach()).clone()
        model(torch.tensor([[6.0, 0.0], [0.0, 8.0]])[worker])[0].backward()
        clip_grad_norm_(model.parameters(), 1.0 + worker * (how == "other bounds"), 1 if how == "another norm" else 2)
        if how == "then halves":
            module.weight.grad.mul_(0.5)
        optimizer.step()
        optimizer.zero_grad()
        changes.append((before - gathered(module.weight.detach()))[0])
    exchange.finish()
    return torch.stack(changes)


@pytest.mark.parametrize(
    ("how", "is_sharded", "expected"),
    slow_after(
        1,
        [
            ("plain", False, [0.6, 0.8]),
            ("plain", True, [0.6, 0.8]),
            ("other bounds", False, [0.6, 0.8]),
            ("another norm", False, [0.5, 0.5]),
            ("then halves", False, [0.25, 0.25]),
        ],
    ),
)
def test_the_mean_is_clipped_if_clipping_by_the_norm_comes_last(workers, how, is_sharded, expected):
    everybody = workers(4 if is_sharded else 2, updates, how, is_sharded)
    assert all_equal(everybody)
    moved = everybody[0][everybody[0].any(1)]
    assert len(moved) >= STEPS - 1, "only the first delayed step has no mean"
    torch.testing.assert_close(moved, torch.tensor(expected).expand_as(moved), rtol=0.01, atol=0)


def bound_of_a_hybrid_shard(world):
    model = sharded(nn.Linear(2, 2), mesh_of(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    exchange = disttrain.attach(model, optimizer, "ddp_cast")
    model(torch.ones(2)).sum().backward()
    clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    bound = exchange.attached.route.loops_bound
    exchange.finish()
    return bound


def test_where_backward_has_averaged_the_loops_clipping_is_left_alone(workers):
    assert workers(2, bound_of_a_hybrid_shard) == [torch.inf] * 2


def updates_of_unequal_hosts(world, strategy):
    """The second host's loop ends a step early."""
    host, mesh = site_and_mesh(UNEQUAL)
    torch.manual_seed(0)
    model = sharded(nn.Linear(2, 2, bias=False), mesh)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    exchange = disttrain.attach(model, optimizer, strategy, pace="equal")
    before = gathered(model.weight.detach()).clone()
    for _ in range(3 - host):
        model(torch.tensor([[6.0, 0.0], [0.0, 8.0]])[host])[0].backward()
        clip_grad_norm_(model.parameters(), 1.0 + host)
        optimizer.step()
        optimizer.zero_grad()
    exchange.finish()
    return (before - gathered(model.weight.detach()))[0]


@pytest.mark.parametrize("strategy", slow_after(1, ["ddp_cast", "ddp"]))
def test_unequal_hosts_clip_the_mean_by_the_least_bound(workers, strategy):
    everybody = workers(3, updates_of_unequal_hosts, strategy)
    assert all_equal(everybody)
    torch.testing.assert_close(everybody[0], torch.tensor([2 * 0.6 + 1, 2 * 0.8]), rtol=0.01, atol=0)
