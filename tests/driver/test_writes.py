"""A write into the weights is never lost and never races, and a state_dict that the script keeps has the weights of its time."""

import time

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as checkpoint
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.wrapping import replaced
from disttrain.worlds import TorchWorld
from tests.driver.loops import SETTINGS, adamw, all_equal, flat, logged, results_of, slow_after, small_model, started, train

results = results_of(2)


def begun(name):
    model = DistributedDataParallel(small_model())
    optimizer = adamw(model.parameters())
    return model, optimizer, disttrain.attach(model, optimizer, name, **SETTINGS[name])


def other_model():
    other = small_model()
    nn.utils.vector_to_parameters(flat(other).flip(0), other.parameters())
    return other


def write(state_dict):
    for own, other in zip(state_dict.values(), other_model().state_dict().values(), strict=True):
        own.copy_(other)


def loaded(name, how, step, ranks):
    """The workers ``ranks`` get the other model's weights before ``step``, of ten steps."""
    model, optimizer, exchange = begun(name)
    train(model, optimizer, range(step))
    if dist.get_rank() in ranks:
        if how == "load_state_dict":
            model.module.load_state_dict(other_model().state_dict())
        else:
            write(state := model.state_dict())
            assert torch.equal(flat(model), flat(other_model()))
            if how == "both":
                model.load_state_dict(state)
            del state
    train(model, optimizer, range(step, 10))
    return flat(exchange.finish())


CASES = [
    ("thin_link", 0, (1,)),
    ("co2", 10, (1,)),
    ("dpsgd", 10, (0,)),
    ("co2", 0, (0, 1)),
    ("noloco", 0, (0,)),
    ("choco", 10, (1,)),
]


@pytest.mark.parametrize(("name", "step", "ranks"), slow_after(3, CASES))
def test_before_the_first_step_and_after_the_last_a_write_in_place_is_a_load(results, name, step, ranks):
    assert all_equal(results(loaded, name, "in place", step, ranks) + results(loaded, name, "load_state_dict", step, ranks))


def test_between_them_it_is_progress_unless_load_state_dict_follows(results):
    in_place, both, as_a_load = (results(loaded, "thin_link", how, 6, (0, 1)) for how in ("in place", "both", "load_state_dict"))
    assert all_equal(both + as_a_load)
    assert all_equal(in_place)
    assert not torch.equal(in_place[0], both[0])


def loaded_into_a_run(directory, stop_after):
    run = started(directory, "strategy.name=thin_link", f"training.stop_after={stop_after}", f"run.directory={directory}/run")
    module = small_model()
    model, optimizer = run.prepare(module)
    for step in range(stop_after):
        train(model, optimizer, [step])
        run.record(loss=1.0)
    checkpoint.load(module.state_dict(), checkpoint_id=directory / "best", no_dist=True)
    return flat(run.finish())


@pytest.mark.filterwarnings("ignore:torch.distributed is disabled")
@pytest.mark.parametrize(("size", "stop_after"), [(1, 24), (2, 13)])
def test_a_run_ends_with_a_distributed_checkpoint_that_was_loaded_in_place(launched, tmp_path, size, stop_after):
    checkpoint.save(other_model().state_dict(), checkpoint_id=tmp_path / "best", no_dist=True)
    assert all_equal([flat(other_model()), *launched(size, loaded_into_a_run, tmp_path, stop_after)])


def bounded_at_last():
    """A bound is reached for the first time after the last step, on one worker."""
    found = []
    for clamps in (False, True):
        model, optimizer, exchange = begun("dpsgd")
        train(model, optimizer, range(9))
        weight = model.module[0].weight.data
        if clamps and dist.get_rank() == 0:
            weight.clamp_(max=weight.max() - 1e-4)
        found.append(flat(exchange.finish()))
    return found


def test_a_bound_that_is_reached_in_the_last_step_is_no_load(results):
    free, bounded = results(bounded_at_last)[0]
    assert 0 < (free - bounded).abs().max() < 1e-4


def kept_state_dicts(name):
    model, optimizer, exchange = begun(name)
    train(model, optimizer, range(6))
    own, weights = model.state_dict(), flat(model)
    with exchange.exported():
        shown, exported = model.state_dict(), flat(model)
        views = [each.numpy() for each in model.state_dict().values()]
    assert torch.equal(flat(model), weights)
    train(model, optimizer, range(6, 8))
    assert torch.equal(torch.cat([each.flatten() for each in own.values()]), flat(model))
    assert torch.equal(torch.cat([each.flatten() for each in shown.values()]), exported)
    if name == "thin_link":  # the exported weights are not the module's own
        assert torch.equal(torch.cat([torch.from_numpy(each).flatten() for each in views]), exported)
    later = model.state_dict()
    train(model, optimizer, range(8, 10))
    write(later)
    del later
    return flat(exchange.finish())


@pytest.mark.parametrize("name", ["thin_link", "ddp"])
def test_a_kept_state_dict_follows_training_unless_it_was_exported_and_a_write_into_it_reaches_the_model(results, name):
    for result in results(kept_state_dicts, name):
        assert torch.equal(result, flat(other_model()))


def masked_through_a_kept_state_dict():
    model, optimizer, exchange = begun("thin_link")
    state = model.module.state_dict()
    train(model, optimizer, range(6))
    trained = model.module[0].weight.detach().clone()
    state["0.weight"][:4] *= 0
    exchange.state_dict()
    trained[:4] = 0
    found = model.module[0].weight.detach().clone()
    exchange.finish()
    return found, trained


def test_a_partial_write_into_a_kept_state_dict_leaves_the_other_entries_alone(results):
    assert all(map(all_equal, results(masked_through_a_kept_state_dict)))


def evaluated_after_a_last_load():
    model = DistributedDataParallel(small_model())
    optimizer = adamw(model.parameters())
    exchange = disttrain.attach(model, optimizer, "co2", period=4, steps=10)
    train(model, optimizer, range(10))
    with logged() as said:
        if dist.get_rank() == 0:
            write(model.state_dict())
        with exchange.exported():
            shown = flat(model)
        return shown, flat(exchange.finish()), said


def test_weights_that_one_worker_writes_after_the_last_step_are_exported_and_said_to_be_the_result(results):
    shown, result, said = results(evaluated_after_a_last_load)[0]
    assert all_equal([shown, result, flat(other_model())])
    assert sum("worker 0 has loaded or overwritten its weights" in line for line in said) == 1


def written_while_exported():
    model, optimizer, exchange = begun("thin_link")
    train(model, optimizer, range(6))
    expected = flat(model)
    with exchange.exported():
        assert not torch.equal(flat(model), expected)
        model.state_dict()["module.0.weight"][0, 0] = expected[0] = 7.0
        model.module[2].bias.data[-1] = expected[-1] = 8.0
        assert model.module[0].weight[0, 0] == 7
    found = flat(model)
    with exchange.exported():
        write(model.state_dict())
    return found, expected, flat(exchange.finish())


def test_what_is_written_inside_exported_stays_and_the_rest_comes_back(results):
    for found, expected, result in results(written_while_exported):
        assert torch.equal(found, expected)
        assert torch.equal(result, flat(other_model()))


def masked_beside_an_exchange(late):
    """Either the exchange or the script's write comes late."""
    exchange_rows = TorchWorld._exchange

    def slow(*arguments):
        time.sleep(0.03 * (late == "exchange"))
        return exchange_rows(*arguments)

    model, optimizer, exchange = begun("dpsgd")
    with replaced(TorchWorld, "_exchange", slow):
        for step in range(3):
            train(model, optimizer, [step])
            time.sleep(0.03 * (late == "write"))
            model.module[0].weight.data.mul_(0.5)
        return flat(exchange.finish())


def test_a_write_does_not_race_with_an_exchange(results):
    assert all_equal(results(masked_beside_an_exchange, "exchange") + results(masked_beside_an_exchange, "write"))
