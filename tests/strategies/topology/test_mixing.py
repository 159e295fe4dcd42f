"""Graphs of any shape mix, and what is left of a round without the dead still keeps the mean of the living."""

import numpy as np
import pytest
import torch
from hypothesis import given, strategies as st

from disttrain.strategies.topology import EdgesConfig
from disttrain.strategies.topology.base import Mixing
from disttrain.strategies.topology.kinds import metropolis
from tests.strategies.topology.kinds import KINDS, ONE_WAY, spectral_gap, topologies


def mixed(n, edges):
    """A graph that need not be connected."""
    return metropolis("edges", n, np.array(edges, np.int64).reshape(-1, 2))


@st.composite
def graphs(draw):
    """A random graph of 1 to 24 workers, connected or not, and its number of workers and its edges."""
    import networkx as nx  # takes a second

    n, seed = draw(st.integers(1, 24)), draw(st.integers(0, 2**32 - 1))
    graph = nx.gnp_random_graph(n, draw(st.floats(0, 1)), seed=seed)
    return graph, n, list(graph.edges())


@given(graphs())
def test_metropolis_weights_are_those_of_the_degrees(case):
    graph, n, edges = case
    W = mixed(n, edges).round(0).matrix()
    expected = np.zeros((n, n))
    for i, j in edges:
        expected[i, j] = expected[j, i] = 1 / (1 + max(graph.degree[i], graph.degree[j]))
    off_diagonal = W - np.diag(np.diag(W))
    assert np.array_equal(off_diagonal, expected)
    assert np.abs(W.sum(0) - 1).max() <= 1e-12
    assert (np.diag(W) > 0).all()


@given(graphs())
def test_a_graph_has_a_gap_if_and_only_if_it_is_connected(case):
    import networkx as nx

    graph, n, edges = case
    topology = mixed(n, edges)
    assert (spectral_gap(topology) > 1e-10) == nx.is_connected(graph)


@given(graphs(), st.randoms(use_true_random=False))
def test_relabelled_workers_mix_the_same(case, random):
    _, n, edges = case
    to = random.sample(range(n), n)
    relabelled = mixed(n, [(to[j], to[i]) for i, j in random.sample(edges, len(edges))])
    assert np.abs(relabelled.round(0).matrix()[np.ix_(to, to)] - mixed(n, edges).round(0).matrix()).max() <= 1e-15


@pytest.mark.parametrize("edge", [[0, 0], [0, 3], [-1, 0], [0, 1, 2], [0]])
def test_edges_that_are_none_are_refused_by_name(edge):
    with pytest.raises(ValueError, match=rf"two different workers, 0 to 2, got \[{', '.join(map(str, edge))}\]"):
        EdgesConfig(edges=[[0, 1], edge]).build(3)


def test_an_edge_given_twice_counts_once():
    assert np.array_equal(mixed(3, [(0, 1), (1, 0), (1, 2)]).round(0).matrix(), mixed(3, [(1, 2), (0, 1)]).round(0).matrix())


@given(topologies(set(KINDS) - ONE_WAY), st.integers(0, 200), st.data())
def test_without_the_dead_a_round_is_doubly_stochastic_on_the_living(topology, t, data):
    n = topology.size
    alive = np.array(data.draw(st.lists(st.booleans(), min_size=n, max_size=n).filter(any)))
    whole = topology.round(t)
    rest = whole.only(torch.from_numpy(alive[:, None] & alive[whole.senders.numpy()]))
    W, left = whole.matrix(), rest.matrix()
    living = left[np.ix_(alive, alive)]
    assert left.min() >= 0
    assert rest.is_symmetric
    assert np.abs(living.sum(0) - 1).max() <= 1e-12
    assert np.abs(living.sum(1) - 1).max() <= 1e-12
    assert np.array_equal(left[~alive], np.eye(n)[~alive])
    assert np.array_equal(left[:, ~alive], np.eye(n)[:, ~alive])
    between_the_living = np.outer(alive, alive) & ~np.eye(n, dtype=bool)
    assert np.array_equal(left[between_the_living], W[between_the_living])
    assert rest.senders.shape == whole.senders.shape


def test_a_round_that_is_symmetric_but_for_its_weights_is_not():
    senders = torch.tensor([[1], [0]])
    assert Mixing(senders, torch.tensor([[0.5], [0.5]])).is_symmetric
    assert not Mixing(senders, torch.tensor([[0.5], [0.25]])).is_symmetric
    assert not Mixing(torch.tensor([[1], [2], [0]]), torch.full((3, 1), 0.5)).is_symmetric
