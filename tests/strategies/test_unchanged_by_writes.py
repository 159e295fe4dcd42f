"""What a script enforces by writing to its weights after each step holds in the result too."""

import pytest
import torch
from torch import nn

from disttrain.driver.attachment import attach
from disttrain.strategies import strategies

STRATEGIES = [
    ("thin_link", {"period": 4}),
    ("diloco", {"period": 4}),
    ("co2", {"period": 4}),
    ("dpsgd", {"delay": 1, "mixing_rate": 0.5}),
]
BOUND, STEPS = 0.05, 42


def trained(world, name, options, constraint):
    """Returns the weights at the start and at the end, and the bytes that the end has cost."""
    torch.manual_seed(0)
    layer, teacher, mask = nn.Linear(40, 40, bias=False), torch.randn(40, 40), torch.rand(40, 40) < 0.5
    before = layer.weight.detach().clone()
    optimizer = torch.optim.AdamW(layer.parameters(), lr=0.01, weight_decay=0.1)
    attached = attach(layer, strategies[name](**options).build(), world, uneven=True)  # as for a script
    attached.register_optimizer(optimizer)
    data = torch.Generator().manual_seed(world.rank)
    for step in range(STEPS):
        inputs = torch.randn(8, 40, generator=data)
        (layer(inputs) - inputs @ teacher).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        weight = layer.weight.data
        if constraint == "clamped":
            weight.clamp_(-BOUND, BOUND)
        elif constraint == "pruned later" and step >= 20:
            weight.mul_(mask)
        elif constraint == "copied back":
            weight[5:] = before[5:]
        elif constraint == "once" and step == 3:
            weight.mul_(0.5)
    attached.strategy.settle()
    sent = world.traffic.payload_bytes
    return before, mask, attached.finish().weight.detach(), world.traffic.payload_bytes - sent


def under_all(world, constraint):
    return [trained(world, *each, constraint) for each in STRATEGIES]


@pytest.mark.parametrize("constraint", ["clamped", "pruned later", "copied back"])
def test_the_result_keeps_a_constraint(workers, constraint):
    for (before, mask, after, _), *others in zip(*workers(3, under_all, constraint), strict=True):
        assert all(torch.equal(after, theirs[2]) for theirs in others)
        if constraint == "clamped":
            assert after.abs().max() == torch.tensor(BOUND)
        elif constraint == "pruned later":
            assert torch.equal(after != 0, mask)
        else:
            assert torch.equal(after[5:], before[5:])
            assert (after[:5] != before[:5]).all()


@pytest.mark.parametrize("constraint", ["none", "once"])
def test_without_a_constraint_the_end_stays_compressed(workers, constraint):
    before, *_, sent = workers(3, trained, *STRATEGIES[0], constraint)[0]
    assert sent < before.nbytes / 4
