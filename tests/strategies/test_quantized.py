"""The strategy ``quantized``, the ways in which ``auto`` takes it, and what a clipped spike costs in a real loop."""

import copy

import pytest
import torch
from torch import nn

from disttrain.compression import EF14, CompactEF14, NoFeedback, RowColumn
from disttrain.integrations.choice import chosen
from disttrain.strategies import QuantizedConfig
from disttrain.strategies.auto import chooser
from disttrain.strategies.auto.gradients import CONFIGS, WITH_FULL_ERRORS, Gradients
from tests.compression.small_stacks import without_tiles
from tests.driver.loops import logged
from tests.integrations.sites import loss_of
from tests.strategies.loops import Loop, engine_of, gradients_for

THIN_LINK = {"link": "500kbit", "step_time": "25ms", "adapts": False}


def test_the_bits_choose_the_compressor_and_the_leanest_feedback():
    four, two = chosen("quantized", {}), chosen("quantized", {"bits": 2})
    assert (four.compressor, four.feedback) == (RowColumn(bits=4), NoFeedback())
    assert (two.compressor, two.feedback) == (RowColumn(bits=2), CompactEF14())
    assert QuantizedConfig.model_validate(two.model_dump()) == two
    assert QuantizedConfig(feedback=EF14()).feedback == EF14()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"compressor": {"name": "int8"}}, "set bits, or use the strategy compressed"),
        ({"bits": 2, "feedback": {"name": "none"}}, "use feedback ef14_compact"),
        ({"bits": 8}, "1, 2, 3 or 4"),
    ],
)
def test_settings_that_do_not_fit_are_refused(settings, message):
    with pytest.raises(ValueError, match=message):
        QuantizedConfig.model_validate(settings)


def test_rows_equal_processes(parity):
    configs = QuantizedConfig(), QuantizedConfig(bits=2), QuantizedConfig(bits=2, group_size=2, delay=1, delay_after=4)
    parity(*(each.build for each in configs), sizes=(4,))


@pytest.mark.parametrize("settings", [{}, {"group_size": 2}, {"reducer": "two_phase"}], ids=str)
def test_four_bits_have_no_state(settings):
    strategy = engine_of(QuantizedConfig(**settings), 4).strategy
    assert (strategy.local, list(strategy.shared)) == ({}, ["exchanges"])


@pytest.mark.parametrize(("workers", "group_size"), [(3, 1), (6, 3)])
def test_with_other_workers_a_compact_error_begins_anew_and_the_run_says_so(workers, group_size):
    old, new = engine_of(QuantizedConfig(bits=2, group_size=2), 4), engine_of(QuantizedConfig(bits=2), workers)
    old.step(gradients_for(old, 0))
    new.strategy.arrange(group_size, None)
    new.strategy._saved_group_size = 2
    with logged() as lines:
        new.strategy.adopt([{name: state[:1] for name, state in old.strategy.local.items()}] * 4)
    assert "error feedback begins anew" in str(lines)
    assert not any(state.any() for state in new.strategy.local.values())
    new.step(gradients_for(new, 1))
    assert new.replicas.x.isfinite().all()


def clipping_a_spike(world, strategy, settings):
    """Returns how far a spike moves the result, and how many steps it leaves with a large norm."""
    results = []
    for spike in (1.0, 1e8):
        loop, norms = Loop(world, strategy, **settings), []
        for step in range(30):
            factor = spike if (step, world.rank) == (10, 1) else 1.0
            (factor * loss_of(loop.model, loop.batch(step))).backward()
            norms.append(nn.utils.clip_grad_norm_(loop.module.parameters(), 1.0))
            loop.optimizer.step()
            loop.optimizer.zero_grad()
        loop.exchange.finish()
        results.append(loop.weights)
    return float((results[1] - results[0]).norm()), sum(norm > 3 * max(norms[:10]) for norm in norms)


def under_every_strategy(world, cases):
    return [clipping_a_spike(world, *case) for case in cases]


def test_a_clipped_spike_costs_what_it_costs_under_ddp(workers):
    rounds = [("co2", {"period": 2, "fits_link": False}), ("thin_link", {"period": 4}), ("gossip", {})]
    cases = [("ddp", {}), ("econtrol", {}), ("quantized", {"bits": 2}), *rounds]
    (under_ddp, _), *others = workers(2, under_every_strategy, cases)[1]
    for distance, large_steps in others:
        assert large_steps == 1
        assert distance < 5 * under_ddp


def without_room(world):
    with logged() as lines, pytest.MonkeyPatch.context() as patch:
        patch.setattr(chooser, "has_room_for_the_delay", lambda _: world.rank == 0)
        loop = Loop(world, "auto", **THIN_LINK)
        loop.train(range(6))
        loop.exchange.finish()
    return str(lines)


def test_auto_makes_rounds_if_any_worker_lacks_the_memory_for_the_delay(workers):
    text = workers(2, without_room)[0]
    assert "a GPU lacks the memory" in text
    assert "has chosen thin_link" in text


def resuming_0_3_0(world):
    """The state is made as that release made it: with a full error, without limits, and with its number of the way."""
    with pytest.MonkeyPatch.context() as patch, without_tiles():
        patch.setitem(CONFIGS, Gradients.LATE, WITH_FULL_ERRORS[Gradients.LATE])
        first, again = (Loop(world, "auto", **THIN_LINK) for _ in range(2))
        first.train(range(8))
        state = copy.deepcopy(first.exchange.state_dict())
        again.module.load_state_dict(first.module.state_dict())
        again.optimizer.load_state_dict(copy.deepcopy(first.optimizer.state_dict()))
        straight = first.train(range(8, 12))
        first.exchange.finish()
    del state["strategy"]["gradients.norm_limit"]
    state["driver"]["arrangement"] = {"group_size": 1, "gradients": 3, "may_compress": 1}
    again.exchange.load_state_dict(state | {"format": 7})
    resumed = again.train(range(8, 12))
    again.exchange.finish()
    return straight, resumed


def test_a_run_of_auto_from_release_0_3_0_goes_on_with_its_full_error(workers):
    for straight, resumed in workers(2, resuming_0_3_0):
        assert torch.equal(straight, resumed)


def with_a_failed_step_and_a_parameter_outside_the_optimizer(world):
    loop, seen = Loop(world, "quantized", in_ddp=False, delay=1, delay_after=1), []
    outside = loop.optimizer.param_groups[0]["params"].pop()
    before = outside.detach().clone()
    loop.module[0].register_forward_pre_hook(lambda *_: seen.append((loop.weights, outside.detach().clone())))
    loop.train(range(3))
    assert torch.equal(seen[-1][1], before)
    failing = loop.optimizer.register_step_pre_hook(lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        loop.train([3])
    failing.remove()
    common = loop.weights
    loop.model(loop.batch(4))
    assert torch.equal(seen[-1][0], common)
    loop.exchange.finish()


def test_a_gradient_that_waits_in_the_trial_steps_memory_never_moves_the_weights(workers):
    workers(2, with_a_failed_step_and_a_parameter_outside_the_optimizer)
