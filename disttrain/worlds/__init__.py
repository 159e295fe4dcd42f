"""The workers that train together, and every byte between them."""

from disttrain.worlds.elastic_world import ElasticWorld
from disttrain.worlds.stacked_world import StackedWorld
from disttrain.worlds.torch_world import TorchWorld
from disttrain.worlds.world import MixingRound, World

__all__ = ["ElasticWorld", "MixingRound", "StackedWorld", "TorchWorld", "World"]
