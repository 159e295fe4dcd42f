"""Weights that a script loads are no progress: they are the result, or training goes on from them."""

import copy
import io

import pytest
import torch
import torch.distributed as dist
from torch import nn

from tests.driver.loops import APART, all_equal, begun, flat, results_of, slow_after, small_model, train


def best_of(name, how):
    """The weights of step 6 on worker 0, and the result after they were put back in step 15."""
    model, optimizer, exchange = begun(name)
    train(model, optimizer, range(6))
    best = copy.deepcopy(model.module)
    for parameter in best.parameters():
        dist.broadcast(parameter.data, 0)
    train(model, optimizer, range(6, 15))
    if how == "copied":
        for parameter, value in zip(model.parameters(), best.parameters(), strict=True):
            parameter.data.copy_(value)
    elif how == "while exported":
        with exchange.exported():
            model.module.load_state_dict(best.state_dict())
    elif how == "loaded" or dist.get_rank() == 1:
        model.module.load_state_dict(best.state_dict())
    return flat(best), flat(exchange.finish())


def each_its_own(name):
    model, optimizer, exchange = begun(name)
    train(model, optimizer, range(6))
    own, weights = copy.deepcopy(model.state_dict()), flat(model)
    train(model, optimizer, range(6, 15))
    model.load_state_dict(own)
    return weights, flat(exchange.finish())


def rolled_back(name, common):
    """A spike in step 11 throws the weights far away, and an exchange carries it off. Step 13 goes back to step 9."""
    model, optimizer, exchange = begun(name)
    train(model, optimizer, range(9))
    with exchange.exported() if common else torch.no_grad():
        kept, weights = copy.deepcopy(model.state_dict()), flat(model)
    train(model, optimizer, range(9, 11))
    with torch.no_grad():
        model.module[2].weight += 100 * torch.randn(4, 16)
    train(model, optimizer, range(11, 13))
    model.load_state_dict(kept)
    train(model, optimizer, range(13, 26))
    with exchange.exported():
        exported = flat(model)
    return flat(exchange.finish()), exported, float((flat(model) - weights).abs().max())


def swapped_for_a_time(swaps):
    """Worker 0 validates other weights, and loads its own again."""
    model, optimizer, exchange = begun("thin_link")
    train(model, optimizer, range(5))
    if swaps and dist.get_rank() == 0:
        own = copy.deepcopy(model.state_dict())
        model.module.load_state_dict(small_model().state_dict())
        model.load_state_dict(own)
    train(model, optimizer, range(5, 10))
    return flat(exchange.finish())


def saved_sizes():
    """The bytes of a small layer in a large model, saved in three ways; and whether a state_dict follows the next step."""
    module = nn.Sequential(nn.Linear(8, 4096), nn.Linear(4096, 4), nn.LayerNorm(4))
    model, optimizer, exchange = begun("thin_link", module)
    sizes = []
    for part in (module[2].state_dict(), module[2].weight, module[2]):
        torch.save(part, file := io.BytesIO())
        sizes.append(file.tell())
    state = module.state_dict()
    train(model, optimizer, range(1))
    follows = torch.equal(state["2.bias"], module[2].bias)
    exchange.finish()
    return sizes, follows


BEST = [(name, "loaded") for name in APART] + [("thin_link", how) for how in ("copied", "while exported", "on one worker")]
ROLLBACKS = [("thin_link", True), ("thin_link", False), ("co2", False), ("diloco", True), ("noloco", False), ("dpsgd", False)]
results = results_of(2)


@pytest.mark.parametrize(("name", "how"), slow_after(1, BEST))
def test_weights_that_were_put_back_are_exactly_the_result(results, name, how):
    assert all_equal(weights for both in results(best_of, name, how) for weights in both)


@pytest.mark.slow
def test_workers_that_load_different_weights_end_with_their_mean(results):
    (one, result), (other, the_others) = results(each_its_own, "thin_link")
    assert not torch.equal(one, other)
    assert all_equal([(one + other) / 2, result, the_others])


@pytest.mark.parametrize(("name", "common"), slow_after(1, ROLLBACKS))
def test_a_rollback_leaves_nothing_of_the_spike(results, name, common):
    found = results(rolled_back, name, common)
    assert all_equal(result for result, *_ in found)
    assert found[0][2] < 1
    if name not in ("noloco", "dpsgd"):
        assert all_equal(exported for _, exported, _ in found)


@pytest.mark.slow
def test_loading_other_weights_for_a_time_changes_nothing(results):
    assert all_equal(results(swapped_for_a_time, True) + results(swapped_for_a_time, False))


def test_a_part_of_the_model_is_saved_without_the_rest(results):
    sizes, follows = results(saved_sizes)[0]
    assert max(sizes) < 5000  # the model has 213,000 bytes
    assert follows
