"""With ``skip_all_reduce_unused_params``, DDP may never hand over its last bucket. A pass is still one exchange."""

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

import disttrain


class Layers(nn.Module):
    def __init__(self, unused, is_reentrant):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(64, 64, bias=False) for _ in range(4))
        self.used = [layer for number, layer in enumerate(self.layers) if number != unused]
        self.is_reentrant = is_reentrant

    def forward(self, x):
        for layer in self.used:
            x = checkpoint(layer, x, use_reentrant=self.is_reentrant)
        return x.square().sum()


def late_pass(world, options, unused, is_reentrant):
    """Returns the exchanges of the tenth pass, and the error of its gradient. All passes are alike, so EF21 has converged."""
    torch.manual_seed(0)
    module = Layers(unused, is_reentrant)
    inputs = torch.randn(world.size, 32, 64, requires_grad=True)
    (module(inputs) / world.size).backward()
    exact = torch.cat([layer.weight.grad for layer in module.used])
    model = nn.parallel.DistributedDataParallel(module, bucket_cap_mb=0.01, skip_all_reduce_unused_params=True, **options)
    state = disttrain.CommHookState(model, "ef21")
    model.register_comm_hook(state, disttrain.comm_hook)
    for _ in range(10):
        before = int(state.strategy.shared["exchanges"])
        model.zero_grad()
        model(inputs[world.rank]).backward()
    error = torch.cat([layer.weight.grad for layer in module.used]) - exact
    return int(state.strategy.shared["exchanges"]) - before, float(error.norm() / exact.norm())


@pytest.mark.parametrize(
    ("options", "unused", "is_reentrant"),
    [
        ({"find_unused_parameters": True}, 0, False),
        ({"find_unused_parameters": True}, 2, False),
        ({"static_graph": True}, 0, False),
        ({"static_graph": True}, None, True),
        ({}, None, True),
    ],
    ids=str,
)
def test_a_pass_is_one_exchange(workers, options, unused, is_reentrant):
    for exchanges, error in workers(2, late_pass, options, unused, is_reentrant):
        assert exchanges == 1
        assert error < 0.02
