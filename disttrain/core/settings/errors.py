"""Messages for mistakes in a config: all at once, and in plain words rather than pydantic's. For example:

quickstart.yaml:7: optimizer.lr: must be greater than 0 (got -1)
command line: optimizer.name: unknown optimizer "adamww"; did you mean "adamw"? registered: adamw, muon, sgd

`validation.py` calls this after pydantic has refused a config. ``tree`` is always the settings as nested plain values, and
``model`` the config class that they should fit.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from pydantic import BaseModel
from pydantic_core import ErrorDetails

from disttrain.core.component import ComponentConfig, Config, classes_at, holds
from disttrain.core.errors import UserError, did_you_mean
from disttrain.core.settings.paths import KeyPath
from disttrain.core.settings.spellings import advice, meant

EXPECTED = {
    "greater_than": "must be greater than {gt:g}",
    "greater_than_equal": "must be at least {ge:g}",
    "less_than": "must be less than {lt:g}",
    "less_than_equal": "must be at most {le:g}",
    "multiple_of": "must be a multiple of {multiple_of:g}",
    "finite_number": "must be a finite number",
    "int_type": "must be a whole number",
    "int_from_float": "must be a whole number",
    "float_type": "must be a number",
    "bool_type": "must be true or false",
    "string_type": "must be text",
    "string_too_short": "must have at least {min_length} characters",
    "string_too_long": "must have at most {max_length} characters",
    "literal_error": "must be {expected}",
    "none_required": "must be null",
    "list_type": "must be a list",
    "tuple_type": "must be a list",
    "too_short": "must have at least {min_length} entries",
    "too_long": "must have at most {max_length} entries",
    "string_pattern_mismatch": "must match {pattern}",
    "dict_type": "must be a section of keys and values",
    "model_type": "must be a section of keys and values",
    "missing": "required, but not given",
}
"""The message for each of pydantic's error types. Other types keep pydantic's own message."""

LONGEST_VALUE = 60
"""The maximum number of characters of a value that a message quotes."""


class ConfigError(UserError):
    """A config that cannot be used; ``lines`` has every mistake that was found."""

    def __init__(self, lines: Iterable[str]) -> None:
        self.lines = tuple(lines)
        super().__init__("\n".join(self.lines))


def explain(errors: Sequence[ErrorDetails], tree: Mapping[str, Any], model: type[BaseModel]) -> Iterator[tuple[KeyPath, str]]:
    """Yields the path and message of every mistake that pydantic found when it validated ``tree`` as ``model``.

    A value that fits none of several allowed types has one error for each type. These errors become one message.
    """
    found: dict[KeyPath, tuple[list[str], str]] = {}  # each path's messages, and the text that quotes its value
    for error in errors:
        path = _path(error, tree, model)
        messages, _ = found.setdefault(path, ([], _got(error)))
        messages.append(_message(error, path, tree, model))
    for path, (messages, got) in found.items():
        yield path, " or ".join(dict.fromkeys(messages)) + got


def respell(errors: Sequence[ErrorDetails], tree: dict[str, Any], model: type[BaseModel]) -> bool:
    """Replaces the refused values in ``tree`` that have one clear meaning, such as ``1_000``. Returns whether there were any."""
    changed = False
    for error in errors:
        path = _path(error, tree, model)
        typed = error["input"]
        value = meant(error["type"], typed)
        if value is not typed and path:
            section: Any = tree
            for part in path[:-1]:
                section = section[part]
            if holds(section, path[-1]) and section[path[-1]] == typed:
                section[path[-1]] = value
                changed = True
    return changed


def _path(error: ErrorDetails, tree: Any, model: type[BaseModel]) -> KeyPath:
    """The error's location in ``tree``, without the names of types that pydantic mixes in."""
    path: list[str | int] = []
    node = tree
    for depth, part in enumerate(error["loc"], start=1):
        is_last = depth == len(error["loc"])
        if holds(node, part):
            path.append(part)
            node = node[part]
        elif is_last and (error["type"] == "missing" or _is_field(part, classes_at(tuple(path), tree, model))):
            path.append(part)  # nobody wrote it: it is required, or its default does not fit the other values
    return tuple(path)


def _message(error: ErrorDetails, path: KeyPath, tree: Mapping[str, Any], model: type[BaseModel]) -> str:
    kind = error["type"]
    context = error.get("ctx", {})
    if kind == "extra_forbidden":
        return _unknown_key(path, tree, model)
    if kind in EXPECTED:
        in_double_quotes = str(context.get("expected")).replace("'", '"')
        return EXPECTED[kind].format_map(context | {"expected": in_double_quotes})
    return str(context.get("error", error["msg"]))  # a validator's own words come without pydantic's prefix


def _got(error: ErrorDetails) -> str:
    """Returns the end of a message, which quotes the refused value. It is empty if the mistake is not about a value."""
    kind = error["type"]
    value = error["input"]
    is_about_a_key = kind in ("missing", "extra_forbidden", "unknown_name")
    is_about_a_section = isinstance(value, BaseModel) or (isinstance(value, dict) and kind not in EXPECTED)
    if is_about_a_key or is_about_a_section:
        return ""
    text = json.dumps(value, ensure_ascii=False, default=str)
    shown = text if len(text) <= LONGEST_VALUE else f"{text[: LONGEST_VALUE - 1]}…"
    if kind == "string_type":
        shown += ", which needs quotes to be text"
    return f" (got {shown}){advice(kind, value)}"


def _unknown_key(path: KeyPath, tree: Mapping[str, Any], model: type[BaseModel]) -> str:
    """Returns the message for an unknown key. The key may be a typo, or belong to another component or another section."""
    section = path[:-1]
    key = str(path[-1])
    if "." in key:
        return "keys with dots are for the command line; in a file, nest them"
    classes = classes_at(section, tree, model)
    allowed = sorted({name for found in classes for name in found.model_fields})
    locations = list(_locations_of(key, tree, model))
    others = _others_with(key, classes)
    if others:
        problem = f"{classes[0].model_fields['name'].default} has no {key}, unlike {', '.join(others)}; "
    elif len(locations) == 1:
        problem = f"unknown key; did you mean {locations[0]}? "
    elif issubclass(model, Config) and (ours := model.setting_for(key, tree)):
        return f"unknown key; write {ours}"
    else:
        problem = f"unknown key; {did_you_mean(key, allowed)}"
    return f"{problem}allowed: {', '.join(allowed)}"


def _others_with(key: str, classes: Sequence[type[BaseModel]]) -> list[str]:
    """Returns the names of the components in the same registry that have the setting ``key``."""
    if len(classes) != 1 or not issubclass(classes[0], ComponentConfig):
        return []
    registry = classes[0].registry
    return [name for name in registry.names() if key in registry[name].model_fields]


def _locations_of(key: str, tree: Mapping[str, Any], model: type[BaseModel]) -> Iterator[str]:
    """Yields the paths at which a key of this name exists: at the top level of this config, or as ``section.key``."""
    if key in model.model_fields:
        yield key
    for section in model.model_fields:
        absent = model.model_fields[section].default is None and tree.get(section) is None
        if not absent and _is_field(key, classes_at((section,), tree, model)):
            yield f"{section}.{key}"


def _is_field(key: object, classes: Iterable[type[BaseModel]]) -> bool:
    return any(key in found.model_fields for found in classes)
