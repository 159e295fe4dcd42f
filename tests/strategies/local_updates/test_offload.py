"""thin_link with its state in the host's memory, on a fake GPU: little more memory than training alone, and the same weights."""

import pytest
import torch
from torch import nn

from disttrain.driver.attachment import attach
from disttrain.optim import MuonConfig
from disttrain.strategies import ThinLinkConfig, strategies
from disttrain.worlds import StackedWorld
from tests.fake_cuda import FakeCuda


def trained(config, free_bytes=2**34, counts_memory=False):
    """The peak of the GPU's memory for each parameter, the result, and what the run says."""
    torch.manual_seed(0)
    module = nn.Sequential(nn.Embedding(1500, 32), *(nn.Linear(32, 32) for _ in range(2)))
    with FakeCuda(free_bytes=free_bytes, counts_memory=counts_memory) as gpu:
        module.to("cuda")
        strategy, optimizer = config.build(), MuonConfig(ns_dtype="float32").build(module)
        attached = attach(module, strategy, StackedWorld(1))
        attached.follow(optimizer)
        for parameter in module.parameters():
            parameter.grad = parameter.detach().sin()
        with gpu.measuring_memory():
            for step in range(9):
                optimizer.step()
                if step == 7 and free_bytes == 0:
                    attached.load_state_dict(attached.state_dict())
            with attached.exported():
                assert module[0].weight.is_cuda
            description = strategy.description
            attached.merge()
        return gpu.peak_bytes / strategy.layout.numel, strategy.x.cpu(), description


@pytest.mark.slow
def test_the_gpu_holds_at_most_three_more_bytes_for_each_parameter_and_the_weights_are_the_same():
    settings = {"isotropic": True, "outer_momentum": 0.5}
    alone, *_ = trained(strategies["local"](), counts_memory=True)
    there, expected, _ = trained(ThinLinkConfig(fragments=8, **settings), counts_memory=True)
    here, weights, _ = trained(ThinLinkConfig(fragments=8, offload=True, **settings), counts_memory=True)
    assert here <= alone + 3 < alone + 10 < there
    assert torch.equal(weights, expected)


def test_a_gpu_that_is_short_of_memory_is_spared_unasked_and_the_run_says_so():
    _, expected, plenty = trained(ThinLinkConfig(period=4))
    _, weights, short = trained(ThinLinkConfig(period=4), free_bytes=0)
    assert "host" not in plenty
    assert short.endswith("its state is in the host's memory, for the GPU would be short of it")
    assert torch.equal(weights, expected)
