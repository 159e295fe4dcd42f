"""Federated training: a server, and many clients with data of their own, few of which take part in a round.

A round, from the outside in::

    section.py        the settings of a run
    rounds.py         the round loop: ask, compute, decide, aggregate, keep. ray_engine.py: computes clients on a Ray cluster
    participation.py  which clients are asked and which answer; curriculum.py: with easy clients or samples first
    work.py           an algorithm as three pure functions, and what it can ask of clients. The algorithms are in algorithms/
    links.py          compression of both ways, with error feedback
    decentralized.py  rounds without a server. member.py: what each member does then

``disttrain.training.simulation.federated`` is the run around them: it trains a config's model on a config's data.
``disttrain.training.consortium`` makes the same rounds between real sites.
"""

from disttrain.federated.algorithms import fedamd, fedavg, feddyn, fedpage, mifa, rerce, scallion  # registers them
from disttrain.federated.config import FederatedConfig as FederatedConfig
from disttrain.federated.rounds import BatchedEngine as BatchedEngine, Federation as Federation
from disttrain.federated.work import AlgorithmConfig as AlgorithmConfig, federated_algorithms as federated_algorithms

__all__ = ["AlgorithmConfig", "BatchedEngine", "FederatedConfig", "Federation", "federated_algorithms"]
