"""Watches the steps of all optimizers in a program under ``disttrain attach``, and times their own collectives."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from disttrain.driver.collectives import timing
from disttrain.driver.optimizers.traffic import TIMED_OR_SILENT
from disttrain.worlds.traffic import Traffic


class StepWatch:
    """Calls ``before`` with an optimizer and the number of its step, and ``after`` when that step is made.

    An optimizer inside another one's step is left out. So is a step that torch.compile traces, whose graph must stay whole.

    Attributes:
        is_timing: whether collectives in a step are timed.
        traffic: has their waiting.
    """

    is_timing = False

    def __init__(self, before: Callable[[Optimizer, int], None], after: Callable[[], None]) -> None:
        self.traffic = Traffic()
        self._before = before
        self._after = after
        self._steps = WeakKeyDictionary[Optimizer, int]()
        self._depth = 0
        self._during_step = ExitStack()
        register_optimizer_step_pre_hook(self._before_step)
        register_optimizer_step_post_hook(self._after_step)

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        if torch.compiler.is_compiling():
            return
        self._depth += 1
        if self._depth > 1:
            return
        self._steps[optimizer] = self._steps.get(optimizer, 0) + 1
        self._before(optimizer, self._steps[optimizer])
        if self.is_timing and not type(optimizer).__module__.startswith(TIMED_OR_SILENT):
            self._during_step.enter_context(timing(self.traffic))

    def _after_step(self, *_: Any) -> None:
        if torch.compiler.is_compiling():
            return
        self._depth -= 1
        if self._depth <= 0:
            self.end_step()
            self._after()

    def end_step(self) -> None:
        """Also call it before a pass, because a step that has raised an error has no end of its own."""
        self._depth = 0
        self._during_step.close()
        self.traffic.count_stalls()
