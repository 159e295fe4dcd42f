"""A gradient that is far larger than usual, or not finite, reaches the optimizer and enters no state."""

from typing import Literal

import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.compression import EF14, EF21, EF21SGDM, CompactEF14, EControl, Identity, Int8, PowerSGD, RowColumn
from disttrain.compression.feedback import spikes
from disttrain.compression.feedback.spikes import NORM_LIMIT
from tests.compression.drive import begun, step
from tests.compression.small_stacks import entries_of
from tests.compression.vectors import gaussian

N, SHAPES = 4, [(64, 64), (8, 32), (8, 32), 24]
D = 64 * 64 + 2 * 8 * 32 + 24


class OwnRule(EControl):
    name: Literal["own_rule"] = "own_rule"


class OwnCompressor(Int8):
    """It reads its header as a number."""

    name: Literal["own_compressor"] = "own_compressor"

    def add_decoded_mean_(self, out, payloads, weights=None):
        assert payloads[..., 0].max() <= 1
        super().add_decoded_mean_(out, payloads, weights)


RULES = {
    "ef14": EF14(decay=0.9),
    "compact": CompactEF14(),
    "ef21": EF21(),
    "ef21_sgdm": EF21SGDM(eta=0.5),
    "econtrol": EControl(),
    "a user's": OwnRule(),
}
EXCHANGES = {
    "gather": (RowColumn(bits=3), {"reducer": "gather"}),
    "two phases": (RowColumn(bits=3), {"reducer": "two_phase"}),
    "groups": (RowColumn(bits=3), {"group_size": 2}),
    "int8": (Int8(), {"reducer": "two_phase"}),
    "all-reduce": (Identity(), {"reducer": "all_reduce"}),
    "a user's": (OwnCompressor(), {"reducer": "gather"}),
}
every_rule = pytest.mark.parametrize("rule", RULES)


def strategy_of(rule, exchange="gather", **more):
    compressor, options = EXCHANGES[exchange]
    return begun(N, SHAPES, compressor, RULES[rule], dtype=torch.float32, **options, **more)


def gradient(seed):
    return gaussian(N, D, seed=seed, dtype=torch.float32)


def feedback_states(strategy):
    states = strategy.local | strategy.shared
    return {name: each.clone() for name, each in states.items() if NORM_LIMIT not in name and name != "exchanges"}


def gap_between_the_estimates(strategy):
    """The mean of the workers' estimates, less the shared one and what the servers have not sent yet."""
    states = entries_of(strategy)
    gap = states["estimate"].mean(0) - states["mean_estimate"] - states.get("server_error", 0)
    return gap.abs().max()


FAULTS = st.tuples(
    st.integers(1, 7), st.integers(0, N - 1), st.integers(0, len(SHAPES)), st.sampled_from([1e3, 1e6, 1e12, torch.nan, torch.inf])
)


@every_rule
@settings(max_examples=5)
@given(exchange=st.sampled_from(list(EXCHANGES)), faults=st.lists(FAULTS, min_size=1, max_size=4), warmup=st.sampled_from([0, 3]))
def test_after_any_faults_the_estimates_agree_and_zero_gradients_give_a_zero_mean(rule, exchange, faults, warmup):
    strategy = strategy_of(rule, exchange, warmup_steps=warmup)
    for number in range(8):
        g = gradient(number)
        for _, worker, place, factor in (each for each in faults if each[0] == number):
            for param in strategy.layout.params[place : place + 1] or strategy.layout.params:
                param.flat(g)[worker] = factor * param.flat(gradient(number))[worker]
        assert (step(strategy, g) is None) == (not g.isfinite().all())
    assert max(each.float().abs().max() for each in feedback_states(strategy).values()) < 300  # a code's bytes are up to 255
    if RULES[rule].means:
        assert gap_between_the_estimates(strategy) < 1e-4
    for _ in range(25):
        mean = step(strategy, torch.zeros(N, D))
    assert mean.abs().max() < 1e-3


@every_rule
@pytest.mark.parametrize("exchange", ["gather", "two phases", "groups"])
def test_a_spike_reaches_the_optimizer_and_the_run_goes_on_as_if_there_had_been_none(rule, exchange):
    disturbed, undisturbed = strategy_of(rule, exchange), strategy_of(rule, exchange)
    for number in range(4):
        if number == 2:
            spike = gradient(9)
            spike[1] *= 1e6
            assert torch.cosine_similarity(step(disturbed, spike), spike.mean(0), dim=0) > 0.9
        assert torch.equal(step(disturbed, gradient(number)), step(undisturbed, gradient(number)))


def test_power_sgd_keeps_its_factors_and_errors_through_a_spike():
    strategy = begun(N, SHAPES, PowerSGD(rank=2), EF14(), "auto", dtype=torch.float32)
    step(strategy, gradient(0))
    before, spike = feedback_states(strategy), gradient(1)
    spike[3] *= 1e6
    assert step(strategy, spike).norm() > 1e5
    torch.testing.assert_close(feedback_states(strategy), before, rtol=0, atol=0)


@pytest.mark.parametrize("rule", ["econtrol", "a user's"])
@pytest.mark.parametrize(
    ("exchange", "are_apart"), [("int8", [True] * 3), ("gather", [False, False, True])], ids=["apart", "tiles"]
)
def test_beside_a_nan_the_other_parameters_advance_unless_the_rule_is_a_users(rule, exchange, are_apart):
    """The three matrices share one stack of tiles."""
    strategy, g = strategy_of(rule, exchange), gradient(0)
    g[2, 0] = torch.nan
    assert step(strategy, g) is None
    first, *others = (param.flat(entries_of(strategy)["estimate"]).any() for param in strategy.layout.params)
    assert not first
    assert others == [is_apart and rule == "econtrol" for is_apart in are_apart]


@every_rule
def test_gradients_that_grow_for_good_are_followed(rule):
    strategy, g = strategy_of(rule), gradient(0)
    step(strategy, g)
    means = [step(strategy, 1e4 * g) for _ in range(40)]
    assert min(torch.cosine_similarity(each, g.mean(0), dim=0) for each in means) > 0.9
    assert (torch.stack(means[-20:]).mean(0) / 1e4 - g.mean(0)).norm() < 0.08 * g.mean(0).norm()  # 0.19 without feedback


@every_rule
def test_without_a_spike_the_guard_changes_nothing(rule, monkeypatch):
    def means():
        strategy = strategy_of(rule, "two phases")
        return torch.stack([step(strategy, size * gradient(number)) for number, size in enumerate([1, 3, 0, 9, 0.1, 5])])

    guarded = means()
    monkeypatch.setattr(spikes, "_or_largest", lambda limits: torch.full_like(limits, torch.inf))
    assert torch.equal(guarded, means())


@pytest.mark.parametrize(
    ("place", "factor", "is_kept"), [(3, 12, True), (3, 30, False), (0, 12, False)], ids=["small", "small, far more", "large"]
)
def test_a_parameter_may_exceed_its_limit_while_it_stays_below_the_norm_of_all(place, factor, is_kept):
    """The last parameter has a fourteenth of that norm."""
    strategy, g = strategy_of("ef14"), gradient(0)
    param = strategy.layout.params[place]
    param.flat(g).copy_(param.flat(g).sign())
    step(strategy, g)
    before = param.flat(entries_of(strategy)["error"]).clone()
    param.flat(g).mul_(factor * 1.001)
    step(strategy, g)
    assert torch.equal(param.flat(entries_of(strategy)["error"]), before) != is_kept
