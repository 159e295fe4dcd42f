"""Finds gradients that are far larger than usual, so that they enter no state of error feedback.

A loop clips or skips such a spike after the exchange. A state that had taken it in would bring it back for dozens of steps, and
estimates would keep its rounding error for ever. So a spike is sent like any gradient, but the status byte of its payload marks
it. All workers then leave that parameter's states as they are, as they do if a gradient is not finite.

Each worker has a limit for the norm of each parameter's gradient. A gradient of zeros, as of an unused parameter, leaves it
unchanged. The first gradient that is not zero sets it, and so is no spike at any size below :data:`LARGEST_NORM`.

In ordinary training, a parameter with a small gradient now and then has one of twenty times its norm. No loop clips that. So a
gradient may exceed its limit by a factor of up to :data:`LEEWAY`, as long as it stays below the recent norm of all parameters
together.
"""

from collections.abc import Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from disttrain.core.parameters import Layout, ParameterSlice

NORM_LIMIT = "norm_limit"
"""The name of the state."""
SPIKE_FACTOR = 10.0
"""The limit is this multiple of the recent norms."""
LEEWAY = 10.0
"""The factor by which a small gradient may exceed its limit."""
FASTEST_FALL = 0.9
FASTEST_RISE = 2.0
"""The factors by which a limit can change in a step. Gradients that grow a thousandfold for good pass after seven steps."""
LARGEST_NORM = 1e15
"""The sums and squares of states stay finite below it."""


class SpikeGuard:
    """Keeps the ``limits [L, parameters]`` of this process's L workers. Zero stands for a limit that is not set yet."""

    def __init__(self, layout: Layout, rows: int, like: Tensor) -> None:
        self.limits = like.new_zeros(rows, len(layout.params))
        self._columns = {param.name: column for column, param in enumerate(layout.params)}
        self._norms: dict[str, Tensor] = {}  # this step's norms [L], by a parameter's name
        self._widened: tuple[int, Tensor] | None = None  # the cache of _with_leeway(), after the `_version` of its limits

    def are_spike_free(self, params: Sequence[ParameterSlice], gradients: Tensor) -> Tensor:
        """Returns booleans ``[c, L]`` for the ``gradients [c, L, d]`` of c parameters, without waiting for a GPU."""
        norms = torch.linalg.vector_norm(gradients, dim=-1, dtype=self.limits.dtype)
        self._norms.update(zip([param.name for param in params], norms, strict=True))
        widened = self._with_leeway()
        own = [widened[:, self._columns[param.name]] for param in params]
        limits = own[0][None] if len(own) == 1 else torch.stack(own)
        are_spike_free: Tensor = norms <= limits  # which is false for NaN
        return are_spike_free

    def _with_leeway(self) -> Tensor:
        """Returns the limits, raised towards the recent norm of all parameters by a factor of :data:`LEEWAY` at most.

        Only :meth:`advance` fills the cache. During a step, another GPU stream could read it before it is computed.
        """
        if self._widened is not None:
            version, widened = self._widened
            if version == self.limits._version:  # torch counts writes in place, so restoring a state ends the cache
                return widened
        total_norm = torch.linalg.vector_norm(self.limits, dim=1, keepdim=True) / SPIKE_FACTOR
        return _or_largest(total_norm.clamp(self.limits, LEEWAY * self.limits)).clamp_(max=LARGEST_NORM)

    def advance(self) -> None:
        """Lets the limits follow the gradients of a finite step."""
        if not self._norms:
            return
        unseen = self.limits.new_zeros(len(self.limits))
        norms = torch.stack([self._norms.get(name, unseen) for name in self._columns], dim=1)
        self._norms = {}
        lowest = FASTEST_FALL * self.limits
        highest = (FASTEST_RISE * _or_largest(self.limits)).clamp_(max=LARGEST_NORM)
        torch.where(norms > 0, (SPIKE_FACTOR * norms).clamp_(lowest, highest), self.limits, out=self.limits)
        self._widened = self.limits._version, self._with_leeway()


def _or_largest(limits: Tensor) -> Tensor:
    """Replaces the limits that are not set yet by :data:`LARGEST_NORM`."""
    return F.threshold(limits, 0.0, LARGEST_NORM)
