"""A budget in bytes: never exceeded, nearly used up, and spent when it was asked for."""

import numpy as np
import pytest
import torch
from hypothesis import given, strategies as st

from disttrain.config import RunConfig
from disttrain.strategies import DPSGDConfig, GradientTrackingConfig
from disttrain.strategies.gossip.communication import Affordable, BudgetConfig, SometimesConfig
from disttrain.strategies.topology import (
    CompleteConfig,
    ExponentialConfig,
    OnePeerExponentialConfig,
    RandomMatchingConfig,
    RingConfig,
)
from disttrain.strategies.topology.base import TopologyConfig
from tests.strategies.gossip.dense import TOPOLOGIES
from tests.strategies.gossip.trajectories import track
from tests.strategies.local_updates.drive import begun, local_step, quadratic, start

D = 6
MODEL = 8 * D


def trained(strategy, n, steps, seed=0):
    """Bytes of worker 0 for models, and after which steps it sent any."""
    strategy.context.total_steps = steps
    begun(strategy, n, start(seed, D))
    gradient, spoken = quadratic(seed, n, D), []
    for step in range(1, steps + 1):
        before = strategy.world.traffic.wire_bytes
        local_step(strategy, gradient, step)
        if strategy.world.traffic.wire_bytes > before:
            spoken.append(step)
    strategy.finish()
    return strategy.world.traffic.wire_bytes, spoken


@given(
    topology=st.sampled_from(TOPOLOGIES),
    n=st.integers(2, 9),
    period=st.integers(1, 3),
    merge=st.booleans(),
    rounds=st.floats(1.0, 30.0),
)
def test_it_is_never_exceeded(topology, n, period, merge, rounds):
    built = topology.build(n)
    at_the_end = round(2 * MODEL * (n - 1) / n) if merge else 0
    budget = int(rounds * MODEL * built.fan_out) + at_the_end
    steps = 20
    communication = BudgetConfig(bytes=budget)
    sent, _ = trained(DPSGDConfig(topology=topology, communication=communication, period=period, merge=merge).build(), n, steps)
    assert sent <= budget
    regular = (built.round(0).senders != torch.arange(n)[:, None]).sum(1).min() == built.fan_out
    if regular and built.period == 1:  # of worker 0 no less is sent than of any other
        assert sent == min(int(rounds), steps // period) * MODEL * built.fan_out + at_the_end


@given(st.integers(1, 300), st.integers(1, 300))
def test_it_is_spread_over_the_run(rounds, more):
    of = rounds + more - 1
    schedule = Affordable(rounds=rounds, of=of, period=1)
    spent = [number for number in range(1, of + 1) if schedule.rate(number)]
    assert len(spent) == rounds
    assert spent[-1] == of, "the last round is before the merge"
    gaps = np.diff([0, *spent])
    assert gaps.max() - gaps.min() <= 1


def test_in_a_run():
    communication = BudgetConfig(bytes=4 * 2 * MODEL)
    sent, spoken = trained(DPSGDConfig(topology=RingConfig(), communication=communication, period=2, merge=False).build(), 5, 21)
    assert (sent, spoken) == (4 * 2 * MODEL, [6, 10, 16, 20])


def test_a_strategy_that_sends_more_affords_less():
    gradient, x0 = quadratic(0, 4, D), start(0, D)
    strategy = GradientTrackingConfig(topology=RingConfig(), communication=BudgetConfig(bytes=3 * 4 * MODEL), merge=False).build()
    strategy.context.total_steps = 10
    track(strategy, gradient, x0, 4)
    assert strategy.world.traffic.wire_bytes == 3 * 4 * MODEL
    assert "; in 3 of 10 rounds" in strategy.description


@pytest.mark.parametrize("topology", [*TOPOLOGIES, RandomMatchingConfig()])
def test_whoever_sends_most_counts(topology: TopologyConfig):
    for n in (1, 2, 5, 8):
        built = topology.build(n)
        most = 0
        for t in range(built.period or 1):
            round = built.round(t)
            most = max(most, *(len(round.receivers(worker)) for worker in range(n)))
        assert built.fan_out == most
    known = {CompleteConfig(): 7, ExponentialConfig(): 3, OnePeerExponentialConfig(): 1}
    assert {config: config.build(8).fan_out for config in known} == known


def test_too_small_a_budget():
    one = DPSGDConfig(topology=RingConfig(), communication=BudgetConfig(bytes=100)).build()
    one.context.total_steps = 10
    with pytest.raises(ValueError, match=r"does not pay for a single round: give at least 173$"):
        begun(one, 5, np.zeros(D))
    one = DPSGDConfig(topology=RingConfig(), communication=BudgetConfig(bytes=95), merge=False).build()
    one.context.total_steps = 10
    with pytest.raises(ValueError, match=r"give at least 96$"):
        begun(one, 5, np.zeros(D))


def test_without_a_number_of_steps():
    with pytest.raises(ValueError, match="total_steps before begin"):
        begun(DPSGDConfig(topology=RingConfig(), communication=BudgetConfig(bytes=1000)), 3, np.zeros(D))
    assert SometimesConfig().fitted(None, 1, 10, 10) == SometimesConfig()


def test_a_config_says_how_long_the_run_is():
    config = RunConfig(strategy=DPSGDConfig(communication=BudgetConfig(bytes=1000)))
    assert config.build_strategy().context.total_steps == config.training.steps


def test_a_single_worker_pays_nothing():
    assert trained(DPSGDConfig(topology=RingConfig(), communication=BudgetConfig(bytes=0)).build(), 1, 5) == (0, [])
