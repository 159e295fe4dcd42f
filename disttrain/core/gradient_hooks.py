"""Calls a method whenever backward adds to a parameter's gradient."""

from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial
from typing import Any
from weakref import WeakMethod

from torch import Tensor
from torch.compiler import disable as uncompiled


def after_each_gradient(parameters: Iterable[Tensor], method: Callable[[Tensor], None], undo: ExitStack) -> None:
    """Calls the bound ``method`` with the parameter, until ``undo`` is closed."""
    register_on_each(Tensor.register_post_accumulate_grad_hook, parameters, partial(uncompiled(_call), WeakMethod(method)), undo)


def register_on_each(register: Callable[..., Any], parameters: Iterable[Tensor], hook: Any, undo: ExitStack) -> None:
    """The ``hook`` must hold its method weakly, because Python's collector cannot see a cycle through a tensor's hooks."""
    for parameter in parameters:
        is_trained = parameter.requires_grad  # a loop may have frozen it for a while, and torch would then refuse the hook
        parameter.requires_grad_(True)
        undo.callback(register(parameter, hook).remove)
        parameter.requires_grad_(is_trained)


def _call(method: "WeakMethod[Any]", parameter: Tensor) -> None:
    alive = method()
    if alive is not None:
        alive(parameter)
