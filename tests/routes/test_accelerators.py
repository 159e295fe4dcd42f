"""On an accelerator without CUDA, a strategy that would send its gradients by a lane is refused at the start."""

from unittest.mock import patch

from torch import nn

from disttrain.core.errors import UserError
from disttrain.driver import routing
from disttrain.driver.attachment import attach
from disttrain.strategies import strategies
from tests.fake_cuda import MPS, FakeCuda
from tests.fake_ddp import OneBucket
from tests.fake_machine import machine

REFUSED = [("quantized", {}), ("ddp_cast", {}), ("econtrol", {}), ("auto", {}), ("co2", {"group_size": 2})]
ADVISED = [("ddp", {}), ("co2", {"group_size": 1})]


def refusal_of(world, name, settings):
    module = nn.Linear(8, 8).to(MPS)
    config = strategies[name](**settings)
    try:
        attach(module, config.build(), world)
    except UserError as error:
        return str(error)
    return ""


def refusals(world):
    with machine(FakeCuda(device=MPS)), patch.object(routing, "in_ddp", lambda module, *_: OneBucket(module, world.group)):
        return [[refusal_of(world, *each) for each in cases] for cases in (REFUSED, ADVISED)]


def test_the_refusal_names_the_device_and_strategies_that_are_accepted(workers):
    for refused, advised in workers(2, refusals):
        assert all("is on mps" in each and "co2 with group_size=1" in each for each in refused), refused
        assert advised == ["", ""]
