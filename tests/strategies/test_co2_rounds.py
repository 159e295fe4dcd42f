"""``co2`` leaves long rounds to ``thin_link``, from the start or when its link turns out to be slow."""

from unittest.mock import patch

import pytest
import torch

from disttrain.core.errors import UserError
from disttrain.driver.balance.balancer import SHORTEST_REACH
from disttrain.integrations.choice import chosen
from disttrain.strategies import CO2Config, ThinLinkConfig
from disttrain.strategies.local_updates.period_fitting import PeriodFitter
from tests.integrations.fixed_sites import STEPS, TWO_BY_TWO, Loop
from tests.strategies.loops import engine_of, gradients_for


def slow_link():
    """The whole model's exchange needs 6 steps from step 3 on, and from step 10 on a fragment's needs 2."""

    def next_period(fitter, steps, period, delay):
        return 2 if steps >= 10 else 6 if steps == 3 else period

    return patch.object(PeriodFitter, "next_period", next_period)


def adamw(model):
    return torch.optim.AdamW(model.parameters(), lr=0.01)


def trained(config, steps, **options):
    engine = engine_of(config, 2, **options)
    for step in range(steps):
        engine.step(gradients_for(engine, step))
    return engine


@pytest.mark.parametrize(
    ("settings", "rounds"),
    [({"period": 16}, {"period": 16}), ({"period": 5}, {}), ({"period": 6, "fits_link": False}, {"period": 6, "fragments": 6})],
)
def test_long_rounds_are_those_of_thin_link(settings, rounds):
    ours = trained(CO2Config(keeps_progress=True, **settings), 40, build=adamw)
    theirs = trained(ThinLinkConfig(**{"fragments": 8} | rounds), 40, build=adamw)
    assert torch.equal(ours.replicas.x, theirs.replicas.x)
    assert torch.equal(ours.strategy.finish(), theirs.strategy.finish())


@pytest.mark.parametrize("settings", [{"long_rounds": "whole"}, {"compressor": {"name": "int8"}}, {"outer_momentum": 0.2}])
def test_rounds_stay_whole_if_the_user_says_so_or_sets_what_fragments_would_ignore(settings):
    strategy = trained(chosen("co2", {"keeps_progress": True, "period": 16} | settings), 20).strategy
    assert (len(strategy.fragments), strategy.delay) == (1, 16)


def test_the_published_algorithm_has_no_fragments():
    with pytest.raises(UserError, match="set long_rounds=whole"):
        chosen("co2", {"keeps_progress": False, "long_rounds": "fragments"})


def test_a_run_changes_on_one_model_and_then_fits_its_fragments_to_the_link():
    with slow_link():
        at_the_change, whole, later = trained(CO2Config(), 3), trained(CO2Config(fits_link=False), 3), trained(CO2Config(), 12)
    strategy = at_the_change.strategy
    assert (len(strategy.fragments), strategy.period, strategy.delay, strategy.steps) == (8, 8, 1, 3)
    assert torch.equal(at_the_change.replicas.x, whole.strategy.finish().expand(2, -1))
    assert (later.strategy.period, later.strategy.delay) == (16, 2)


def test_after_the_change_the_outer_step_suits_the_optimizer():
    with slow_link():
        assert trained(CO2Config(), 12, build=adamw).strategy.outer.isotropic
        assert trained(CO2Config(), 12).strategy.outer.lr == 1


@pytest.mark.parametrize("fits_link", [True, False])
def test_the_delay_makes_room_for_a_slow_workers_step(fits_link):
    engine = trained(CO2Config(keeps_progress=True, period=8, fits_link=fits_link), 4)
    strategy = engine.strategy
    assert strategy.cadence.reach >= SHORTEST_REACH
    for longest_step, delay in ((6, 4), (12, 7), (30, 1), (2, 2), (1, 1)):
        strategy.allow_for_skips([1, longest_step])
        for step in range(8):
            engine.step(gradients_for(engine, step))
        assert (strategy.period, strategy.delay) == (8, delay)


def straight_and_resumed(world, sites, settings):
    settings = {"strategy": "co2"} | settings
    with slow_link():
        straight, resumed = Loop(sites, "adamw", settings), Loop(sites, "adamw", settings)
        straight.train(range(7))
        resumed.exchange.load_state_dict(straight.exchange.state_dict())
        fragments = len(resumed.exchange.attached.strategy.fragments)
        return fragments, straight.result(range(7, STEPS)), resumed.result(range(7, STEPS))


@pytest.mark.parametrize("sites", [None, pytest.param(TWO_BY_TWO, marks=pytest.mark.slow)], ids=["whole", "sharded"])
def test_real_workers_change_alike_and_resume_in_fragments(workers, sites):
    expected = workers(2, straight_and_resumed, None, {})[0][1]
    for fragments, straight, resumed in workers(2 if sites is None else 4, straight_and_resumed, sites, {}):
        assert fragments == 8
        assert torch.equal(straight, resumed)
        torch.testing.assert_close(straight, expected)


def in_groups(world):
    from tests.strategies.loops import Loop

    with slow_link():
        loop = Loop(world, "co2", group_size=2)
        loop.train(range(14))
        strategy = loop.exchange.attached.strategy
        loop.exchange.finish()
    return len(strategy.fragments), strategy.group_size, loop.weights


@pytest.mark.slow
def test_groups_outlast_the_change(workers):
    results = workers(4, in_groups)
    assert {each[:2] for each in results} == {(8, 2)}
    assert all(torch.equal(each[2], results[0][2]) for each in results)
