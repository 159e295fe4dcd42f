"""Config classes for stored runs with retired settings. A variant is a subclass of today's class, under the same name.

These settings decide a run's samples, its budget of bytes or the shapes of its state, so no migration can take them out.
"""

import warnings
from collections.abc import Callable
from functools import cache
from typing import Any, cast

from pydantic import create_model

Extension = Callable[[Any], Any]
"""Returns a subclass of a config class, with retired settings and their behaviour."""


@cache
def variant(base: Any, extensions: tuple[Extension, ...], sections: tuple[tuple[str, Any], ...] = ()) -> Any:
    """Returns ``base`` with these extensions, in which each of ``sections`` is of the given class."""
    if not extensions and not sections:
        return base
    extended = base
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*shadows an attribute")  # a setting that has become a constant
        for extend in extensions:
            extended = extend(extended)
    fields: dict[str, Any] = {key: (kind, ...) for key, kind in sections}
    result = cast(Any, create_model(base.__name__, __base__=extended, __module__=__name__, **fields))
    result.__recipe__ = (base, extensions, tuple((key, _recipe(kind)) for key, kind in sections))
    result.__reduce__ = lambda self: (_empty, (result.__recipe__,), self.__getstate__())  # the class cannot be imported
    if hasattr(result, "adopt_optimizer"):
        result.adopt_optimizer()
    return result


def _recipe(kind: Any) -> Any:
    return vars(kind).get("__recipe__", (kind, (), ()))


def _made(recipe: Any) -> Any:
    base, extensions, sections = recipe
    return variant(base, extensions, tuple((key, _made(inner)) for key, inner in sections))


def _empty(recipe: Any) -> Any:
    return object.__new__(_made(recipe))
