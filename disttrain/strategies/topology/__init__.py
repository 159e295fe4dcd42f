"""Topologies: who hears from whom in each round, as a pure function of the round's number, the same on every worker.

    topology = disttrain.strategies.topology.BaseGraphConfig().build(33)
    topology.round(t)           # a Mixing, for World.exchange: whom each worker hears from, and with what weight
    topology.period, topology.fan_out, topology.symmetric
    topology.round(t).matrix()  # dense, for inspection

docs/explanations/gossip.md says which one to take.
"""

from disttrain.strategies.topology.base import Mixing, Topology, TopologyConfig, check_keeps_mean, in_sites, topologies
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
    "in_sites",
    "topologies",
]
