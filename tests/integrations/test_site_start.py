"""The processes of one site begin with one model, also where their DDP has sent nothing."""

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.parameters import sha256_of
from tests.integrations.test_joining import line as line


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
