"""The other gossip strategies against their formulas, and against what they are in special cases."""

import numpy as np
import torch
from hypothesis import given, strategies as st

from disttrain.strategies import DPSGDConfig, GradientTrackingConfig, NoLoCoConfig, QuasiGlobalMomentumConfig, SlowMoConfig
from disttrain.strategies.gossip.communication import AlwaysConfig, SometimesConfig
from disttrain.strategies.topology import CompleteConfig, RingConfig
from tests.reference.gossip import gradient_tracking, noloco, quasi_global
from tests.strategies.gossip.dense import TOPOLOGIES, matrices
from tests.strategies.gossip.trajectories import STEPS, D, track
from tests.strategies.local_updates.drive import GAMMA, begun, close, quadratic, run, start

talk = st.sampled_from([AlwaysConfig(), SometimesConfig(probability=0.4)])


def updates_of(gradient):
    return lambda step, x: GAMMA * np.array([gradient(worker, step, row) for worker, row in enumerate(x)])


@given(st.sampled_from(TOPOLOGIES), talk, st.integers(1, 9), st.integers(1, 3), st.integers(0, 2**20))
def test_quasi_global_momentum(topology, communication, n, period, seed):
    gradient, x0 = quadratic(seed, n, D), start(seed, D)
    settings = {"topology": topology, "communication": communication, "period": period}
    strategy = QuasiGlobalMomentumConfig(momentum=0.8, average=0.6, **settings).build()
    trace, result = run(strategy, gradient, x0, n, STEPS)
    expected = quasi_global(x0, matrices(strategy, STEPS), updates_of(gradient), period, 0.8, 0.6)
    assert close(trace, expected)
    assert close(result, expected[-1].mean(0))


@given(st.sampled_from(TOPOLOGIES), talk, st.integers(1, 9), st.integers(1, 3), st.integers(0, 2**20))
def test_noloco(topology, communication, n, period, seed):
    gradient, x0 = quadratic(seed, n, D), start(seed, D)
    settings = {"topology": topology, "communication": communication, "period": period}
    strategy = NoLoCoConfig(outer_lr=0.7, outer_momentum=0.5, pull=0.6, **settings).build()
    trace, result = run(strategy, gradient, x0, n, STEPS)
    expected = noloco(x0, matrices(strategy, STEPS), updates_of(gradient), period, 0.5, 0.7, 0.6)
    assert close(trace, expected)
    assert close(result, expected[-1].mean(0))


@given(st.sampled_from(TOPOLOGIES), talk, st.integers(1, 9), st.integers(1, 3), st.integers(0, 2**20))
def test_gradient_tracking(topology, communication, n, period, seed):
    gradient, x0, own = quadratic(seed, n, D), start(seed, D), []
    strategy = GradientTrackingConfig(topology=topology, communication=communication, period=period).build()
    trace, estimates = track(strategy, gradient, x0, n)

    def gradients(step, x):
        own.append(np.array([gradient(worker, step, row) for worker, row in enumerate(x)]))
        return own[-1]

    expected, expected_estimates = gradient_tracking(x0, matrices(strategy, STEPS), gradients, GAMMA)
    assert close(trace, expected)
    assert close(estimates, expected_estimates)
    assert close(estimates.mean(1), np.array(own).mean(1))


def test_a_gradient_that_is_not_finite_is_not_tracked():
    strategy = begun(GradientTrackingConfig(topology=RingConfig()), 3, np.zeros(D))
    params, g = strategy.layout.params, torch.ones(3, D, dtype=torch.float64)
    strategy.reduce(params, [g])
    bad = 2 * g
    bad[1, 2] = float("inf")
    (estimate,) = strategy.reduce(params, [bad])
    assert not estimate[1].isfinite().all()
    assert torch.equal(estimate[0], bad[0])
    (after,) = strategy.reduce(params, [3 * g])
    assert torch.equal(after, 3 * g)


def test_without_momentum_and_with_everybody():
    gradient, x0 = quadratic(5, 5, D), start(5, D)
    plain = run(DPSGDConfig(order="adapt_then_combine", topology=RingConfig(), period=2), gradient, x0, 5, STEPS)
    quasi = run(
        QuasiGlobalMomentumConfig(momentum=0.0, average=0.5, topology=RingConfig(), period=2).build(), gradient, x0, 5, STEPS
    )
    assert all(close(*pair) for pair in zip(plain, quasi, strict=True))
    slowmo = run(SlowMoConfig(period=2, outer_lr=0.7, outer_momentum=0.5), gradient, x0, 5, STEPS)
    noloco = run(
        NoLoCoConfig(outer_lr=0.7, outer_momentum=0.5, pull=0.6, topology=CompleteConfig(), period=2).build(),
        gradient,
        x0,
        5,
        STEPS,
    )
    assert all(close(*pair) for pair in zip(slowmo, noloco, strict=True))
