"""Monkey-patching: replaces a method or attribute of another library's object, where that library offers no callback."""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, update_wrapper
from typing import Any


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Makes ``owner.name(...)`` call ``wrapper(original, ...)``. The owner's class stays as it is."""
    original = getattr(owner, name)
    vars(owner)[name] = update_wrapper(partial(wrapper, original), original)


@contextmanager
def wrapped(owner: Any, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Like :func:`wrap`, inside this context only."""
    before = {name: vars(owner)[name]} if name in vars(owner) else {}
    wrap(owner, name, wrapper)
    try:
        yield
    finally:
        vars(owner).pop(name, None)
        vars(owner).update(before)


@contextmanager
def replaced(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Sets an attribute inside this context only."""
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


def untraced(hook: Callable[..., Any]) -> Callable[..., Any]:
    """Keeps torch.compile out of an optimizer's hook. Without its compiler, which torch's optimizers load, it loads none."""
    compiler = sys.modules.get("torch._dynamo")
    return hook if compiler is None else compiler.disable(hook)  # type: ignore[no-any-return]


class UncopiedHook(partial[None]):
    """A module's hook that does nothing in a copy of the module, such as an average of its weights or a pickled one.

    As a ``partial``, it has no frame in Python. torch.compile would trace one, and fail at a ``call`` that it must leave alone.
    """

    def __new__(cls, call: Callable[..., None] | None = None) -> "UncopiedHook":
        return super().__new__(cls, call or _do_nothing)

    def __reduce__(self) -> Any:
        return UncopiedHook, ()  # deepcopy and pickle build the copy without `call`


def _do_nothing(*_: Any) -> None:
    pass
