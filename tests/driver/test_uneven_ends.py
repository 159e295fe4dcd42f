"""Workers may make different numbers of steps. One that has ended takes part in the exchanges with nothing to add."""

import contextlib
import json

import pytest
import torch
import torch.distributed as dist
from torch.distributed.algorithms.join import Join

from disttrain.core.errors import UserError
from disttrain.driver.attachment import attach
from disttrain.strategies import strategies
from disttrain.worlds import TorchWorld
from tests.driver.loops import (
    APART,
    SETTINGS,
    adamw,
    all_equal,
    attached,
    begun,
    flat,
    results_of,
    slow_after,
    small_model,
    started,
    train,
)

STEPS = (5, 14, 9)


def uneven(name, how):
    """The result if the workers make ``STEPS``. The reference, "idle", fills them up with steps without gradients."""
    model, optimizer, exchange = begun(name)
    own = STEPS[dist.get_rank()]
    with {"join": model.join, "Join": lambda: Join([model])}.get(how, contextlib.nullcontext)():
        train(model, optimizer, range(own))
    for _ in range(own, max(STEPS)) if how == "idle" else ():
        optimizer.step()
    if exchange:
        exchange.finish()
    return flat(model)


def epochs():
    """Two blocks of join(), and a barrier after each. Worker 0 has no batch in the second."""
    model, optimizer, exchange = begun("thin_link")
    for steps in (STEPS, (0, 3, 7)):
        with model.join():
            train(model, optimizer, range(steps[dist.get_rank()]))
        dist.barrier(model.process_group)
    return flat(exchange.finish()), exchange.counts.steps, model.process_group.size()


def even(uneven):
    """The result of equal numbers of steps, and the collectives and bytes of two rounds."""
    module, world = small_model(), TorchWorld()
    optimizer = adamw(module.parameters())
    exchange = attach(module, strategies["thin_link"](**SETTINGS["thin_link"], delay=0).build(), world, uneven=uneven)
    exchange.register_optimizer(optimizer)
    before = world.traffic.state()
    train(module, optimizer, range(11))
    exchange.catch_up()
    sent = [world.traffic.state()[key] - before[key] for key in ("collectives", "payload_bytes")]
    return flat(exchange.finish()), sent


def with_options_of_join():
    """The size of DDP's group after a disabled join(), and the answer to one that is to throw."""
    model, optimizer, exchange = begun("thin_link")
    with model.join(enable=False):
        train(model, optimizer, range(1))
    size = model.process_group.size()
    with pytest.raises(UserError) as error, model.join(throw_on_early_termination=True):
        train(model, optimizer, range(1))
    exchange.finish()
    return size, str(error.value)


def joined_in_a_warm_up():
    model, optimizer, _ = begun(None)
    exchange = attached(model, optimizer, "diloco", warmup_steps=2)
    with pytest.raises(UserError) as error:
        model.join()
    exchange.finish()
    return str(error.value)


WAYS = [("thin_link", "join"), *((name, "break") for name in APART), ("thin_link", "Join"), ("dpsgd", "join")]
results = results_of(3)


@pytest.mark.parametrize(("name", "how"), slow_after(2, WAYS))
def test_a_worker_that_has_ended_adds_nothing(results, name, how):
    assert all_equal(results(uneven, name, how) + results(uneven, name, "idle"))


@pytest.mark.parametrize("name", ["ddp", "ddp_cast", "compressed"])
@pytest.mark.slow
def test_join_works_where_gradients_are_averaged(results, name):
    assert all_equal(results(uneven, name, "join"))
    assert torch.allclose(results(uneven, name, "join")[0], results(uneven, None, "join")[0], atol=0.02, rtol=0)


@pytest.mark.slow
def test_training_goes_on_after_join(results):
    assert all_equal(weights for weights, *_ in results(epochs))
    assert [rest for _, *rest in results(epochs)] == [[14 + 7, 3]] * 3


@pytest.mark.slow
def test_equal_numbers_of_steps_cost_24_bytes_a_round_and_change_nothing(results):
    (weights, sent), (plain_weights, plain) = results(even, True)[0], results(even, False)[0]
    assert torch.equal(weights, plain_weights)
    assert sent == [plain[0] + 3, plain[1] + 3 * 24]  # two rounds, and the end


@pytest.mark.slow
def test_join_is_refused_where_gradients_and_weights_are_averaged(results):
    assert all("set warmup_steps=0" in message for message in results(joined_in_a_warm_up))


@pytest.mark.slow
def test_no_option_of_join_is_ignored(results):
    for size, message in results(with_options_of_join):
        assert size == 3
        assert "remove that option" in message


def breaks(directory, name, recorded):
    run = started(directory, f"run.directory={directory / 'run'}", f"strategy.name={name}", "checkpoint.every=5")
    model, optimizer = run.prepare(small_model())
    for _ in run.shard(range(64)):
        train(model, optimizer, [run.step])
        ends = run.rank == 0 and run.step == 7
        if recorded or not ends:
            run.record(loss=0.0)
        if ends:
            break
    return flat(run.finish()), run.exit_code


@pytest.mark.parametrize(("name", "recorded"), [("thin_link", True), pytest.param("dpsgd", False, marks=pytest.mark.slow)])
def test_a_run_finishes_although_one_worker_leaves_its_loop(launched, tmp_path, name, recorded):
    found = launched(2, breaks, tmp_path, name, recorded)
    assert all_equal(weights for weights, _ in found)
    assert [code for _, code in found] == [0, 0]
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert (summary["status"], summary["steps"]) == ("finished", 24)
