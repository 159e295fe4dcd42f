"""Topologies: who receives from whom in each round of gossip. Each is a pure function of the round, the same on every worker.

    topology = disttrain.strategies.topology.BaseGraphConfig().build(33)
    topology.round(t)           # a Mixing, for World.exchange: each worker's senders, and their weights
    topology.period, topology.fan_out, topology.symmetric
    topology.round(t).matrix()  # dense, for inspection

`base.py` has the interface, and `kinds.py` the graphs. `docs/algorithms.md` says which graph to take.
"""

from disttrain.strategies.topology.base import Mixing, Topology, TopologyConfig, check_keeps_mean, topologies
from disttrain.strategies.topology.kinds import (
    BaseGraphConfig,
    CompleteConfig,
    EdgesConfig,
    ExponentialConfig,
    HypercubeConfig,
    OnePeerExponentialConfig,
    RandomMatchingConfig,
    RandomPushConfig,
    RingConfig,
    StarConfig,
    TorusConfig,
)

__all__ = [
    "BaseGraphConfig",
    "CompleteConfig",
    "EdgesConfig",
    "ExponentialConfig",
    "HypercubeConfig",
    "Mixing",
    "OnePeerExponentialConfig",
    "RandomMatchingConfig",
    "RandomPushConfig",
    "RingConfig",
    "StarConfig",
    "Topology",
    "TopologyConfig",
    "TorusConfig",
    "check_keeps_mean",
    "topologies",
]
