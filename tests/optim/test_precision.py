"""``ns_dtype=auto`` follows the device, alike on all workers, and a resumed run keeps what it had."""

import logging
from unittest.mock import patch

import pytest
import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode

from disttrain.core.log import logger
from disttrain.driver.attachment import attach
from disttrain.optim import COSMOS, SOAP, Muon, build_param_groups
from disttrain.optim.precision import has_fast_bfloat16
from disttrain.strategies import strategies
from tests.swaps import swap_to
from tests.training.small_run import train, write_config

both = pytest.mark.parametrize("kind", [Muon, COSMOS])


def machine(fast):
    return patch("disttrain.optim.precision.has_fast_bfloat16", lambda device: fast)


def built(kind, **settings):
    torch.manual_seed(0)
    module = nn.Linear(70, 66)
    return module, kind(build_param_groups(module), **settings)


def stepped(module, optimizer):
    module(torch.randn(80, 70, generator=torch.Generator().manual_seed(0))).square().mean().backward()
    optimizer.step()
    return module.weight.detach()


def dtype_of(optimizer):
    (dtype,) = {group["ns_dtype"] for group in optimizer.param_groups if "ns_dtype" in group}
    return dtype


@pytest.mark.parametrize(("capability", "fast"), [((7, 5), False), ((8, 0), True), ((12, 0), True)])
def test_gpus_have_fast_bfloat16_from_ampere_on(capability, fast):
    with patch("torch.cuda.get_device_capability", lambda device: capability):
        assert has_fast_bfloat16(torch.device("cuda")) == fast


@pytest.mark.parametrize(
    ("amx", "allowed", "fast"), [(False, "ALL", False), (True, "ALL", True), (True, "AVX512_CORE_FP16", False)]
)
def test_cpus_have_it_with_amx_that_may_be_used(monkeypatch, amx, allowed, fast):
    monkeypatch.setattr("torch.cpu._is_amx_tile_supported", lambda: amx)
    monkeypatch.setenv("ONEDNN_MAX_CPU_ISA", allowed)
    assert has_fast_bfloat16(torch.device("cpu")) == fast
    assert not has_fast_bfloat16(torch.device("mps"))


@both
@pytest.mark.parametrize(("fast", "dtype", "other"), [(False, "float32", "bfloat16"), (True, "bfloat16", "float32")])
def test_the_default_steps_in_the_device_s_dtype_and_a_named_one_stays(kind, fast, dtype, other):
    with machine(fast):
        default, same, named = (stepped(*built(kind, **settings)) for settings in ({}, {"ns_dtype": dtype}, {"ns_dtype": other}))
    assert torch.equal(default, same)
    assert not torch.equal(default, named)


@both
def test_autocast_does_not_overrule_it(kind):
    module, optimizer = built(kind, ns_dtype="float32")
    expected = stepped(module, optimizer)
    other, optimizer = built(kind, ns_dtype="float32")
    other.weight.grad = module.weight.grad
    with torch.autocast("cpu"):
        optimizer.step()
    assert torch.equal(other.weight, expected)


def on_unlike_machines(world):
    """Worker 0 alone has fast bfloat16. Returns its dtypes and messages: fresh, and with a state that was saved in bfloat16."""
    found, said = [], []
    handler = logging.Handler()
    handler.emit = lambda record: said.append(record.getMessage())
    logger.addHandler(handler)
    for resumed in (False, True):
        with machine(world.rank == 0):
            module, optimizer = built(Muon)
            if resumed:
                optimizer.load_state_dict(built(Muon, ns_dtype="bfloat16")[1].state_dict())
            attached = attach(module, strategies["local"]().build(), world)
            attached.register_optimizer(optimizer)
        stepped(module, optimizer)
        stepped(module, optimizer)
        attached.detach()
        found.append(dtype_of(optimizer))
    logger.removeHandler(handler)
    return found, [each for each in said if "ns_dtype" in each]


def test_unlike_workers_take_float32_unless_they_resume_and_the_first_says_so(workers):
    (first, said), (second, silent) = workers(2, on_unlike_machines)
    assert first == second == ["float32", "bfloat16"]
    assert said == [
        "Muon has ns_dtype=float32, because worker 1 has no matrix units for bfloat16",
        "Muon has ns_dtype=bfloat16, as before the run was resumed",
    ]
    assert not silent


def resumed_on_another_machine(config, folder):
    options = [*swap_to("muon"), "training.steps=4", "training.validate_every=0"]
    with machine(True):
        whole, _ = train(config, folder / "whole", *options)
        train(config, folder / "halves", *options, "training.stop_after=2")
    with machine(False):
        resumed, _ = train(config, folder / "halves", *options, "training.resume=auto")
        other, _ = train(config, folder / "other", *options)
    return whole, resumed, other


@pytest.mark.slow
def test_a_run_that_is_resumed_on_another_machine_keeps_its_dtype(launched, tmp_path):
    whole, resumed, other = launched(2, resumed_on_another_machine, write_config(tmp_path), tmp_path)[0]
    assert whole == resumed != other


class WithoutFloat64(TorchDispatchMode):
    """Refuses float64 as a Mac's GPU does; random numbers are drawn on the CPU."""

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        if getattr(result, "dtype", None) == torch.float64 and "randn" not in str(function):
            raise TypeError(f"{function}: the MPS framework doesn't support float64")
        return result


@pytest.mark.parametrize("kind", [Muon, COSMOS, SOAP])
def test_steps_need_no_float64(kind):
    module, optimizer = built(kind)
    before = module.weight.detach().clone()
    with WithoutFloat64():
        stepped(module, optimizer)
        assert not torch.equal(stepped(module, optimizer), before)


@pytest.mark.parametrize("public", [Muon, COSMOS, SOAP, build_param_groups])
def test_the_example_in_the_docstring_runs(public):
    names = {"torch": torch}
    exec("\n".join(line.strip() for line in public.__doc__.partition("Example::")[2].splitlines()), names)
    assert isinstance(names["optimizer"], torch.optim.Optimizer)
