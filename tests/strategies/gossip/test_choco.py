"""CHOCO-SGD against its formula with a replica of every worker at every worker, and against what it is in special cases."""

import numpy as np
import pytest
import torch
from hypothesis import given, settings, strategies as st

from disttrain.compression import QSGD, BlockTopK, Cast, Identity, Int8, PowerSGD, RandK, ScaledSign, TopK
from disttrain.compression.means.compressed_mean import draw_keys
from disttrain.strategies import ChocoConfig, DPSGDConfig
from disttrain.strategies.gossip.choco import Choco
from disttrain.strategies.gossip.communication import AlwaysConfig, SometimesConfig, WindowConfig
from disttrain.strategies.gossip.gossip import DPSGD
from disttrain.strategies.topology import (
    BaseGraphConfig,
    CompleteConfig,
    EdgesConfig,
    ExponentialConfig,
    OnePeerExponentialConfig,
    RandomMatchingConfig,
    RingConfig,
    StarConfig,
)
from tests.reference.gossip import choco
from tests.strategies.local_updates.drive import GAMMA, begun, close, layout_of, local_step, quadratic, recorded, run, start

FIXED = [RingConfig(), StarConfig(), CompleteConfig(), ExponentialConfig(), EdgesConfig(edges=[[i, i + 1] for i in range(8)])]
COMPRESSORS = [Cast(dtype="fp64"), Identity(), Int8(block=3), ScaledSign(block=4), TopK(ratio=0.3),
               BlockTopK(ratio=0.25, block=4), RandK(ratio=0.4), RandK(ratio=0.5, unbiased=True),
               QSGD(bits=4, block=8)]  # fmt: skip
SIZES = {"matrix": 5, "bias": 2}
EXACT = Cast(dtype="fp64")


class Updates:
    """Of plain descent; how many steps there will be."""

    def __init__(self, gradient, steps):
        self.gradient, self.steps = gradient, steps

    def __call__(self, step, x):
        return GAMMA * np.array([self.gradient(worker, step, row) for worker, row in enumerate(x)])


def having(compressor, consensus_lr=None, **settings):
    return ChocoConfig(compressor=compressor, consensus_lr=consensus_lr, **settings)


class Remembering(Choco):
    """CHOCO-SGD that remembers what it has compressed, by step."""

    def begin(self, x, layout, world, seed=0):
        super().begin(x, layout, world, seed)
        self.compressed = {}

    def _encode(self, x):
        self.compressed[self.steps] = x.clone()
        return super()._encode(x)


def alone(strategy, seed=0):
    """What a worker's vector becomes, one parameter after the other: the reference's ``compress``.

    A last bit may decide what a compressor keeps, so it is given the strategy's own vector, if that is the same but for these.
    """

    def compress(step, worker, vector):
        same = strategy.compressed[step][worker].numpy()
        assert close(same, vector)
        compressor, out = strategy.compressor, np.zeros_like(vector)
        for number, param in enumerate(strategy.layout.params):
            place = slice(param.offset, param.offset + param.numel)
            keys = draw_keys(seed, number, step, torch.tensor([worker]))[0] if compressor.is_random else None
            payload = compressor.encode(torch.from_numpy(same[place]), keys)
            bound = compressor.bound(param.numel)
            out[place] = compressor.decode(payload, param.numel).double().numpy() / (1 + getattr(bound, "omega", 0.0))
        return out

    return compress


def held(strategy):
    """Σ_j W_ij (x̂_j − x̂_i) of the owners' replicas."""
    W, replicas = strategy.topology.round(0).matrix(), strategy.local["replica"].double().numpy()
    return W @ replicas - replicas


@settings(max_examples=40)
@given(
    st.sampled_from(FIXED),
    st.sampled_from(COMPRESSORS),
    st.integers(1, 9),
    st.integers(1, 3),
    st.floats(0.05, 1),
    st.integers(0, 99),
)
def test_it_is_the_formula_of_the_paper(topology, compressor, n, period, consensus_lr, seed):
    if isinstance(topology, EdgesConfig):
        topology = EdgesConfig(edges=topology.edges[: n - 1])
    layout, steps = layout_of(SIZES, alignment=4), 7
    gradient, x0 = quadratic(seed, n, layout.d), start(seed, layout.d)
    x0[5:8] = x0[10:] = 0.0  # padding
    padded = np.zeros(layout.d)
    padded[:5] = padded[8:10] = 1.0
    strategy = Remembering(having(compressor, consensus_lr, topology=topology, period=period))

    def descends(worker, step, x):
        return padded * gradient(worker, step, x)

    trace, result = run(strategy, descends, x0, n, steps, layout=layout)
    W = strategy.topology.round(0).matrix()
    expected, replicas = choco(x0, W, Updates(descends, steps), alone(strategy), 99 if n == 1 else period, consensus_lr)
    assert close(trace, expected)
    assert close(result, expected[-1].mean(0))
    assert close(strategy.local["flow"].numpy(), held(strategy))
    if n > 1:
        assert close(strategy.local["replica"].numpy(), replicas)


@pytest.mark.parametrize("topology", FIXED[:4])
@pytest.mark.parametrize("period", [1, 2])
def test_with_everything_sent_and_moved_it_is_dpsgd(topology, period):
    gradient, x0 = quadratic(2, 6, 4), start(2, 4)
    mine = run(having(EXACT, topology=topology, period=period), gradient, x0, 6, 12)
    theirs = run(DPSGDConfig(order="adapt_then_combine", topology=topology, period=period), gradient, x0, 6, 12)
    assert all(close(*pair) for pair in zip(mine, theirs, strict=True))


@settings(max_examples=40)
@given(st.sampled_from(FIXED[:4]), st.sampled_from(COMPRESSORS), st.integers(2, 9), st.integers(0, 2**20))
def test_the_mean_is_that_of_the_updates_and_peers_hold_the_owners_replicas(topology, compressor, n, seed):
    d, steps = 6, 10
    gradient, x0 = recorded(seed, n, steps, d), start(seed, d)
    strategy = having(compressor, 0.3, topology=topology).build()
    trace, _ = run(strategy, gradient, x0, n, steps)
    updates = np.array([[gradient(worker, step, None) for worker in range(n)] for step in range(1, steps + 1)])
    assert close(trace.mean(1), x0 - GAMMA * updates.mean(1).cumsum(0))
    assert close(strategy.local["flow"].numpy(), held(strategy))


def consensus(strategy, n, d, rounds):
    """What is left of workers' distance to their mean after so many rounds without gradients."""
    apart = np.random.default_rng(0).standard_normal((n, d))

    def only_at_first(worker, step, x):
        return apart[worker] if step == 1 else np.zeros_like(x)

    trace, _ = run(strategy, only_at_first, np.zeros(d), n, rounds)
    return np.square(trace[-1] - trace[-1].mean(0)).sum() / np.square(GAMMA * (apart - apart.mean(0))).sum()


class MeanOfCompressed(DPSGD):
    """What one might think of first: send C(x), and mix by it."""

    def start(self, mixing, x):
        return super().start(mixing, TopK(ratio=1 / 8).decode(TopK(ratio=1 / 8).encode(x), x.shape[1]).to(x))


@pytest.mark.parametrize(
    "compressor",
    [
        TopK(ratio=1 / 8),
        BlockTopK(ratio=1 / 10, block=10),
        RandK(ratio=0.1),
        RandK(ratio=0.2, unbiased=True),
        QSGD(bits=4),
        Int8(),
    ],
)
@pytest.mark.slow
def test_an_eighth_of_the_entries_is_enough_for_consensus(compressor):
    assert consensus(having(compressor, topology=RingConfig()), 8, 80, 400) < 1e-6


def test_without_replicas_it_is_not():
    assert consensus(MeanOfCompressed(DPSGDConfig(order="adapt_then_combine", topology=RingConfig())), 8, 80, 400) > 0.05


@pytest.mark.parametrize(("compressor", "consensus_lr"), [(TopK(ratio=1 / 8), 0.15), (ScaledSign(), 0.5), (Int8(), None)])
@pytest.mark.slow
def test_workers_that_differ_find_the_optimum_of_all_by_smaller_steps(compressor, consensus_lr):
    n, d = 6, 40
    rng = np.random.default_rng(4)
    optima, x0 = rng.standard_normal((n, d)), rng.standard_normal(d)

    def gradient(worker, step, x):
        return (x - optima[worker]) * min(1.0, 20 / step)

    trace, _ = run(having(compressor, consensus_lr, topology=RingConfig()), gradient, x0, n, 1000)
    first, last = (np.square(trace[t] - optima.mean(0)).sum(1).max() for t in (0, -1))
    assert last < 1e-3 * first


def test_what_is_sent_is_a_payload_to_each_peer():
    layout, steps, period = layout_of({"matrix": 1000, "bias": 10}), 9, 2
    compressor = BlockTopK(ratio=1 / 100, block=100)
    payload = compressor.payload_bytes(1000) + compressor.payload_bytes(10)
    for topology, peers in ((RingConfig(), 2), (CompleteConfig(), 5), (ExponentialConfig(), 3)):
        strategy = begun(having(compressor, topology=topology, period=period), 6, np.zeros(layout.d), layout)
        for step in range(1, steps + 1):
            local_step(strategy, quadratic(0, 6, layout.d), step)
        assert strategy.message_bytes == payload
        assert strategy.world.traffic.payload_bytes == steps // period * payload
        assert strategy.world.traffic.wire_bytes == steps // period * payload * peers
        assert f"after every 2 steps {payload * peers:,} bytes per worker" in strategy.description


@pytest.mark.slow
def test_float32_drifts_by_nothing_but_rounding():
    n, d, rounds = 4, 64, 1000
    strategy = begun(having(TopK(ratio=0.1), 0.2, topology=RingConfig()), n, np.full(d, 100.0), dtype=torch.float32)
    generator = np.random.default_rng(0)
    total = np.zeros(d)
    for _ in range(rounds):
        assert strategy.before_step()
        step = torch.from_numpy(generator.standard_normal((n, d)).astype(np.float32) * 0.01)
        before = strategy.x.double().mean(0)
        strategy.x += step
        total += (strategy.x.double().mean(0) - before).numpy()
        strategy.after_step()
    drift = np.abs(strategy.x.double().mean(0).numpy() - 100 - total).max()
    assert drift < 5e-4  # a hundredth of it, had workers the sum of their peers' replicas instead of the flow


@pytest.mark.parametrize("compressor", [Int8(), TopK(ratio=0.5), ScaledSign()])
def test_a_worker_whose_parameters_are_not_finite_ends_it(compressor):
    def explodes(worker, step, x):
        return np.full_like(x, np.inf) if (worker, step) == (1, 3) else np.zeros_like(x)

    with pytest.raises(RuntimeError, match="diverged: after 3 steps some worker's parameters are not finite any more"):
        run(having(compressor, topology=RingConfig()), explodes, np.zeros(3), 4, 6)


def test_replicas_begin_at_parameters_that_were_loaded_after_the_start():
    strategy = begun(having(TopK(ratio=0.1), topology=RingConfig()), 4, np.zeros(20))
    strategy.x += 7.0
    local_step(strategy, lambda worker, step, x: np.zeros_like(x), 1)
    assert torch.equal(strategy.local["replica"], strategy.x)
    assert torch.equal(strategy.x, torch.full_like(strategy.x, 7.0))


@pytest.mark.parametrize("communication", [AlwaysConfig(), WindowConfig(start=3), WindowConfig(start=3, stop=9)])
def test_rounds_in_which_nobody_talks_are_made_up_for(communication):
    gradient, x0 = quadratic(1, 4, 5), start(1, 5)
    strategy = having(Int8(), topology=RingConfig(), communication=communication).build()
    run(strategy, gradient, x0, 4, 12)
    assert close(strategy.local["flow"].numpy(), held(strategy))


@pytest.mark.parametrize("topology", [BaseGraphConfig(), RandomMatchingConfig(), OnePeerExponentialConfig()])
def test_peers_that_change_are_refused(topology):
    with pytest.raises(ValueError, match="choco needs the same peers in every round: use ring"):
        ChocoConfig(topology=topology).check_world(8)


def test_everybody_at_once_is_refused():
    with pytest.raises(ValueError, match=r"communication\.everybody must be false"):
        ChocoConfig(communication=WindowConfig(start=1, everybody=True))


@pytest.mark.parametrize("communication", [SometimesConfig(), WindowConfig(start=1, outside=0.2)])
def test_peers_that_hear_now_and_then_are_refused(communication):
    with pytest.raises(
        ValueError, match="all of a worker's peers to receive its message, or none: use always, budget, or window"
    ):
        ChocoConfig(communication=communication)


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: ChocoConfig(consensus_lr=0.0), "greater than 0"),
        (lambda: ChocoConfig(consensus_lr=1.5), "less than or equal to 1"),
        (lambda: having(PowerSGD()), "power_sgd is an all-reduce, and gossip has none: use int8"),
    ],
)
def test_arguments_out_of_bounds(make, message):
    with pytest.raises(ValueError, match=message):
        make()
