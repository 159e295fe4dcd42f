"""A²CiD² against its formula, its pairs against their probabilities, and its constants against graphs where they are known."""

import math

import numpy as np
import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.strategies import A2CiD2Config, DPSGDConfig
from disttrain.strategies.gossip.a2cid2 import Meetings, chances, chis
from disttrain.strategies.gossip.communication import SometimesConfig, WindowConfig
from disttrain.strategies.topology import (
    CompleteConfig,
    EdgesConfig,
    ExponentialConfig,
    RandomMatchingConfig,
    RingConfig,
    StarConfig,
)
from tests.reference.gossip import a2cid2
from tests.strategies.gossip.dense import matrices
from tests.strategies.local_updates.drive import GAMMA, begun, close, quadratic, run, start

D, STEPS = 4, 12
GRAPHS = [RingConfig(), StarConfig(), CompleteConfig()]


@given(st.sampled_from(GRAPHS), st.integers(1, 9), st.integers(1, 3), st.integers(0, 2**20))
def test_both_copies_of_the_paper(topology, n, period, seed):
    gradient, x0 = quadratic(seed, n, D), start(seed, D)
    strategy = A2CiD2Config(topology=topology, period=period).build()
    trace, result = run(strategy, gradient, x0, n, STEPS)
    expected = a2cid2(
        x0,
        matrices(strategy, STEPS),
        lambda step, x: GAMMA * np.array([gradient(worker, step, row) for worker, row in enumerate(x)]),
        period,
        strategy.eta,
        strategy.alpha,
    )
    assert close(trace, expected)
    assert close(result, expected[-1].mean(0))


@st.composite
def trees(draw):
    """Connected graphs of 2 to 9 workers: a tree, and perhaps some more edges."""
    n = draw(st.integers(2, 9))
    tree = [[draw(st.integers(0, i - 1)), i] for i in range(1, n)]
    pair = st.lists(st.integers(0, n - 1), min_size=2, max_size=2, unique=True)
    return EdgesConfig(edges=tree + draw(st.lists(pair, max_size=4))), n


@settings(max_examples=20)
@given(trees(), st.integers(0, 2**20))
def test_neighbours_meet_in_pairs_as_often_as_expected(graph, seed):
    config, n = graph
    meetings, rounds = Meetings(config.build(n), seed), 100
    expected, met = chances(meetings.graph), np.zeros((n, n))
    for t in range(rounds):
        W = meetings.round(t).matrix()
        assert np.array_equal(W, W.T)
        assert set(np.unique(W)) <= {0.0, 0.5, 1.0}  # so a worker meets one other at most
        met += (W > 0) & ~np.eye(n, dtype=bool)
    assert (np.abs(met / rounds - expected) <= 6 * np.sqrt(expected * (1 - expected) / rounds)).all()


@given(trees())
def test_resistances_add_up(graph):
    """Foster's theorem, Σ λ_ij R_ij = n − 1, bounds χ₂ from below, and χ₁ is never less."""
    config, n = graph
    mixing = config.build(n).round(0)
    chi1, chi2 = chis(chances(mixing))
    assert (n - 1) / chances(mixing).sum() <= chi2 * (1 + 1e-9)
    assert chi2 <= chi1 * (1 + 1e-9)


@pytest.mark.parametrize("n", [5, 16, 64])
def test_constants_of_a_ring(n):
    chi1, chi2 = chis(chances(RingConfig().build(n).round(0)))
    assert chi1 == pytest.approx(3 / (2 - 2 * math.cos(2 * math.pi / n)))
    assert chi2 == pytest.approx(3 * (n - 1) / n / 2)


def exchanges(config, n, closer=1e-3):
    """Models sent until workers without gradients are so many times closer than at the start."""
    strategy = begun(config, n, np.zeros(8))
    strategy.x.copy_(torch.from_numpy(np.random.default_rng(0).standard_normal((n, 8))))
    target = closer * (strategy.x - strategy.x.mean(0)).norm()
    centre = strategy.x.mean(0)
    while (strategy.x - centre).norm() > target:
        assert strategy.steps < 5000
        strategy.before_step()
        strategy.after_step()
    assert close(strategy.x.mean(0).numpy(), centre.numpy())
    return strategy.metrics["sent_by_all"]


def test_fewer_exchanges_than_dpsgd_on_a_ring():
    for n, factor in ((16, 3), (32, 6)):  # in theory 3.7 and 7.3
        assert exchanges(A2CiD2Config(), n) * factor < exchanges(DPSGDConfig(topology=RingConfig()), n)


@settings(max_examples=10)
@given(trees(), st.sampled_from([1.0, 0.4]))
def test_every_graph_agrees(graph, probability):
    config, n = graph
    exchanges(A2CiD2Config(topology=config, communication=SometimesConfig(probability=probability)), n, closer=0.03)


def test_unsuitable_settings_are_refused():
    for topology in (ExponentialConfig(), RandomMatchingConfig()):
        with pytest.raises(ValueError, match=r"use a? ?ring"):
            A2CiD2Config(topology=topology).check_world(5)
    with pytest.raises(ValueError, match="everybody must be false"):
        A2CiD2Config(communication=WindowConfig(everybody=True))
    with pytest.raises(ValueError, match="needs the same workers"):
        A2CiD2Config().check_elastic()
