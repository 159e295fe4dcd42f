"""``co2`` at its defaults: workers keep their progress, the period fits the link, and earlier runs keep their meaning."""

import time

import pytest
import torch
from hypothesis import given, strategies as st

from disttrain.compression import Identity, RowColumn
from disttrain.config import amended, dump, load_config
from disttrain.integrations.choice import chosen
from disttrain.strategies import CO2Config, ThinLinkConfig
from disttrain.strategies.local_updates.cost_saving import CostSaving
from disttrain.strategies.local_updates.period_fitting import PeriodFitter
from disttrain.worlds import StackedWorld
from disttrain.worlds.timer import StepTimer
from tests.driver.loops import logged
from tests.strategies.loops import Loop, engine_of, gradients_for
from tests.training.host_runs import EQUAL, RESUME, SHARDED, STOP, config as config, console, distance, in_turn, records, succeed
from tests.training.small_run import write_config

FIXED = {"keeps_progress": True, "fits_link": False}


@pytest.mark.parametrize(
    "given", [{"period": 12}, {"outer_lr": 1.0}, {"outer_momentum": 0.2}, {"penalty": "gap"}, {"keeps_progress": False}]
)
def test_a_config_that_sets_the_period_or_the_outer_step_has_the_defaults_of_earlier_releases(given):
    config = chosen("co2", given)
    assert (config.keeps_progress, config.fits_link, config.period, config.group_size) == (False, False, 12, 1)
    assert (config.compressor, config.outer_lr, config.outer_momentum, config.penalty) == (Identity(), 1.0, 0.2, "gap")
    assert config.waited_steps(1000) == 120


def test_the_defaults_survive_their_own_config_file(tmp_path):
    config = amended(load_config(write_config(tmp_path)).config, ["strategy={name: co2}"])
    assert (config.strategy.keeps_progress, config.strategy.compressor) == (True, RowColumn(bits=2))
    (tmp_path / "stored.yaml").write_text(dump(config))
    assert load_config(tmp_path / "stored.yaml").config.strategy == CO2Config()
    assert chosen("co2", {"period": 24, "keeps_progress": True}).fits_link
    assert chosen("co2", {"reducer": "all_reduce"}).compressor == Identity()


def trained(config, steps, workers=3):
    engine = engine_of(config, workers)
    for step in range(steps):
        engine.step(gradients_for(engine, step))
    return engine


@given(st.integers(1, 5), st.integers(1, 17), st.integers(0, 2))
def test_the_mean_of_the_models_is_never_late_and_nothing_is_lost(period, steps, waited):
    engine = trained(CO2Config(**FIXED, period=period, compressor=Identity(), warmup_rounds=waited), steps)
    start = engine_of(CO2Config(), 3).replicas.x[0]
    expected = start - sum(gradients_for(engine, step) for step in range(steps)).mean(0)
    torch.testing.assert_close(engine.replicas.x.mean(0), expected, atol=1e-4, rtol=0)
    torch.testing.assert_close(engine.strategy.finish()[0], expected, atol=1e-4, rtol=0)


def test_without_an_outer_step_it_lands_as_thin_link_does():
    plain = {"period": 3, "compressor": Identity()}
    ours, theirs = trained(CO2Config(**FIXED, **plain), 14), trained(ThinLinkConfig(**plain, delay=3), 14)
    torch.testing.assert_close(ours.replicas.x, theirs.replicas.x)


def test_rows_equal_processes(parity):
    outer = {"period": 3, "outer_momentum": 0.3, "penalty": "gap", "clip": 0.05, "warmup_rounds": 1}
    parity(CO2Config(**FIXED).build, CO2Config(**FIXED, **outer).build, sizes=(2,))


def test_a_simulation_keeps_the_shortest_rounds():
    assert trained(CO2Config(), 40).strategy.period == 1


# --- the period ------------------------------------------------------------------------------------------------------------


def periods_over(exchanges, step=0.1, cost_saving=None, in_fragments=False):
    """Returns the period after each round, whose exchange takes the given seconds."""
    now, world = [0.0], StackedWorld(2)
    fitter = PeriodFitter(
        world.lane("deltas"), StepTimer(world.traffic, lambda: now[0]), 1, cost_saving or CostSaving(), in_fragments
    )
    steps, periods = 0, [1]
    for seconds in exchanges:
        for _ in range(periods[-1]):
            steps, now[0] = steps + 1, now[0] + step
            fitter.count_step()
        periods.append(fitter.next_period(steps, periods[-1], periods[-1]))
        fitter.note_exchange(seconds)
    return periods[1:]


@given(st.floats(0.001, 30), st.floats(0.001, 30))
def test_rounds_soon_hide_the_exchange_and_follow_the_link(first, later):
    periods = periods_over([first] * 8 + [later] * 40)
    for seconds, period in ((first, periods[3]), (first, periods[7]), (later, periods[-1])):
        assert seconds < 0.1 * period <= 2.5 * seconds + 0.101


def test_a_slow_first_exchange_changes_nothing():
    assert set(periods_over([4.0] + [0.01] * 20)) == {1}


def test_one_slow_exchange_does_not_lengthen_rounds_in_fragments():
    exchanges = [0.05] * 24 + [2.0] + [0.05] * 24
    assert max(periods_over(exchanges)) >= 28
    assert set(periods_over(exchanges, in_fragments=True)) == {1}
    assert periods_over([0.05] * 24 + [2.0] * 40, in_fragments=True)[-1] >= 28


def test_a_little_noise_changes_nothing_and_a_bucket_gets_longer_rounds():
    assert set(periods_over([0.8, 1.0, 1.2] * 10)[3:]) == {14}
    assert periods_over([0.01] * 5, cost_saving=CostSaving(16))[-1] == 16


def over_a_slow_link(world):
    with logged() as lines:
        loop = Loop(world, "co2", in_ddp=False)
        strategy = loop.exchange.attached.strategy
        average = strategy.average
        strategy.average = lambda *arguments: (time.sleep(0.3), average(*arguments))[1]
        for step in range(12):
            time.sleep(0.05)
            loop.train([step])
        period = strategy.period
        loop.exchange.load_state_dict(loop.exchange.state_dict())
        loop.exchange.finish()
    return period, loop.weights, str(lines)


def test_real_workers_lengthen_their_rounds_alike_and_say_so(workers):
    (period, weights, words), (others, their_weights, _) = workers(2, over_a_slow_link)
    assert period == others > 1
    assert torch.equal(weights, their_weights)
    assert "step 4: co2 changes to rounds of" in words


@pytest.mark.slow
@pytest.mark.parametrize("more", [(), (SHARDED,), ("strategy.group_size=2", "strategy.inner=fsdp")], ids=str)
def test_a_run_with_fitted_rounds_resumes_with_them(launched, config, tmp_path, more):
    settings = ("strategy.name=co2", *EQUAL, "training.steps=40", "recording.log_every=1", *more)
    runs = [("run", *settings, "training.stop_after=17"), ("run", *settings, RESUME)]
    succeed(launched(4, in_turn, config, tmp_path, runs, (2, 2)))
    losses, periods = (records(tmp_path / "run", name) for name in ("loss", "period"))
    assert len(periods) == 40
    assert losses[-1] < losses[0]


# --- earlier runs ----------------------------------------------------------------------------------------------------------


def with_an_earlier_state(world):
    straight, again = Loop(world, "co2", keeps_progress=False), Loop(world, "co2")
    straight.train(range(17))
    state = straight.exchange.state_dict()
    del state["driver"]["arrangement"]
    again.module.load_state_dict(straight.module.state_dict())
    again.exchange.load_state_dict(state)
    later = Loop(world, "co2")
    later.exchange.load_state_dict(again.exchange.state_dict())
    results = [each.train(range(17, 40)) for each in (straight, again, later)]
    for each in (straight, again, later):
        each.exchange.finish()
    return results


def test_a_state_of_an_earlier_release_goes_on_with_its_defaults_after_every_resume(workers):
    for straight, again, later in workers(2, with_an_earlier_state):
        assert torch.equal(straight, again)
        assert torch.equal(straight, later)


def test_a_run_that_began_with_the_earlier_defaults_keeps_them(launched, config, tmp_path):
    settings, earlier = (*EQUAL, "training.steps=30"), "strategy={name: co2, keeps_progress: false}"
    runs = [("straight", earlier, *settings), ("halves", earlier, *settings, STOP)]
    succeed(launched(2, in_turn, config, tmp_path, [*runs, ("halves", "strategy={name: co2}", *settings, RESUME)], (2,)))
    assert distance(tmp_path / "straight", tmp_path / "halves") == 0
    assert "keeps_progress=false" in console(tmp_path / "halves")
