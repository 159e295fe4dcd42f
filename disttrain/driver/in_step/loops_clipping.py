"""Lets a loop's ``clip_grad_norm_`` clip the workers' mean, as it does under DDP, where only the step exchanges gradients.

The loop clips its own gradient, because the mean is not there yet. The mean of clipped gradients is shorter than the clipped
mean, by up to the root of the number of workers. So if that call was the loop's last change of the gradients, the step scales
them back, and the driver clips the mean to the same bound.

Scripts import ``clip_grad_norm_`` by name, so we wrap the two functions that it calls.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from contextvars import ContextVar
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor
from torch.nn.utils import clip_grad

from disttrain.core.dtensors import gathered, shard_of
from disttrain.core.inner_names import refuse_a_missing_name
from disttrain.core.norms import CLIPPING_EPSILON
from disttrain.core.wrapping import wrapped


class _ClippingCall(NamedTuple):
    bound: float
    norm: Tensor
    versions: dict[int, int]
    """The result of :func:`_versions_of` after the call."""


class LoopsClipping:
    """Notes the calls that clip all ``parameters`` by their Euclidean norm, until ``undo`` is closed."""

    def __init__(self, parameters: Callable[[], Sequence[Tensor]], undo: ExitStack) -> None:
        self._parameters = parameters
        self._call: _ClippingCall | None = None
        if not _watching:
            wrappers: dict[str, Callable[..., Any]] = {"_get_total_norm": _norm, "_clip_grads_with_norm_": _clip}
            for name, wrapper in wrappers.items():
                if not hasattr(clip_grad, name):
                    refuse_a_missing_name("clip_grad_norm_", name)
                _wrappers.enter_context(wrapped(clip_grad, name, wrapper))
        _watching.add(self)
        undo.callback(self._close)

    def _close(self) -> None:
        _watching.discard(self)
        if not _watching:
            _wrappers.close()

    def note(self, call: _ClippingCall, clipped: set[int]) -> None:
        """Keeps a call that has clipped all our gradients. ``clipped`` has the ids of its parameters."""
        parameters = self._parameters()
        if clipped.isdisjoint(map(id, parameters)):
            return  # another model's loop may be in another thread, and torch crashes if two use a ``.grad`` at once
        if call.versions == _versions_of(parameters):
            self._call = call

    def undo(self) -> float:
        """Undoes the loop's clipping, and returns its bound; infinity if there was none, or the gradients have changed since."""
        call = self._call
        self._call = None
        parameters = self._parameters()
        if call is None or call.versions != _versions_of(parameters) or not 0 < call.bound < math.inf:
            return math.inf
        factor = ((gathered(call.norm) + CLIPPING_EPSILON) / call.bound).clamp(min=1.0)
        gradients = [shard_of(parameter.grad) for parameter in parameters if parameter.grad is not None]
        for device in {gradient.device for gradient in gradients}:
            torch._foreach_mul_([gradient for gradient in gradients if gradient.device == device], factor.to(device))
        return call.bound


_watching = WeakSet[LoopsClipping]()  # a GAN has two
_wrappers = ExitStack()
_is_euclidean = ContextVar("is_euclidean", default=False)  # of this thread's last norm


def _versions_of(parameters: Iterable[Tensor]) -> dict[int, int]:
    """Returns the version of each gradient, by its id. Every write in place raises it."""
    return {id(p.grad): p.grad._version + shard_of(p.grad)._version for p in parameters if p.grad is not None}


def _norm(norm: Callable[..., Tensor], tensors: Any, norm_type: float = 2.0, *args: Any, **kwargs: Any) -> Tensor:
    if not torch.compiler.is_compiling():
        _is_euclidean.set(float(norm_type) == 2)
    return norm(tensors, norm_type, *args, **kwargs)


def _clip(clip: Callable[..., None], parameters: Sequence[Tensor], bound: float, norm: Tensor, *args: Any, **kwargs: Any) -> None:
    clip(parameters, bound, norm, *args, **kwargs)
    if not torch.compiler.is_compiling() and _is_euclidean.get():
        call = _ClippingCall(float(bound), norm, _versions_of(parameters))
        clipped = set(map(id, parameters))
        for each in _watching:
            each.note(call, clipped)
