"""Advice for names that people try as a strategy or an optimizer, but that are something else, or have another name here.

Importing this module installs it in both registries, which add it to their error for an unknown name. "" means no advice.
"""

from disttrain.compression.base import compressors
from disttrain.optim import optimizers
from disttrain.strategies.base import strategies

FEDERATED_ALGORITHMS = (
    "fedadagrad",
    "fedadam",
    "fedamd",
    "fedamd_sequential",
    "fedavg",
    "fedavgm",
    "feddyn",
    "fedpage",
    "fedprox",
    "fedyogi",
    "mifa",
    "rerce",
    "rerce_continual",
    "scafcom",
    "scaffold",
    "scallion",
)
"""The names in ``disttrain.federated``, which the core does not import. A test compares them."""
OTHER_WORDS = {
    "modest": "MoDeST is a federated run without a server: set federated.decentralized={}, and run `disttrain federated`",
    "powersgd": "it is a compressor: write strategy.name=compressed strategy.compressor.name=power_sgd",
    "fsdp": "it is a way to shard each worker's model: write training.sharding=fsdp",
    "zero": "write training.sharding=fsdp, or for groups of workers strategy.inner=zero1",
    "error_feedback": "use strategy.name=quantized strategy.bits=2, or for those papers' rules econtrol or ef21",
    "single_merge": "use strategy.name=gossip",
}


def for_a_strategy(given: str) -> str:
    name = given.lower().replace("-", "_")
    if name in strategies.names():
        return f'did you mean "{name}"?'
    if name in FEDERATED_ALGORITHMS:
        return f"it is a federated algorithm: write federated.algorithm.name={name}, and run `disttrain federated`"
    if name in optimizers.names():
        return f"it is an optimizer, and works with any strategy: write optimizer.name={name}"
    if name in compressors.names():
        return f"it is a compressor: write strategy.name=compressed strategy.compressor.name={name}"
    return OTHER_WORDS.get(name, "")


def for_an_optimizer(given: str) -> str:
    name = given.lower().replace("-", "_")
    if name in strategies.names():
        return f"it is a strategy, and works with any optimizer: write strategy.name={name}"
    return for_a_strategy(name) if name in FEDERATED_ALGORITHMS else ""


strategies.hints = for_a_strategy
optimizers.hints = for_an_optimizer
