"""Topologies by name: what a config builds, and what it refuses before anybody trains."""

import numpy as np
import pytest
from pydantic import ValidationError

from disttrain.strategies import topology as kinds
from disttrain.strategies.topology import TopologyConfig, topologies
from tests.strategies.topology.kinds import exact_after

PATH = [[0, 1], [1, 2]]


def config(name, **settings):
    return TopologyConfig.model_validate({"name": name, **settings})


def test_all_kinds_have_a_name():
    assert set(topologies.names()) == {
        *("ring", "torus", "hypercube", "exponential", "one_peer_exponential"),
        *("random_matching", "random_push", "base_graph", "star", "complete", "edges"),
    }


def test_settings_reach_the_topology():
    assert config("base_graph", k=3).build(16).period == 2


def test_matchings_are_drawn_from_the_runs_seed():
    drawn = config("random_matching").build(16, seed=5)
    assert np.array_equal(drawn.round(2).matrix(), kinds.RandomMatchingConfig().build(16, seed=5).round(2).matrix())


def test_a_base_graph_is_exact_for_every_number_of_workers():
    default = config("base_graph")
    assert all(exact_after(default.build(n)) is not None for n in range(1, 65))


@pytest.mark.parametrize(
    ("name", "size", "message"),
    [
        ("hypercube", 6, "hypercube needs a power of two of workers, got 6: use base_graph"),
        ("torus", 7, "7 workers have none: use a ring, or base_graph"),
    ],
)
def test_so_many_workers_are_refused_with_what_is_allowed(name, size, message):
    with pytest.raises(ValueError, match=message):
        config(name).build(size)


def test_a_graph_in_pieces_is_refused_with_two_workers_that_never_meet():
    with pytest.raises(ValueError, match="leave worker 3 without any path to worker 0: join them"):
        config("edges", edges=[*PATH, [3, 4]]).build(5)


@pytest.mark.parametrize(("name", "settings"), [("base_graph", {"k": 0}), ("edges", {})])
def test_settings_that_make_no_sense_are_refused(name, settings):
    with pytest.raises(ValidationError):
        config(name, **settings)
