"""Hands the gradients of a backward pass to a strategy as they appear, so that their exchange overlaps with backward.

The hooks of DDP and FSDP add gradients here. Once there are enough, a job begins to replace them by the workers' means. Jobs run
in order, in the background queue of the strategy's communicator, its ``Lane``.
"""

from collections.abc import Sequence
from functools import partial, update_wrapper

import torch
from torch import Tensor

from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.core.tensors import overwrite
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import ReducesInPlace
from disttrain.worlds.world import InFlight, Lane

MOST_JOBS = 64
"""A large model's gradients are divided into about this many jobs."""
LEAST_ENTRIES = 2**18
"""The minimum number of entries in a job, except for the last one."""


def least_entries(layout: Layout) -> int:
    """Returns how many entries of gradients are collected for a job. Each job costs host time and kernel launches."""
    all_entries = layout.d
    return max(LEAST_ENTRIES, all_entries // MOST_JOBS)


class GradientJobs:
    """One pass's jobs. Nobody may touch a gradient until the job that :meth:`finish` returns is done.

    A gradient whose ``param`` is None is unknown to the strategy, and gets the plain mean. All workers must add the same
    gradients in the same portions, from one thread at a time.

    Args:
        factor: multiplies the gradients before the exchange.
        is_whole_pass: whether all of the step's gradients come through this object. If not, the strategy must know none of them.
    """

    def __init__(self, strategy: Strategy, lane: Lane, factor: float = 1.0, is_whole_pass: bool = True) -> None:
        self._strategy = strategy
        self._lane = lane
        self._like = strategy.x  # the flat parameters, which here only give a dtype and a device
        self._factor = factor
        self._is_whole_pass = is_whole_pass
        self._added: set[str] = set()
        self._min_entries = least_entries(strategy.layout)
        self._collected: list[tuple[ParameterSlice | None, Tensor]] = []  # the gradients for the next job
        self._collected_entries = 0
        self._copies: list[tuple[Tensor, Tensor]] = []  # of gradients that are not contiguous; only jobs use this list
        is_without_a_thread = lane.runs_inline  # as under nccl
        if is_whole_pass and is_without_a_thread and isinstance(strategy, ReducesInPlace):
            strategy.before_the_first_job()

    def add(self, params: Sequence[ParameterSlice | None], gradients: Sequence[Tensor]) -> None:
        """Takes gradients in their parameters' shapes. The caller keeps them alive."""
        self._collect(params, gradients)
        if self._collected_entries >= self._min_entries:
            self._start(is_last=False)

    def has_any(self, params: Sequence[ParameterSlice | None]) -> bool:
        return any(param.name in self._added for param in params if param is not None)

    def finish(self) -> InFlight:
        """Starts the last job. After a whole pass, the strategy gets zeros for those of its parameters that have not come."""
        if self._is_whole_pass and self._strategy.gradients is not None:  # None: the strategy has no reduction of its own
            missing = [param for param in self._strategy.layout.params if param.name not in self._added]
            self._collect(missing, [self._like.new_zeros(param.shape) for param in missing])
        return self._start(is_last=True)

    def _collect(self, params: Sequence[ParameterSlice | None], gradients: Sequence[Tensor]) -> None:
        self._collected += zip(params, gradients, strict=True)
        self._collected_entries += sum(gradient.numel() for gradient in gradients)
        self._added.update(param.name for param in params if param is not None)

    def _start(self, is_last: bool) -> InFlight:
        collected = self._collected
        self._collected = []
        self._collected_entries = 0
        # Unlike a job's arguments, the gradients may be overwritten: the caller leaves them alone until the last job is done.
        return self._lane.start(update_wrapper(partial(self._reduce, collected, is_last), self._reduce))

    def _reduce(self, collected: Sequence[tuple[ParameterSlice | None, Tensor]], is_last: bool) -> Tensor:
        flattened = [(param, self._flatten(gradient)) for param, gradient in collected]
        if flattened and self._factor != 1:
            torch._foreach_mul_([flat for _, flat in flattened], self._factor)
        params = [param for param, _ in flattened if param is not None]
        known = [flat for param, flat in flattened if param is not None]
        if params and isinstance(self._strategy, ReducesInPlace):
            self._strategy.reduce_in_place(params, known)
        elif params:
            overwrite(known, self._strategy.reduce(params, known))
        unknown = [flat for param, flat in flattened if param is None]
        if unknown:
            mean = self._lane.mean(torch.cat(unknown, dim=1))
            overwrite(unknown, mean.split([flat.shape[1] for flat in unknown], dim=1))
        if is_last:  # the strategy may have held back gradients of earlier jobs until now
            for gradient, flat in self._copies:
                gradient.copy_(flat.view(gradient.shape))
        return self._like.new_empty(1)  # a future of torch waits for a GPU only if it holds a tensor there

    def _flatten(self, gradient: Tensor) -> Tensor:
        """Returns a gradient as ``[1, entries]``. If that may be a copy, the last job writes it back."""
        flat = gradient.reshape(1, gradient.numel())
        if not gradient.is_contiguous():
            self._copies.append((gradient, flat))
        return flat
