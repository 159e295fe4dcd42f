"""The questions of a round whose answers need all of a worker's model. Everything else goes parameter by parameter."""

from collections.abc import Mapping
from typing import TypeVar

import torch
from torch import Tensor

from disttrain.optim import MatrixOptimizer
from disttrain.products import lengths
from disttrain.strategies.local_updates.fragments import Fragment
from disttrain.worlds.messages import length_of
from disttrain.worlds.world import World

Value = TypeVar("Value")
Deltas = dict[Tensor, tuple[Tensor, Tensor]]
"""A worker's own delta of each parameter, and the mean one."""


class Part:
    """This process's part of a worker's model. Here it is all of it; `driver/sharded/` has those of sharded models."""

    is_whole = True

    def of(self, fragments: list[Fragment]) -> list[Fragment]:
        """Returns what this process has of the whole model's fragments, at its places in the strategy's vector."""
        return fragments

    def agreed(self, value: Value) -> Value:
        """Returns the first process's value of something that depends on the clock."""
        return value

    def largest(self, own: Tensor) -> Tensor:
        return own

    def length(self, fragment: Fragment, vector: Tensor) -> Tensor:
        """Returns the length ``[1, 1]`` of the whole of a fragment's vector ``[1, d]``, without waiting for a GPU where it can.

        It is summed parameter by parameter, so that its last bits do not depend on the processes that keep these.
        """
        return lengths(torch.cat([lengths(unit.flat(vector)) for unit in fragment.layout.units], dim=1))

    def measure(self, number: int, vector: Tensor) -> tuple[float, int]:
        """Returns the length of a fragment's vector, and the number of its entries."""
        return length_of(vector), vector.numel()

    def for_overshoot(self, fragment: Fragment, mean: Tensor) -> Tensor:
        """Returns a vector from which ``Overshoot`` takes the sample of the whole mean."""
        return mean

    def joined(self, lane: World) -> World:
        """Returns the world in which a job's messages are those of the whole model."""
        return lane

    def at_their_momenta(
        self, deltas: Deltas, fragment: Fragment, optimizer: MatrixOptimizer, names: Mapping[Tensor, str]
    ) -> Deltas:
        """Takes this part's deltas of the parameters in ``names``. Returns those whose momenta are in this process."""
        return deltas
