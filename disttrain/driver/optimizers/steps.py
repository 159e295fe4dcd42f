"""Tells an object of the steps of all optimizers, without keeping it alive. A model's route need not know its optimizer then.

All objects share one pair of torch's global hooks. Adding or removing a hook for each would end a step in another thread, which
is iterating over those hooks, with "OrderedDict mutated during iteration".
"""

from collections.abc import Callable
from contextlib import ExitStack
from threading import RLock
from typing import Any
from weakref import WeakMethod

from torch.compiler import disable as uncompiled
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

OnStep = Callable[[Optimizer], None]


class _SharedHook:
    """A global hook that calls some methods, in the order of their coming. It is registered while it has any."""

    _handle: RemovableHandle

    def __init__(self, register: Callable[[Callable[..., None]], RemovableHandle]) -> None:
        self._register = register
        self._methods: dict[object, WeakMethod[OnStep]] = {}
        self._lock = RLock()

    def add(self, method: OnStep, undo: ExitStack) -> None:
        key = object()
        with self._lock:
            if not self._methods:
                self._handle = self._register(uncompiled(self._call))
            self._methods[key] = WeakMethod(method)
        undo.callback(self._remove, key)

    def _remove(self, key: object) -> None:
        with self._lock:
            del self._methods[key]
            if not self._methods:
                self._handle.remove()

    def _call(self, optimizer: Optimizer, *_: Any) -> None:
        for method in self._methods.copy().values():
            if (alive := method()) is not None:
                alive(optimizer)


_before_steps = _SharedHook(register_optimizer_step_pre_hook)
_after_steps = _SharedHook(register_optimizer_step_post_hook)


def watch_steps(before: OnStep | None, after: OnStep, undo: ExitStack) -> None:
    """Calls two methods around each step, until ``undo`` is closed or their object is gone."""
    if before is not None:
        _before_steps.add(before, undo)
    _after_steps.add(after, undo)


def stepped_ids(optimizer: Optimizer) -> set[int]:
    """Returns the ``id`` of each parameter that a step may change."""
    return {id(each) for group in optimizer.param_groups for each in group["params"] if each.requires_grad}
