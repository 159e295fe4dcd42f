"""What a strategy holds does not grow with the steps, even if nobody collects Python's reference cycles."""

import gc

import pytest
import torch
from torch import Tensor

from disttrain.driver.attachment import attach
from disttrain.strategies import strategies
from tests.parity import build_model


def living_bytes():
    """Memory of all tensors that Python has not freed, cycles included; shared memory counts once."""
    storages = [each.untyped_storage() for each in gc.get_objects() if issubclass(type(each), Tensor)]
    return sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())


def growth(world, strategy):
    """What is held after 30 steps and was not after 5, in copies of the model."""
    strategy.context.total_steps = 30
    module = build_model()
    attached = attach(module, strategy, world)
    model, optimizer, held = attached.model, torch.optim.SGD(module.parameters(), 0.1), []
    attached.register_optimizer(optimizer)
    for step in range(1, 31):
        model(torch.ones(1, 16)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step in (5, 30):
            held.append(living_bytes())
    return (held[1] - held[0]) / (strategy.x.numel() * strategy.x.element_size())


def all_growths(world):
    gc.disable()
    gc.freeze()  # gc.get_objects() then leaves out the million objects that imports have made
    names = [name for name in strategies.names() if name not in ("auto", "one_byte")]
    rounds = {name: {"period": 3} if "period" in strategies[name].model_fields else {} for name in names}
    return {name: growth(world, strategies[name](**settings).build()) for name, settings in rounds.items()}


@pytest.mark.slow
def test_no_strategy_piles_up_tensors(workers):
    for growths in workers(2, all_growths):
        assert max(growths.values()) < 6, growths  # some copies are under way at one time, and not at another
