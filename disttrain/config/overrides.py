"""Applies the command line's overrides, such as ``optimizer.lr=3e-4``, to settings of any class.

It does not import a run's whole schema, so ``disttrain attach`` can read its few settings without tasks and federated code.
"""

import importlib
import os
import sys
from collections.abc import Collection, Sequence
from typing import Any

from pydantic import BaseModel

from disttrain.core.component import ComponentConfig, classes_at
from disttrain.core.settings.paths import dotted
from disttrain.core.settings.validation import (
    BARE_NAME,
    COMMAND_LINE,
    M,
    Settings,
    error_of,
    is_component,
    name_components,
    validate,
)
from disttrain.recording.yaml import ParsedYaml, read_yaml

Keys = tuple[str, ...]


def from_overrides(overrides: Sequence[str], model: type[M]) -> M:
    """Returns the defaults of ``model`` with overrides, where there is no file. Raises a ConfigError with every mistake."""
    settings = Settings()
    override(settings, overrides, model)
    import_modules(settings)
    name_components(settings, model)
    return validate(settings, model)


def override(settings: Settings, overrides: Sequence[str], model: type[BaseModel]) -> None:
    """Applies every override ``a.b=value`` to ``settings``, which are meant for the class ``model``.

    Overriding a component's ``name`` gives it the new class's defaults. The file's settings for the old class are dropped, with a
    notice, except those that both classes list in ``lasting``, such as a tokenizer and its revision. These belong together, so
    overriding one of them drops the others too.
    """
    given: dict[Keys, ParsedYaml] = {}
    for text in overrides:
        key, equals, value = text.partition("=")
        keys = tuple(key.split("."))
        if BARE_NAME.fullmatch(value) and is_component(keys, settings.tree, model):
            keys = (*keys, "name")
        if not (equals and all(keys) and key.isprintable()):
            settings.add_problem((text,), "not an override; write section.key=value", COMMAND_LINE)
        elif same := [other for other in given if all(a == b for a, b in zip(keys, other, strict=False))]:
            # The keys are equal, or one is a section that contains the other.
            settings.add_problem(keys, f"given twice, first as {dotted(same[0])}", COMMAND_LINE)
        else:
            given[keys] = read_yaml(value, keys, lambda line: COMMAND_LINE)
            settings.problems += given[keys].problems
    for keys, reading in given.items():
        if keys[-1] == "name" and keys[:-1] in settings.components:
            _drop_other_class(settings, keys[:-1], reading.value, given, model)
    for keys, reading in given.items():
        _set(settings, keys, reading)


def _drop_other_class(settings: Settings, section: Keys, name: Any, given: Collection[Keys], model: type[BaseModel]) -> None:
    """Empties a component's section if the file wrote it for another class than ``name``. A notice lists the lost settings."""
    written = settings.get(section)
    old = (written or {}).get("name")
    if old in (None, name):  # None: the section names no class, or was dropped with an enclosing component
        return
    lasting = _lasting(classes_at(section, settings.tree, model), name)
    kept = {} if any((*section, key) in given for key in lasting) else {key: written[key] for key in lasting if key in written}
    origins = {(*section, key): settings.origin((*section, key)) for key in kept}
    if dropped := [key for key in written if (*section, key) not in given and key not in kept]:
        settings.notices.append(
            f"{dotted(section)}.name={name} replaces {old}, so its settings no longer apply: {', '.join(dropped)} "
            f"({settings.origin(section)})"
        )
    written.clear()
    _forget_origins_inside(settings, section)
    written |= kept
    settings.origins |= origins | {section: COMMAND_LINE}


def _lasting(classes: Sequence[type], name: Any) -> list[str]:
    """Returns the settings that stay if ``name`` replaces the one class among ``classes``."""
    if len(classes) != 1 or not issubclass(old := classes[0], ComponentConfig) or not old.lasting:
        return []
    return [key for key in old.lasting if name in old.registry.names() and key in old.registry[name].lasting]


def _set(settings: Settings, keys: Keys, reading: ParsedYaml) -> None:
    section = settings.tree
    for depth, key in enumerate(keys[:-1], start=1):
        outer = keys[:depth]
        if section.get(key) is None:
            section[key] = {}
            settings.origins[outer] = COMMAND_LINE
        section = section[key]
        if not isinstance(section, dict):
            settings.add_problem(keys, f"{dotted(outer)} is not a section ({settings.origin(outer)})", COMMAND_LINE)
            return
    section[keys[-1]] = reading.value
    _forget_origins_inside(settings, keys)
    settings.origins |= reading.origins | {keys: COMMAND_LINE}


def _forget_origins_inside(settings: Settings, section: Keys) -> None:
    for path in [path for path in settings.origins if path[: len(section)] == section and path != section]:
        del settings.origins[path]


def import_modules(settings: Settings, *folders: str) -> None:
    """Imports the modules that the config names. A failure ends loading: without a module, other names look like mistakes."""
    sys.path += [each for each in dict.fromkeys([os.getcwd(), *folders]) if each not in sys.path]
    importlib.invalidate_caches()
    names, known = settings.tree.get("imports"), len(settings.problems)
    for index, name in enumerate(names if isinstance(names, list) else []):
        try:
            importlib.import_module(str(name))
        except (Exception, SystemExit) as error:  # a user's module may do anything while it is imported
            reason = " ".join(str(error).split())
            settings.add_problem(("imports", index), f"{name} cannot be imported: {type(error).__name__}: {reason}")
    if len(settings.problems) > known:
        raise error_of(settings)
