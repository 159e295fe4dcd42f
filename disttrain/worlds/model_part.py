"""Answers a strategy's questions about all of its worker's model, of which its vector may have only a part."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor

from disttrain.core.parameters import Fragment, Layout
from disttrain.core.products import lengths
from disttrain.worlds.messages import length_of

Deltas = dict[Tensor, tuple[Tensor, Tensor]]
"""A worker's own delta of each parameter, and the mean one."""
FILLER = ""
"""The name of one entry that stays zero, in a process that keeps nothing of a fragment. So all go through the same code."""


class ModelPart:
    """The part of a worker's model in this process's vector. Here it is all of it; `driver/sharded/` has the other kinds.

    A strategy calls these methods from the loop's thread, and never from a job.
    """

    is_joined = False
    """Whether a message of this process is joined with those of others, before it leaves the worker."""
    has_all_rows = True
    """Whether the worker's messages have whole matrices. Otherwise other workers exchange the other rows."""

    def whole(self, layout: Layout) -> Layout:
        """Returns the layout of the worker's model, given that of the vector."""
        return layout

    def of(self, fragments: list[Fragment]) -> list[Fragment]:
        """Returns what this process has of the whole model's fragments, at its places in the vector."""
        return fragments

    def live(self, fragment: Fragment | None = None) -> AbstractContextManager[None]:
        """Context in which a strategy may read and change a fragment of its vector during a step; by default, all of it."""
        return nullcontext()

    def length(self, fragment: Fragment, vector: Tensor) -> Tensor:
        """Returns the length ``[1, 1]`` of the whole of a fragment's vector ``[1, d]``, without waiting for a GPU where it can.

        It is summed parameter by parameter, so that its last bits do not depend on the processes that keep these.
        """
        return lengths(torch.cat([lengths(unit.flat(vector)) for unit in fragment.layout.units], dim=1))

    def measure(self, number: int, vector: Tensor) -> tuple[float, int]:
        """Returns the length of the whole of a fragment's vector, and the number of its entries."""
        return length_of(vector), vector.numel()

    def sample(self, fragment: Fragment, vector: Tensor, places: Callable[[int], slice]) -> Tensor:
        """Returns some entries ``[1, k]`` of the whole of a fragment's vector. ``places`` chooses them, given their number."""
        return vector[:, places(vector.shape[1])]

    def norms(self, **vectors: Tensor) -> dict[str, float]:
        """Returns the lengths of whole vectors, as metrics; none if that would need other processes."""
        return {name: float(lengths(vector)) for name, vector in vectors.items()}

    def at_their_momenta(
        self, deltas: Deltas, fragment: Fragment, owners: Mapping[Tensor, Sequence[int]], names: Mapping[Tensor, str]
    ) -> Deltas:
        """Takes this part's deltas of the parameters in ``names``. Returns those whose momenta this process owns."""
        return deltas
