"""Federated learning: a server, and many clients with private data, a few of which take part in each round.

Begin with ``work.py``, which defines an algorithm as three pure functions; FedAvg and the others are in ``algorithms/``.
``rounds.py`` has the round loop, and ``config.py`` its settings. ``participation.py`` selects clients, ``curriculum.py`` orders
them and their samples, and ``link_compression.py`` compresses what is sent. ``ray_engine.py`` computes clients on Ray, and
``divergence.py`` detects a diverging loss. ``member.py`` and its drivers make rounds without a server. ``model_layout.py``
names the tensors in a vector, and ``vector_optimizer.py`` steps one by AdamW, Muon and the others. ``integer_state.py``
merges the tensors that have no mean.

These files see only flat vectors. ``disttrain.training.federated`` runs them on models and data.
"""

from disttrain.federated.algorithms import fedamd, fedavg, feddyn, fedpage, mifa, rerce, scallion  # registers them
from disttrain.federated.config import FederatedConfig as FederatedConfig
from disttrain.federated.rounds import BatchedEngine as BatchedEngine, Federation as Federation
from disttrain.federated.work import AlgorithmConfig as AlgorithmConfig, federated_algorithms as federated_algorithms

__all__ = ["AlgorithmConfig", "BatchedEngine", "FederatedConfig", "Federation", "federated_algorithms"]
