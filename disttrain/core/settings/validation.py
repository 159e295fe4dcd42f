"""Validates settings as a config class. All mistakes are reported together, each with its path.

A *component* is a section whose ``name`` chooses a class, such as ``optimizer``.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar

from pydantic import BaseModel, ValidationError

from disttrain.core.component import ComponentConfig, Config, classes_at
from disttrain.core.settings.errors import ConfigError, explain, respell
from disttrain.core.settings.paths import ConfigProblem, KeyPath, Origin

M = TypeVar("M", bound=Config)
COMMAND_LINE = Origin("command line")
DEFAULT = Origin("default")
STORED = Origin("the run's stored config")
KEPT = Origin("the replaced optimizer")
BARE_NAME = re.compile(r"(?!(?:null|None)$)[A-Za-z][\w-]*")
"""Matches a name that stands for a whole section, as in ``optimizer: adamw``."""


@dataclass
class Settings:
    """The settings as they were written, not validated yet."""

    tree: dict[str, Any] = field(default_factory=dict)
    """Plain values, as in JSON."""
    origins: dict[KeyPath, Origin] = field(default_factory=dict)
    problems: list[ConfigProblem] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)
    components: set[KeyPath] = field(default_factory=set)
    """The sections in which ``name`` chooses a class."""
    stamp: dict[str, Any] = field(default_factory=dict)
    """The release and format of a config that a run has stored; empty for a config that a user has written."""

    def origin(self, path: KeyPath) -> Origin:
        """Returns the origin of the value at ``path``, or else that of the nearest section around it."""
        around = (path[:length] for length in range(len(path), -1, -1))
        return next((self.origins[prefix] for prefix in around if prefix in self.origins), DEFAULT)

    def get(self, path: KeyPath) -> Any:
        node: Any = self.tree
        for key in path:
            node = node.get(key) if isinstance(node, dict) else None
        return node

    def add_problem(self, path: KeyPath, message: str, origin: Origin | None = None) -> None:
        """Records a mistake in the value at ``path``. ``origin`` defaults to the value's origin."""
        self.problems.append(ConfigProblem(origin or self.origin(path), path, message))


def from_tree(tree: dict[str, Any], origin: Origin, model: type[M]) -> M:
    """Returns a ``model`` from plain values, by the rules of a file. Raises a ConfigError with every mistake."""
    settings = Settings(tree, {(): origin})
    name_components(settings, model)
    return validate(settings, model)


def is_component(path: KeyPath, tree: Mapping[str, Any], model: type[BaseModel]) -> bool:
    return any(issubclass(each, ComponentConfig) for each in classes_at(path, tree, model))


def name_components(settings: Settings, model: type[BaseModel], path: KeyPath = ()) -> None:
    """Fills in the ``name`` of each component that has none, from ``path`` down.

    The name, and the settings that the section lacks, come from the field's default value. A section whose keys are all
    commented out counts as an empty section, and a bare name as a section with that name.
    """
    section = settings.get(path)
    if not isinstance(section, dict):
        return
    classes = classes_at(path, settings.tree, model)
    if is_component(path, settings.tree, model):
        settings.components.add(path)
    if len(classes) != 1:  # the section's class is not known, and so neither are its fields
        return
    for key, info in classes[0].model_fields.items():
        inner = (*path, key)
        if key in section and section[key] is None and isinstance(info.default, Config):
            section[key] = {}
        name = section.get(key)
        if isinstance(name, str) and BARE_NAME.fullmatch(name) and is_component(inner, settings.tree, model):
            section[key] = {"name": name}
            settings.origins[*inner, "name"] = settings.origin(inner)
        if isinstance(info.default, ComponentConfig):
            fill_in_name(settings, inner, info.default.name, info.default.model_dump(mode="json", exclude_unset=True))
        name_components(settings, model, inner)


def fill_in_name(settings: Settings, path: KeyPath, name: str, defaults: Mapping[str, Any] | None = None) -> None:
    """Gives the section at ``path`` this ``name``, and the ``defaults`` that it lacks, unless it has a name already."""
    section = settings.get(path)
    if isinstance(section, dict) and section.get("name") is None:
        for key, value in {**(defaults or {}), "name": name}.items():
            if section.get(key) is None:
                section[key] = value
                settings.origins[*path, key] = DEFAULT


def validate(settings: Settings, model: type[M], context: Mapping[str, Any] | None = None) -> M:
    """Returns the settings as an instance of ``model``, or raises a ConfigError with every mistake.

    A value that has a problem already is not reported a second time.
    """
    try:
        config = model.model_validate_json(json.dumps(settings.tree), context=context)
    except ValidationError as error:
        if respell(error.errors(), settings.tree, model):  # fixes values with one clear meaning, such as 1_000
            return validate(settings, model, context)
        known = {problem.path for problem in settings.problems}
        for path, message in explain(error.errors(), settings.tree, model):
            if path not in known and () not in known:  # (): the whole file cannot be read
                settings.add_problem(path, message)
    if settings.problems:
        raise error_of(settings)
    return config


def error_of(settings: Settings) -> ConfigError:
    """Returns an error with every problem, in the order of the file's lines. The command line's problems come last."""
    in_order = sorted(settings.problems, key=lambda each: (each.origin == COMMAND_LINE, each.origin.line or 0))
    return ConfigError(map(str, in_order))
