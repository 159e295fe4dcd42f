"""Every round of every topology keeps the mean and brings the workers together, as fast as is known for its kind."""

import math
import tracemalloc

import numpy as np
import pytest
import torch
from hypothesis import given, strategies as st

from disttrain.strategies import topology as kinds
from disttrain.worlds import StackedWorld
from tests.strategies.topology.kinds import KINDS, ONE_WAY, exact_after, is_power_of_two, spectral_gap, topologies

rounds = st.integers(0, 200)
ALL = range(1, 65)


def rows(topology, seed=0):
    return np.random.default_rng(seed).standard_normal((topology.size, 3))


def distance(x):
    return np.linalg.norm(x - x.mean(0))


@given(topologies(), rounds)
def test_rounds_are_doubly_stochastic(topology, t):
    W = topology.round(t).matrix()
    assert W.shape == (topology.size, topology.size)
    assert W.dtype == np.float64
    assert W.min() >= 0
    assert np.abs(W.sum(0) - 1).max() <= 1e-12
    assert np.abs(W.sum(1) - 1).max() <= 1e-12


@pytest.mark.parametrize("kind", KINDS)
def test_a_number_of_workers_is_taken_or_refused_with_the_reason_and_a_way_out(kind):
    make, accepts = KINDS[kind]
    for n in ALL:
        if accepts(n):
            assert make(n).size == n
        else:
            with pytest.raises(ValueError, match=rf"needs .*{n}.*use .*base_graph"):
                make(n)


@given(topologies(), rounds)
def test_symmetric_to_the_last_bit_where_it_says_so(topology, t):
    W = topology.round(t).matrix()
    off_diagonal = W - np.diag(np.diag(W))
    if topology.symmetric:
        assert np.array_equal(off_diagonal, off_diagonal.T)


@pytest.mark.parametrize("kind", KINDS)
def test_only_the_exponential_graphs_are_one_way(kind):
    make, accepts = KINDS[kind]
    assert all(make(n).symmetric != (kind in ONE_WAY) for n in range(5, 65) if accepts(n))


@given(topologies({"random_matching", "base_graph"}), rounds)
def test_in_a_matching_a_partners_partner_is_oneself(topology, t):
    senders = topology.round(t).senders
    assert senders.shape[1] == (topology.size > 1)
    for partner in senders.T:
        assert torch.equal(partner[partner], torch.arange(topology.size))


@given(st.sampled_from(sorted(KINDS)), st.integers(1, 64), rounds)
def test_every_worker_makes_the_same_rounds(kind, n, t):
    make, accepts = KINDS[kind]
    if accepts(n):
        mine, others = make(n).round(t), make(n).round(t)
        assert torch.equal(mine.senders, others.senders)
        assert torch.equal(mine.weights, others.weights)


@given(topologies(), rounds)
def test_rounds_come_again_after_a_period(topology, t):
    if topology.period is not None:
        assert np.array_equal(topology.round(t).matrix(), topology.round(t + topology.period).matrix())


@given(topologies(), rounds)
def test_a_rounds_degree_is_the_most_that_a_worker_hears(topology, t):
    W = topology.round(t).matrix()
    received = ((W != 0) & ~np.eye(topology.size, dtype=bool)).sum(1).max()
    assert received == topology.round(t).degree <= topology.fan_out


@given(topologies(), rounds)
def test_flows_are_the_matrix_product(topology, t):
    world, mixing, x = StackedWorld(topology.size), topology.round(t), torch.from_numpy(rows(topology))
    received = world.exchange(x, mixing)
    mixed = x + (mixing.weights[..., None] * (received - x[:, None])).sum(1)
    assert np.abs(mixed.numpy() - topology.round(t).matrix() @ x.numpy()).max() <= 1e-12


@given(topologies(set(KINDS) - ONE_WAY), rounds)
def test_both_ends_of_a_link_add_opposite_amounts_to_the_last_bit(topology, t):
    receivers, senders, weights = topology.round(t).links
    x = rows(topology)
    flows = {(i, j): w * (x[j] - x[i]) for i, j, w in zip(receivers, senders, weights, strict=True)}
    assert all(np.array_equal(flow, -flows[j, i]) for (i, j), flow in flows.items())


@given(topologies(), rounds)
def test_the_mean_stays_and_the_distance_shrinks_by_the_gap(topology, t):
    x, W = rows(topology), topology.round(t).matrix()
    mixed, gap = W @ x, 1 - np.linalg.norm(W - 1 / len(W), ord=2)
    assert np.abs(mixed.mean(0) - x.mean(0)).max() <= 1e-12
    assert distance(mixed) <= (1 - gap) * distance(x) + 1e-12
    assert (mixed.min(0) >= x.min(0) - 1e-12).all()
    assert (mixed.max(0) <= x.max(0) + 1e-12).all()


@given(topologies(set(KINDS) - {"random_matching"}, most=32))
def test_a_periods_gap_is_between_0_and_1_and_positive_since_all_are_connected(topology):
    assert 0 < spectral_gap(topology) <= 1


@pytest.mark.parametrize("kind", KINDS)
def test_one_worker_is_alone_and_of_one_mind(kind):
    topology = KINDS[kind][0](1)
    assert topology.round(5).matrix().tolist() == [[1.0]]
    assert topology.round(5).senders.shape == (1, 0)
    assert (spectral_gap(topology), exact_after(topology), topology.fan_out) == (1, 0, 0)


@pytest.mark.parametrize("kind", sorted(set(KINDS) - {"edges"}))
def test_two_workers_have_their_mean_after_one_round(kind):
    make, accepts = KINDS[kind]
    if accepts(2):
        topology = make(2)
        assert topology.round(0).matrix().tolist() == [[0.5, 0.5], [0.5, 0.5]]
        assert exact_after(topology) == 1


GAPS = {  # for each kind, some numbers of workers, and the formula
    "ring": ((*range(3, 20), 64), lambda n: 2 / 3 * (1 - math.cos(2 * math.pi / n))),
    "hypercube": ([2**p for p in range(1, 7)], lambda n: 2 / (math.log2(n) + 1)),
    "exponential": (range(2, 65, 6), lambda n: 2 / (math.ceil(math.log2(n)) + 1)),
    "star": ((*range(3, 20), 64), lambda n: 1 / n),
    "complete": ((1, 2, 3, 17, 64), lambda n: 1),
}


@pytest.mark.parametrize("kind", GAPS)
def test_spectral_gaps_are_the_known_ones(kind):
    sizes, gap = GAPS[kind]
    for n in sizes:
        assert spectral_gap(KINDS[kind][0](n)) == pytest.approx(gap(n), abs=1e-10)


def test_a_torus_gap_is_that_of_its_longer_side():
    for n, m in [(16, 4), (20, 5), (32, 8), (64, 8), (128, 16)]:
        assert spectral_gap(KINDS["torus"][0](n)) == pytest.approx(2 / 5 * (1 - math.cos(2 * math.pi / m)), abs=1e-10)


@pytest.mark.parametrize(
    ("kind", "n", "gap"),
    [("ring", 8, 0.19526), ("ring", 64, 0.00321), ("torus", 128, 0.03045), ("torus", 32, 0.11716),
     ("exponential", 5, 0.750), ("exponential", 33, 0.3922)],
)  # fmt: skip
def test_spectral_gaps_are_those_that_were_measured_elsewhere(kind, n, gap):
    assert spectral_gap(KINDS[kind][0](n)) == pytest.approx(gap, abs=5e-6 if gap < 0.2 else 5e-5)


@pytest.mark.parametrize("n", ALL)
def test_one_peer_exponential_is_exact_for_powers_of_two_and_for_no_other(n):
    topology = kinds.OnePeerExponentialConfig().build(n)
    assert topology.period == max(1, math.ceil(math.log2(n)))
    assert (exact_after(topology) is not None) == is_power_of_two(n)
    if is_power_of_two(n):
        assert exact_after(topology) == math.log2(n)


@pytest.mark.parametrize("n", [6, 12, 24])
def test_what_one_peer_exponential_leaves_elsewhere(n):
    assert 1 - spectral_gap(kinds.OnePeerExponentialConfig().build(n)) == pytest.approx(0.21, abs=0.01)


@pytest.mark.parametrize(("kind", "n"), [("ring", 5), ("torus", 9), ("hypercube", 4), ("star", 3), ("exponential", 6)])
def test_static_graphs_are_never_exact(kind, n):
    assert exact_after(KINDS[kind][0](n)) is None


def test_the_complete_graph_is_an_all_reduce():
    assert exact_after(kinds.CompleteConfig().build(7)) == 1
    assert np.abs(kinds.CompleteConfig().build(7).round(0).matrix() - 1 / 7).max() <= 1e-15


@pytest.mark.parametrize("n", [5, 8, 32])
def test_random_matchings_contract_as_expected(n):
    topology, num_rounds = kinds.RandomMatchingConfig().build(n, seed=1), 2000
    x = np.random.default_rng(0).standard_normal(n)
    left = np.array([distance(topology.round(t).matrix() @ x) ** 2 for t in range(num_rounds)]) / distance(x) ** 2
    expected = (n - 2) / (2 * (n - 1)) if n % 2 == 0 else 1 / 2
    assert abs(left.mean() - expected) <= 3 * left.std() / math.sqrt(num_rounds)


def test_random_matchings_pair_everybody_with_everybody_equally_often():
    topology, num_rounds = kinds.RandomMatchingConfig().build(6), 3000
    met = sum(topology.round(t).matrix() for t in range(num_rounds)) * 2
    times = met[np.triu_indices(6, 1)]
    deviation = math.sqrt(num_rounds * 1 / 5 * 4 / 5)
    assert np.abs(times - num_rounds / 5).max() <= 4 * deviation


def test_random_matchings_differ_by_round_and_by_seed():
    first = kinds.RandomMatchingConfig().build(16, seed=0)
    assert not np.array_equal(first.round(0).matrix(), first.round(1).matrix())
    assert not np.array_equal(first.round(0).matrix(), kinds.RandomMatchingConfig().build(16, seed=1).round(0).matrix())


def test_random_matchings_never_change():
    assert kinds.RandomMatchingConfig().build(8, seed=7).round(3).senders.flatten().tolist() == [1, 0, 5, 6, 7, 2, 3, 4]


def test_a_torus_is_nearly_a_square():
    assert set(KINDS["torus"][0](12).round(0).senders[5].tolist()) == {1, 4, 6, 9}


@pytest.mark.parametrize("kind", sorted(set(KINDS) - {"star", "complete"}))
def test_thousands_of_workers_cost_a_few_numbers_each(kind):
    tracemalloc.start()
    topology = KINDS[kind][0](4096)
    for t in range(3):
        assert topology.round(t).senders.shape == topology.round(t).weights.shape
        assert topology.round(t).senders.shape[1] <= 12
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak_bytes < 4096**2 * 8 / 8  # an eighth of one dense matrix
