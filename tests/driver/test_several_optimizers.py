"""A list of optimizers trains as one optimizer that has all their groups."""

import copy

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.errors import UserError
from disttrain.optim import Muon
from tests.driver.loops import SETTINGS, all_equal, flat, logged, loss, results_of, slow_after, small_model

results = results_of(2)


def groups_of(module):
    return [{"params": [p for p in module.parameters() if p.ndim == ndim], "lr": 0.01 * ndim} for ndim in (2, 1)]


def train(model, optimizers, steps):
    for step in steps:
        (loss(model, step) * (torch.nan if step == 2 else 1)).backward()
        for optimizer in optimizers[:: -1 if step % 2 else 1]:
            optimizer.step()
            optimizer.zero_grad()


def trained(name, are_several):
    model = DistributedDataParallel(small_model())
    optimizers = [
        torch.optim.AdamW(groups) for groups in ([[g] for g in groups_of(model)] if are_several else [groups_of(model)])
    ]
    exchange = disttrain.attach(model, optimizers, name, **SETTINGS[name])
    train(model, optimizers, range(10))
    return flat(exchange.finish()), exchange.step


@pytest.mark.parametrize("name", slow_after(2, ["thin_link", "compressed", "co2", "dpsgd", "ddp"]))
def test_several_optimizers_end_as_one(results, name):
    found = results(trained, name, True) + results(trained, name, False)
    assert all_equal(weights for weights, _ in found)
    assert {steps for _, steps in found} == {10}


def resumed(kind):
    def begin():
        model = DistributedDataParallel(small_model())
        matrices, others = groups_of(model)
        optimizers = [{"torch": torch.optim.Muon, "ours": Muon}[kind]([matrices]), torch.optim.AdamW([others])]
        return model, optimizers, disttrain.attach(model, optimizers, "thin_link", period=4)

    model, optimizers, exchange = begin()
    train(model, optimizers, range(5))
    saved = copy.deepcopy(exchange.state_dict())
    train(model, optimizers, range(5, 10))
    whole = flat(exchange.finish())
    model, optimizers, exchange = begin()
    exchange.load_state_dict(saved)
    train(model, optimizers, range(5, 10))
    return whole, flat(exchange.finish())


@pytest.mark.parametrize("kind", ["torch", "ours"])
def test_muon_and_adamw_resume_bitwise(results, kind):
    assert all_equal(weights for both in results(resumed, kind) for weights in both)


def mistakes():
    model = DistributedDataParallel(small_model())
    first, second = (torch.optim.SGD([group]) for group in groups_of(model))
    with pytest.raises(UserError, match="give each to only one"):
        disttrain.attach(model, [first, torch.optim.SGD(model.parameters())], "co2")
    with pytest.raises(UserError, match="compute in bfloat16, or use one optimizer"):
        disttrain.attach(model, [first, second], "co2", scaler=torch.amp.GradScaler("cpu"))
    with logged() as said:
        exchange = disttrain.attach(model, first, "co2")
    with pytest.raises(UserError, match="all of them at once"):
        disttrain.attach(model, second, "co2")
    exchange.finish()
    exchange = disttrain.attach(model, [first, second], "co2")
    with pytest.raises(UserError, match="steps again before SGD has stepped"):
        train(model, [first], range(2))
    exchange.finish()
    return "\n".join(said)


def test_mistakes_are_named_with_their_cures(results):
    assert "0.bias requires gradients, and the optimizer that attach() was given does not have it" in results(mistakes)[0]
