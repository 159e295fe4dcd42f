"""Watches the steps of all optimizers through torch's global hooks, so that a route need not know its model's optimizer.

:func:`watch_steps` gives all its callers one pair of hooks. Adding or removing a hook for each would end a step in another
thread, which is iterating over those hooks, with "OrderedDict mutated during iteration".
"""

from collections.abc import Callable, Iterable
from contextlib import ExitStack
from threading import RLock
from typing import Any
from weakref import WeakKeyDictionary, WeakMethod

import torch
from torch import Tensor
from torch.compiler import disable as uncompiled
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.hooks import RemovableHandle

from disttrain.core.cuda_graphs import is_capturing
from disttrain.routes.collectives import TIMED_OR_SILENT, timing
from disttrain.worlds.traffic import Traffic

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


class WaitingMeans:
    """Says which gradients may still hold the last exchange's mean, because no optimizer has stepped with it yet.

    A backward pass that finds such a gradient accumulates. Its route then sends only what the pass adds, because a compressor
    would round the earlier mean again, and lose the small terms beside it.

    It watches the steps until ``undo`` is closed, and never looks at a gradient.
    A parameter that is in no optimizer, as beside master weights, ceases to wait with any step.
    """

    def __init__(self, undo: ExitStack) -> None:
        self._has_exchanged = False
        self._stepped: set[int] = set()  # the ids of the parameters that have been stepped since the last exchange
        self._ever_stepped: set[int] = set()
        watch_steps(None, self._after_step, undo)

    def note_an_exchange(self) -> None:
        self._has_exchanged = True
        self._stepped = set()

    def expect_steps_of(self, optimizer: Optimizer) -> None:
        """Notes that only the ``optimizer`` ends the wait of its parameters, also before its first step."""
        self._ever_stepped |= stepped_ids(optimizer)

    def have_an_optimizer(self, parameters: Iterable[Tensor]) -> bool:
        """Returns whether an optimizer is known to step any of the ``parameters`` in this process."""
        return not self._ever_stepped.isdisjoint(map(id, parameters))

    def among(self, parameters: Iterable[Tensor]) -> list[Tensor]:
        """Returns the ``parameters`` whose mean waits for a step. The loop may have discarded it."""
        if not self._has_exchanged:
            return []
        if not self._stepped:
            return list(parameters)
        return [each for each in parameters if id(each) in self._ever_stepped and id(each) not in self._stepped]

    def _after_step(self, optimizer: Optimizer) -> None:
        stepped = stepped_ids(optimizer)
        self._stepped |= stepped
        self._ever_stepped |= stepped


class StepWatch:
    """Calls ``before`` with an optimizer and the number of its step, and ``after`` when that step is made.

    An optimizer inside another one's step is left out. So is a step that torch.compile traces or CUDA records, whose graph must
    stay whole.

    Attributes:
        is_timing: whether collectives in a step are timed, as waiting in ``traffic``.
    """

    is_timing = False

    def __init__(self, traffic: Traffic, before: Callable[[Optimizer, int], None], after: Callable[[], None]) -> None:
        self._traffic = traffic
        self._before = before
        self._after = after
        self._steps = WeakKeyDictionary[Optimizer, int]()
        self._depth = 0
        self._during_step = ExitStack()
        register_optimizer_step_pre_hook(self._before_step)
        register_optimizer_step_post_hook(self._after_step)

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        if torch.compiler.is_compiling() or is_capturing():
            return
        self._depth += 1
        if self._depth > 1:
            return
        self._steps[optimizer] = self._steps.get(optimizer, 0) + 1
        self._before(optimizer, self._steps[optimizer])
        if self.is_timing and not type(optimizer).__module__.startswith(TIMED_OR_SILENT):
            self._during_step.enter_context(timing(self._traffic))

    def _after_step(self, *_: Any) -> None:
        if torch.compiler.is_compiling() or is_capturing():
            return
        self._depth -= 1
        if self._depth <= 0:
            self.end_step()
            self._after()

    def end_step(self) -> None:
        """Also call it before a pass, because a step that has raised an error has no end of its own."""
        self._depth = 0
        self._during_step.close()
        self._traffic.count_stalls()
