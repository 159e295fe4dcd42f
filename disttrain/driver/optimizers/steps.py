"""Tells an object of the steps of all optimizers, without keeping it alive. A model's route need not know its optimizer then."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any
from weakref import WeakMethod

from torch.compiler import disable as uncompiled
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

OnStep = Callable[[Optimizer], None]


def watch_steps(before: OnStep | None, after: OnStep, undo: ExitStack) -> None:
    """Calls two methods around each step, until ``undo`` is closed or their object is gone."""
    for register, method in ((register_optimizer_step_pre_hook, before), (register_optimizer_step_post_hook, after)):
        if method is not None:
            undo.enter_context(register(uncompiled(partial(_call_if_alive, WeakMethod(method)))))


def stepped_ids(optimizer: Optimizer) -> set[int]:
    """Returns the ``id`` of each parameter that a step may change."""
    return {id(each) for group in optimizer.param_groups for each in group["params"] if each.requires_grad}


def _call_if_alive(method: "WeakMethod[OnStep]", optimizer: Optimizer, *_: Any) -> None:
    alive = method()
    if alive is not None:
        alive(optimizer)
