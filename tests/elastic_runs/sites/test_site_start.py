"""The processes of one site begin with one model, also where their DDP has sent nothing."""

from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.hashes import sha256_of
from tests.integrations.site_processes import line as line


def with_a_random_frozen_layer(line):
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    module = nn.Sequential(nn.Linear(4, 4).requires_grad_(False), nn.Linear(4, 1))
    model = DistributedDataParallel(module, init_sync=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    exchange = disttrain.attach(model, optimizer, "local_sgd", period=2, steps=2, join=line)
    while not exchange.should_stop:
        model(torch.randn(2, 4)).sum().backward()
        optimizer.step()
    return sha256_of(exchange.finish().state_dict())


def test_the_processes_of_a_site_have_the_same_frozen_weights(launched, line):
    first, second = launched(2, with_a_random_frozen_layer, line)
    assert first == second


def in_fragments(line, strategy):
    """Returns the weights after each step, and the most bytes that a step in the middle has sent, for a byte of the model."""
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Sequential(*(nn.Linear(64, 64) for _ in range(4))))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    exchange = disttrain.attach(model, optimizer, strategy, steps=24, join=line, period=4, fragments=4)
    weights, sent = [], []
    with patch.object(dist, "broadcast", wraps=dist.broadcast) as broadcast:
        while not exchange.should_stop:
            model(torch.ones(1, 64)).square().mean().backward()
            broadcast.reset_mock()
            optimizer.step()
            optimizer.zero_grad()
            sent.append(sum(call.args[0].nbytes for call in broadcast.call_args_list))
            weights.append(nn.utils.parameters_to_vector(model.parameters()).detach())
    exchange.finish()
    return torch.stack(weights), max(sent[4:-1]) / weights[0].nbytes


@pytest.mark.parametrize("strategy", ["thin_link", pytest.param("streaming_diloco", marks=pytest.mark.slow)])
def test_a_sites_further_processes_get_only_the_fragment_that_has_changed(launched, line, strategy):
    (first, sent), (second, _) = launched(2, in_fragments, line, strategy)
    assert torch.equal(first, second)
    assert 0.25 <= sent < 0.3
