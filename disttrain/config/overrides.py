"""Applies the command line's overrides, such as ``optimizer.lr=3e-4``, to settings of any class.

It does not import a run's whole schema, so ``disttrain attach`` can read its few settings without tasks and federated code.
"""

import importlib
import os
import sys
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple

from pydantic import BaseModel

from disttrain.core.component import ComponentConfig, classes_at
from disttrain.core.settings.paths import KeyPath, Origin, dotted
from disttrain.core.settings.validation import (
    BARE_NAME,
    COMMAND_LINE,
    KEPT,
    M,
    Settings,
    error_of,
    is_component,
    name_components,
    validate,
)
from disttrain.core.settings.yaml import ParsedYaml, read_yaml
from disttrain.optim import OptimizerConfig, optimizers
from disttrain.optim.swapping import WrittenOptimizer, kept_settings, why_a_rate_is_needed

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
    overriding one of them drops the others too. Another optimizer keeps the rates and decays that it is not given, also if its
    whole section is overridden.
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
    old_optimizers = {path: dict(settings.get(path)) for path in settings.components if _is_an_optimizer(settings, path, model)}
    dropped: list[_Dropped] = []
    for keys, reading in given.items():
        if keys[-1] == "name" and keys[:-1] in settings.components:
            dropped += _drop_other_class(settings, keys[:-1], reading.value, given, model)
    for keys, reading in given.items():
        _set(settings, keys, reading)
    for path, old in old_optimizers.items():
        _keep_rates(settings, path, old)
    for section, change, lost, origin in dropped:
        if lost := [key for key in lost if settings.origins.get((*section, key)) != KEPT]:
            settings.notices.append(f"{change}, so its settings no longer apply: {', '.join(lost)} ({origin})")


class _Dropped(NamedTuple):
    """The settings that a file has written for a class which an override replaces."""

    section: Keys
    change: str
    keys: list[str]
    origin: Origin


def _is_an_optimizer(settings: Settings, path: KeyPath, model: type[BaseModel]) -> bool:
    classes = classes_at(path, settings.tree, model)
    return isinstance(settings.get(path), dict) and len(classes) == 1 and issubclass(classes[0], OptimizerConfig)


def _keep_rates(settings: Settings, path: KeyPath, before: dict[str, Any]) -> None:
    """Gives the optimizer at ``path`` the rates and decays that it lacks, if it has replaced another one."""
    names = before.get("name"), settings.get((*path, "name"))
    is_the_same = names[0] == names[1] and before.get("target") == settings.get((*path, "target"))
    if is_the_same or not all(name in optimizers.names() for name in names):
        return
    old = WrittenOptimizer(optimizers[before["name"]], before)
    # Another imported class keeps the file's section, whose rate was not written for it.
    is_given = settings.origin((*path, "lr")) == COMMAND_LINE
    new = WrittenOptimizer(optimizers[names[1]], settings.get(path) | ({} if is_given else {"lr": None}))
    if reason := why_a_rate_is_needed(old, new):
        settings.add_problem((*path, "lr"), f"must be given, because {reason}", COMMAND_LINE)
    for (*outer, key), value in kept_settings(old, new).items():
        section = settings.get(path).setdefault(outer[0], {}) if outer else settings.get(path)
        if isinstance(section, dict):  # or else validation reports it
            section[key] = value
            settings.origins[*path, *outer, key] = KEPT


def _drop_other_class(
    settings: Settings, section: Keys, name: Any, given: Collection[Keys], model: type[BaseModel]
) -> list[_Dropped]:
    """Empties a component's section if the file wrote it for another class than ``name``."""
    written = settings.get(section)
    old = (written or {}).get("name")
    if old in (None, name):  # None: the section names no class, or was dropped with an enclosing component
        return []
    lasting = _lasting(classes_at(section, settings.tree, model), name)
    kept = {} if any((*section, key) in given for key in lasting) else {key: written[key] for key in lasting if key in written}
    origins = {(*section, key): settings.origin((*section, key)) for key in kept}
    lost = [key for key in written if (*section, key) not in given and key not in kept]
    dropped = _Dropped(section, f"{dotted(section)}.name={name} replaces {old}", lost, settings.origin(section))
    written.clear()
    _forget_origins_inside(settings, section)
    written |= kept
    settings.origins |= origins | {section: COMMAND_LINE}
    return [dropped]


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
