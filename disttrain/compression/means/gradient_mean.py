"""The interface by which ``compressed`` averages a step's gradients, and the mean that sends each parameter by itself.

`grouped_mean.py` has the other one, which fuses gradients into the messages of a plan.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression.base import is_built_in
from disttrain.compression.feedback.states import States
from disttrain.compression.means.compressed_mean import CompressedMean, CompressedMeanConfig
from disttrain.compression.messages.plan import MessagePlan
from disttrain.core.parameters import ParameterSlice
from disttrain.core.tensors import overwrite
from disttrain.worlds.messages import EMPTY_HEADER, Attendance, Header
from disttrain.worlds.world import World


class StepOptions(NamedTuple):
    """How the gradients of one step are exchanged."""

    is_compressed: bool = True
    """False in the warm-up."""
    may_be_unused: bool = False
    """Whether a parameter may have no gradient on any worker: see `compression/feedback/unused.py`."""
    scale: Tensor | float | None = None
    """A GradScaler's factor, if there is one. It is divided out during the exchange, so that it enters no state."""
    header: Header = EMPTY_HEADER
    """The metadata of an elastic run's message."""


class GradientMean(ABC):
    """A step is :meth:`begin_step`, :meth:`reduce` or :meth:`reduce_` until all parameters have come, and :meth:`end_step`.

    If the gradients were finite, :meth:`commit_step` follows. ``exchanges``, ``wire_bytes``, ``description``, the states and
    :meth:`adopt` are those of ``CompressedMean``.
    """

    options = StepOptions()

    @abstractmethod
    def begin_step(self, options: StepOptions) -> None:
        """Sets the ``options``."""

    @abstractmethod
    def reduce(self, params: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> list[Tensor]:
        """Returns the means ``[1, numel]`` of ``gradients [L, numel]``, which stay as they are."""

    @abstractmethod
    def reduce_(self, params: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> None:
        """Overwrites gradients by their means, at the latest in the call with the step's last ones."""

    @abstractmethod
    def end_step(self) -> tuple[Tensor, Attendance | None]:
        """Returns whether all gradients were finite, which nobody has read yet; and who has counted, unless all always do."""

    @abstractmethod
    def commit_step(self) -> None:
        """Keeps the step's new states."""

    @abstractmethod
    def load_server_errors(self, errors: Mapping[str, Tensor]) -> None:
        """Restores the servers' errors of a sharded process, which have zeros in the slices that others average."""

    def lose_estimates(self, row: int) -> None:  # noqa: B027
        """Resets a worker's estimate of the gradient to the shared one. Only an elastic run needs that."""

    def has_the_stacks_of(self, plan: MessagePlan) -> bool:
        return False

    def entries_by_kind(self) -> dict[str, Callable[[ParameterSlice], int]]:
        """Returns for each state how many entries a parameter has in it. Only a sharded worker that relays asks for this."""
        raise NotImplementedError

    def states_by_parameter(self) -> dict[str, States]:
        """Returns each kind of state for each parameter's shard. Only a process that sends its own shards asks for this."""
        raise NotImplementedError

    def load_states(self, states: Mapping[str, Mapping[str, Tensor]]) -> None:
        """The reverse of :meth:`states_by_parameter`, without the servers' errors."""
        raise NotImplementedError


class MeanByParameter(CompressedMean, GradientMean):
    """Sends a payload for each parameter on a ``lane``, as a hub and a sharded worker's leader need it."""

    def __init__(self, config: CompressedMeanConfig, lane: World) -> None:
        super().__init__(config)
        self._lane = lane
        self._finite_flags: list[Tensor] = []  # for each call of this step

    def begin_step(self, options: StepOptions) -> None:
        self.options = options
        self._finite_flags = []

    def reduce(self, params: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> list[Tensor]:
        means = self._means_of(params, gradients, overwrites=False)
        return [mean.to(gradient.dtype) for gradient, mean in zip(gradients, means, strict=True)]

    def reduce_(self, params: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> None:
        overwrite(gradients, self._means_of(params, gradients, overwrites=True))

    def _means_of(self, params: Sequence[ParameterSlice], gradients: Sequence[Tensor], overwrites: bool) -> list[Tensor]:
        """With ``overwrites``, the gradients' memory may be reused."""
        is_compressed, may_be_unused, scale, header = self.options
        unscaled = list(gradients)
        if scale is not None:
            unscaled = [gradient.to(self.dtype, copy=not overwrites) for gradient in gradients]
            overwrites = True
            torch._foreach_div_(unscaled, scale)
        if is_compressed:
            exchanged = self.exchange_update(self._lane, params, unscaled, header, may_be_unused, overwrites=overwrites)
        else:
            exchanged = self.exchange_plainly(self._lane, params, unscaled, header)
        means, finite, self._attendance = exchanged
        self._finite_flags.append(finite)
        if scale is not None:
            if not is_built_in(self.feedback):  # a user's rule might return its own states, which must not be scaled
                means = [tensor.clone() for tensor in means]
            torch._foreach_mul_(means, scale)
        return means

    def end_step(self) -> tuple[Tensor, Attendance]:
        return torch.stack(self._finite_flags).all(), self._attendance

    def commit_step(self) -> None:
        self.commit(self.options.header, self._attendance)

    def entries_by_kind(self) -> dict[str, Callable[[ParameterSlice], int]]:
        return {kind: partial(self.entries_in, kind) for kind in self.states}

    def load_server_errors(self, errors: Mapping[str, Tensor]) -> None:
        flat_errors = torch.zeros(1, self.layout.d, dtype=self.dtype, device="cpu")
        for param in (each for each in self.layout.params if each.name in errors):
            param.flat(flat_errors).copy_(errors[param.name])
        self.server_errors.restore(flat_errors)
