"""Lets a strategy compute with its worker's whole model, although under sharding its vector has only a part of that.

Under FSDP, a process has only some of its worker's parameters. So a strategy asks ``world.part`` for whatever concerns the whole
model, such as a norm. Without sharding, most answers are trivial.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext

import torch
from torch import Tensor

from disttrain.core.parameters import Fragment, Layout, ParameterSlice
from disttrain.core.products import lengths
from disttrain.worlds.messages import length_of

Deltas = dict[Tensor, tuple[Tensor, Tensor]]
"""A worker's own delta of each parameter, and the mean one."""
FILLER = ""
"""The name of a dummy parameter with one zero, in a process that owns nothing of a fragment. So all run the same code."""


class ModelPart:
    """The part of a worker's model that this process's vector has. In this base class it is the whole; see `driver/sharded/`.

    A strategy calls these methods from the training thread, and never from a job. In a sharded worker they may be collectives, so
    all processes must make the same calls.
    """

    is_joined = False
    """Whether the worker's leader joins this process's message with those of its other processes: see `sharded_world.py`."""
    has_all_rows = True
    """False if the vector has FSDP's own shards, which are some rows of every matrix, and exchanges them as they are."""

    @property
    def restores_by_parameter(self) -> bool:
        """Whether a checkpoint of other workers gives this process its states parameter by parameter, so that they fit."""
        return self.is_joined or not self.has_all_rows

    def whole(self, layout: Layout) -> Layout:
        """Returns the layout of the worker's model, given that of the vector."""
        return layout

    def in_messages(self, layout: Layout, portions: list[Sequence[ParameterSlice]]) -> list[Sequence[ParameterSlice]]:
        """Returns the parameters of each message: the wanted ``portions``, or all, since a leader joins only whole vectors."""
        return [layout.params] if self.is_joined else portions

    def vector_for(self, fragments: list[Fragment], x: Tensor, layout: Layout) -> tuple[Tensor, Layout]:
        """Returns the vector and its layout for rounds in these ``fragments``. Under sharding, other fragments need another."""
        return x, layout

    def of(self, fragments: list[Fragment]) -> list[Fragment]:
        """Returns what this process has of the whole model's fragments, at its offsets in the vector."""
        return fragments

    def live(self, fragment: Fragment | None = None) -> AbstractContextManager[None]:
        """Context in which a strategy may read and change a fragment of its vector during a step; by default, all of it.

        Under sharding, the vector is a copy. This context fills it from FSDP's shards, and writes changes back at its end.
        """
        return nullcontext()

    def length(self, fragment: Fragment, vector: Tensor) -> Tensor:
        """Returns the norm ``[1, 1]`` of a fragment's vector ``[1, d]`` over all processes, if possible without a GPU sync.

        The norm is summed parameter by parameter, so that its last bits do not depend on the sharding.
        """
        return lengths(torch.cat([lengths(param.flat(vector)) for param in fragment.layout.params], dim=1))

    def measure(self, number: int, vector: Tensor) -> tuple[float, int]:
        """Returns the norm and the number of entries of fragment ``number``'s vector, over all processes."""
        return length_of(vector), vector.numel()

    def sample(self, fragment: Fragment, vector: Tensor, indices: Callable[[int], slice]) -> Tensor:
        """Returns entries ``[1, k]`` of a fragment's vector over all processes. ``indices`` maps its size to the chosen slice."""
        return vector[:, indices(vector.shape[1])]

    def norms(self, **vectors: Tensor) -> dict[str, float]:
        """Returns the vectors' norms, as metrics. Under sharding the result is empty, because they would need a collective."""
        return {name: float(lengths(vector)) for name, vector in vectors.items()}

    def to_momentum_owners(
        self, deltas: Deltas, fragment: Fragment, owners: Mapping[Tensor, Sequence[int]], names: Mapping[Tensor, str]
    ) -> Deltas:
        """Sends each parameter's deltas to the processes that have its optimizer's momentum, and returns those that arrive here.

        ``owners`` has the ranks of these processes. Only the parameters in ``names`` are sent.
        """
        return deltas
