"""All kinds of topologies, and the numbers of workers that each accepts."""

from functools import partial
from itertools import accumulate

import numpy as np
from hypothesis import strategies as st

from disttrain.strategies import topology as kinds


def always(n):
    return True


def is_power_of_two(n):
    return n & (n - 1) == 0


def has_two_sides(n):
    return n == 1 or any(n % side == 0 for side in range(2, n))


def path(n):
    return kinds.EdgesConfig(edges=[[i, i + 1] for i in range(n - 1)]).build(n)


KINDS = {
    "ring": (kinds.RingConfig().build, always),
    "torus": (kinds.TorusConfig().build, has_two_sides),
    "hypercube": (kinds.HypercubeConfig().build, is_power_of_two),
    "exponential": (kinds.ExponentialConfig().build, always),
    "one_peer_exponential": (kinds.OnePeerExponentialConfig().build, always),
    "random_matching": (partial(kinds.RandomMatchingConfig().build, seed=3), always),
    "base_graph": (kinds.BaseGraphConfig().build, always),
    "base_graph, k=2": (kinds.BaseGraphConfig(k=2).build, always),
    "base_graph, k=3": (kinds.BaseGraphConfig(k=3).build, always),
    "star": (kinds.StarConfig().build, always),
    "complete": (kinds.CompleteConfig().build, always),
    "edges": (path, always),
}
ONE_WAY = {"exponential", "one_peer_exponential"}


def products(topology):
    """The products of the first 0, 1, 2, … rounds of a period, or of one drawn round."""
    matrices = (topology.round(t).matrix() for t in range(topology.period or 1))
    return list(accumulate(matrices, lambda P, W: W @ P, initial=np.eye(topology.size)))


def spectral_gap(topology):
    """1 − ‖P − J‖₂ of the product P of one period's rounds, or of one drawn round; 0 if it does not connect all."""
    return float(np.clip(1 - np.linalg.norm(products(topology)[-1] - 1 / topology.size, ord=2), 0, 1))


def exact_after(topology):
    """The number of rounds, from round 0, that give everybody the exact mean; None: a period's rounds do not."""
    return next((t for t, P in enumerate(products(topology)) if np.abs(P - 1 / topology.size).max() <= 1e-10), None)


@st.composite
def topologies(draw, names=frozenset(KINDS), most=64):
    """A topology of one of these kinds, of 1 to ``most`` workers."""
    make, accepts = KINDS[draw(st.sampled_from(sorted(names)))]
    return make(draw(st.integers(1, most).filter(accepts)))
