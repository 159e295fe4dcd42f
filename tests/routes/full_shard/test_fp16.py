"""If FSDP reduces in fp16, a gradient overflows only where it does under torch alone."""

import pytest
import torch
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

import disttrain
from tests.integrations.hosts import said
from tests.optim.sharded_modules import mesh_of
from tests.routes.full_shard.loops import QUANTIZED, on_hosts_of

LARGE = 30_000.0
"""Among four processes, FSDP halves gradients before it adds them. So this just fits into fp16."""


def mean_gradient(world, settings, entry, passes):
    policy = MixedPrecisionPolicy(torch.float16, reduce_dtype=torch.float16)
    model = fully_shard(torch.nn.Linear(64, 64, bias=False), mesh=mesh_of(world.size), mp_policy=policy)
    if settings is not None:
        disttrain.attach(model, torch.optim.SGD(model.parameters()), **settings)
    for number in range(passes):
        model.set_requires_all_reduce(number == passes - 1)
        model(torch.full((1, 64), entry)).float().sum().backward()
    return float(model.weight.grad.full_tensor().mean())


def both_ways(world):
    on_hosts_of(2)
    log = said()
    cases = [(LARGE, 1), (LARGE, 3), (2 * LARGE, 1)]
    return [[mean_gradient(world, settings, *case) for case in cases] for settings in (QUANTIZED, None)], log()


def test_large_gradients_overflow_only_where_they_do_under_torch_alone(workers):
    (ours, alone), log = workers(4, both_ways)[0]
    assert alone == [LARGE, 3 * LARGE, torch.inf]
    assert ours[:2] == pytest.approx(alone[:2], rel=0.05)
    assert not torch.tensor(ours[2]).isfinite()
    assert "reduce_dtype=torch.float32" in log
