"""The fake GPU itself."""

import pytest
import torch
from torch import nn
from torch.utils._device import _device_constructors

from tests.fake_cuda import FakeCuda
from tests.fake_machine import machine


@pytest.fixture
def gpu():
    with FakeCuda() as gpu:
        yield gpu


def test_computes_and_counts(gpu):
    x = torch.arange(4.0, device="cuda")
    x[1:].mul_(2)
    assert x.device == torch.device("cuda:0")
    assert gpu.kernels == {"arange": 1, "mul_": 1}
    assert not gpu.waits
    assert x.tolist() == [0.0, 2.0, 4.0, 6.0]


@pytest.mark.parametrize(
    "wait",
    [
        lambda x: x.sum().item(),
        lambda x: float(x[0]),
        lambda x: bool((x > 0).all()),
        lambda x: x.tolist(),
        lambda x: x.cpu(),
        lambda x: x[x > 0],
        lambda x: x[torch.tensor([1])],
        lambda x: x.copy_(torch.ones(3)),
        lambda x: x.nonzero(),
        lambda x: torch.tensor([1.0], device=x.device),
    ],
)
def test_notes_where_the_host_waits(gpu, wait):
    x = torch.ones(3, device="cuda")
    wait(x)
    assert len(gpu.waits) == 1
    assert gpu.waits[0].startswith("tests/test_fake_cuda.py:")


def test_copies_that_do_not_block_are_no_waits(gpu):
    torch.ones(3).to("cuda", non_blocking=True).to("cpu", non_blocking=True)
    assert not gpu.waits


def test_refuses_mixed_devices(gpu):
    x = torch.ones(3, device="cuda")
    assert (x + torch.tensor(1.0)).is_cuda  # a single number may live on the CPU
    for mix in (lambda: x + torch.ones(3), lambda: torch.cat([x, torch.ones(3)]), lambda: torch.ones(3).mul_(x)):
        with pytest.raises(RuntimeError, match="mixes devices"):
            mix()


def test_optimizers_step_a_module_there(gpu):
    torch.manual_seed(0)
    module = nn.Linear(3, 2)
    start = module.weight.detach().clone()
    module.to("cuda")
    optimizer = torch.optim.SGD(module.parameters(), lr=1.0)
    for parameter in module.parameters():
        parameter.grad = torch.ones_like(parameter)
    optimizer.step()
    assert isinstance(module.weight, nn.Parameter)
    assert torch.equal(module.weight.detach().cpu(), start - 1)


def test_leaves_torch_as_it_was():
    with FakeCuda():
        torch.ones(3, device="cuda")
    with pytest.raises((RuntimeError, AssertionError)):
        torch.ones(3, device="cuda")
    x = torch.ones(3, requires_grad=True)
    x.sum().backward()
    assert x.grad is not None


def test_the_fake_machine_leaves_modules_on_the_meta_device_without_values():
    _device_constructors.cache_clear()  # as in a process that has not yet used a device as a context
    with machine(FakeCuda()), torch.device("meta"):
        inside = nn.Linear(2, 2)
    with torch.device("meta"):
        afterwards = nn.Linear(2, 2)
    assert (inside.weight.is_meta, afterwards.weight.is_meta) == (True, True)
