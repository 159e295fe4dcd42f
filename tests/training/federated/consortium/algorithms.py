"""The built-in federated algorithms, and the settings that tests give them."""

from disttrain.federated import federated_algorithms

SETTINGS = {
    "scafcom": ["federated.algorithm.compressor={name: top_k, ratio: 0.1}"],
    "scallion": ["federated.algorithm.compressor.name=qsgd"],
    "fedprox": ["federated.ordering.name=curriculum", "federated.participation.name=cyclic", "schedule.name=wsd"],
}
BUILT_IN = [name for name in federated_algorithms.names() if federated_algorithms[name].__module__.startswith("disttrain.")]
