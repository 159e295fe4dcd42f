"""thin_link with its state in the host's memory, on a fake GPU: little more memory than training alone, and the same weights."""

from types import SimpleNamespace

import psutil
import pytest
import torch
from torch import nn

from disttrain.driver.attachment import attach
from disttrain.optim import MuonConfig
from disttrain.strategies import AutoConfig, ThinLinkConfig, strategies
from disttrain.strategies.auto.gradients import has_room_for_the_delay
from disttrain.strategies.thin_link.offload import state_bytes
from disttrain.worlds import StackedWorld
from disttrain.worlds.process.memory import available_bytes
from tests.fake_cuda import FakeCuda


def trained(config, free_bytes=2**34, counts_memory=False):
    """The peak of the GPU's memory for each parameter, the result, and what the run says."""
    torch.manual_seed(0)
    module = nn.Sequential(nn.Embedding(1500, 32), *(nn.Linear(32, 32) for _ in range(2)))
    with FakeCuda(free_bytes=free_bytes, counts_memory=counts_memory) as gpu:
        module.to("cuda")
        strategy, optimizer = config.build(), MuonConfig(ns_dtype="float32").build(module)
        attached = attach(module, strategy, StackedWorld(1))
        attached.register_optimizer(optimizer)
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


def begun(config, gpu, dtype=torch.float32):
    """Returns an attachment with an exchange in flight, and the bytes of its state for each parameter."""
    module = nn.Sequential(*(nn.Linear(64, 64) for _ in range(8))).to("cuda", dtype)
    optimizer, before = torch.optim.AdamW(module.parameters()), gpu.allocated_bytes
    attached = attach(module, config.build(), StackedWorld(1))
    state = (gpu.allocated_bytes - before) / attached.strategy.layout.numel
    attached.register_optimizer(optimizer)
    for _ in range(4):
        for parameter in module.parameters():
            parameter.grad = parameter.detach().sin()
        optimizer.step()
    return attached, state


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    ("name", "settings"), [("thin_link", {"period": 4, "fragments": 2}), ("co2", {"period": 4}), ("dpsgd", {})]
)
def test_a_checkpoint_adds_at_most_a_byte_for_each_parameter(name, settings, dtype):
    with FakeCuda(counts_memory=True) as gpu:
        attached, _ = begun(strategies[name](**settings), gpu, dtype)
        before = gpu.allocated_bytes
        with gpu.measuring_memory():
            state = attached.state_dict()
            with attached.exported(), attached.weights.saving():
                weights = attached.module.state_dict()
        assert gpu.peak_bytes - before <= attached.strategy.layout.numel
        assert not any(each.is_cuda for each in (*weights.values(), *state["strategy"].values()))
        assert all(each.is_cuda for each in attached.module.state_dict().values())
        attached.load_state_dict(state)


def test_auto_needs_no_more_than_is_reckoned_with_and_can_be_told_to_offload():
    with FakeCuda(counts_memory=True) as gpu:
        without_the_mean = state_bytes(has_momentum=True, keeps_old_errors=False) - 3.9
        assert 12 < begun(AutoConfig(), gpu)[1] <= without_the_mean
        assert begun(AutoConfig(offload=True), gpu)[1] < 0.1


def test_a_gpu_that_shares_the_cpus_memory_has_the_page_cache_too_and_offloads_nothing(monkeypatch):
    monkeypatch.setattr(FakeCuda, "is_integrated", 1)
    monkeypatch.setattr(psutil, "virtual_memory", lambda: SimpleNamespace(available=2**20))
    with FakeCuda(free_bytes=0):  # the page cache has filled what was free
        unasked, forced = (begun_strategy(ThinLinkConfig(offload=offload)) for offload in (None, True))
        assert available_bytes(unasked.x.device) == 2**20
        monkeypatch.setattr(torch.cuda, "max_memory_reserved", lambda device: 0)
        assert has_room_for_the_delay(unasked.x)
        assert (unasked.state_device, unasked.warning) == (None, "")
        assert "offload=true frees nothing" in forced.warning


def begun_strategy(config):
    return attach(nn.Linear(256, 256).to("cuda"), config.build(), StackedWorld(1)).strategy
