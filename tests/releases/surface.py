"""Describes what the imported disttrain offers: config, command line and Python."""

import contextlib
import importlib
import inspect
import io
import json
import os
import re
import sys
from functools import cache
from typing import Literal, get_args, get_origin
from unittest import mock

from pydantic import BaseModel
from pydantic_core import to_jsonable_python


def dumped(surface):
    """JSON with a line for each entry."""
    parts = []
    for title, entries in surface.items():
        lines = (f"  {json.dumps(key)}: {json.dumps(value, ensure_ascii=False)}" for key, value in entries.items())
        parts.append(f" {json.dumps(title)}: {{\n" + ",\n".join(lines) + "\n }")
    return "{\n" + ",\n".join(parts) + "\n}\n"


# --- the config --------------------------------------------------------------------------------------------------------------


def config():
    """Default and choices of each key, by a path such as ``strategy[co2].penalty``. A class's keys stand at its first place."""
    found = {}
    _add_keys(importlib.import_module("disttrain.config").RunConfig, "", found, set())
    return found


def _add_keys(model, path, found, seen):
    for key, info in model.model_fields.items():
        if key == "name" and path.endswith("]"):
            continue
        here, classes = f"{path}.{key}".lstrip("."), dict(_classes_in(info.annotation))
        found[here] = {"choices": list(dict.fromkeys(_choices_in(info.annotation)))} if not classes else {}
        if not info.is_required():
            found[here]["default"] = default_of(model, key)
        for name, inner in classes.items():
            place = f"{here}[{name}]" if name else here
            found.setdefault(place, {})
            if inner not in seen:
                seen.add(inner)
                _add_keys(inner, place, found, seen)


def written(path, value=...):
    """Returns the smallest config that reaches a path such as ``strategy[co2].penalty``, and the path's keys."""
    tree = node = {}
    steps = re.findall(r"(\w+)(?:\[(\w+)\])?", path)
    for key, name in steps if path.endswith("]") else steps[:-1]:
        node = node.setdefault(key, {"name": name} if name else {})
    if value is not ...:
        node[steps[-1][0]] = value
    return tree, [key for key, _ in steps]


def default_of(model, key):
    """A key's default as JSON; that of a section is the name of its component."""
    default = model.model_fields[key].get_default(call_default_factory=True)
    return {"name": getattr(default, "name", None)} if isinstance(default, BaseModel) else to_jsonable_python(default)


def _classes_in(annotation):
    if inspect.isclass(annotation) and get_origin(annotation) is None and issubclass(annotation, BaseModel):
        chosen_by = annotation.model_fields.get("name")
        if chosen_by is None or not chosen_by.is_required():
            yield chosen_by.default if chosen_by and get_origin(chosen_by.annotation) is Literal else "", annotation
        else:
            for registry in [annotation.registry] if hasattr(annotation, "registry") else _all_registries():
                classes = {name: registry[name] for name in registry.names()}
                ours = {name: each for name, each in classes.items() if each.__module__.startswith("disttrain.")}
                yield from ((name, each) for name, each in ours.items() if issubclass(each, annotation))
    elif get_origin(annotation) not in (list, tuple, dict):
        for argument in get_args(annotation):
            yield from _classes_in(argument)


def _all_registries():
    modules = [module for name, module in sys.modules.items() if name.startswith("disttrain.")]
    return {each for module in modules for each in vars(module).values() if type(each).__name__ == "Registry"}


def _choices_in(annotation):
    if get_origin(annotation) is Literal:
        return get_args(annotation)
    inner = () if get_origin(annotation) in (list, tuple, dict) else get_args(annotation)
    return [choice for argument in inner for choice in _choices_in(argument)]


# --- the command line --------------------------------------------------------------------------------------------------------


@cache
def commands():
    """The choices of each option, by command, as the help shows them."""
    found, waiting = {}, [[]]
    while waiting:
        words = waiting.pop()
        text = _help("disttrain.cli", words)
        found[" ".join(words)] = _options(text)
        for panel in re.findall(r"(?ms)^╭─ (?!Arguments|Parameters).*?^╰", text):
            waiting += [[*words, each] for each in re.findall(r"(?m)^│ ([a-z][a-z-]*) {2}", panel)]
    ray = _help("disttrain.launch.ray_cluster", [])
    return dict(sorted(found.items())) | {"ray_cluster": _options(ray)}


def _help(module, words):
    program, text = importlib.import_module(module), io.StringIO()
    with (
        mock.patch.dict(os.environ, COLUMNS="400", NO_COLOR="1"),
        contextlib.redirect_stdout(text),
        contextlib.suppress(SystemExit),
    ):
        if hasattr(program, "app"):
            program.app.help_print(words, console=importlib.import_module("rich.console").Console(file=text, width=400))
        else:
            program.main([*words, "--help"])
    return text.getvalue()


def _options(text):
    options = {}
    for block in re.split(r"\n(?=│ [* ]{0,4}--|  --)", text)[1:]:
        choices = re.search(r"\{([a-z,]+)\}|\[choices: ([\w, -]+)\]", block)
        options[re.search(r"--[a-z-]+", block)[0]] = re.findall(r"[\w-]+", choices[1] or choices[2]) if choices else []
    return {option: choices for option, choices in options.items() if option != "--help"}


# --- Python ------------------------------------------------------------------------------------------------------------------


def resolve(name):
    module, _, attributes = name.partition(":")
    thing = importlib.import_module(module)
    for attribute in filter(None, attributes.split(".")):
        thing = getattr(thing, attribute)
    return thing


def parameters(thing):
    """Returns a signature such as ``["a", "b=1", "*", "c=…", "**more"]``; None if there is none."""
    try:
        signature = inspect.signature(thing) if inspect.isclass(thing) or inspect.isroutine(thing) else None
    except (TypeError, ValueError):
        return None
    if signature is None:
        return None
    found = []
    for each in signature.parameters.values():
        if each.kind is each.KEYWORD_ONLY and not any(word.startswith("*") for word in found):
            found.append("*")
        is_plain = isinstance(each.default, bool | int | float | str | None)
        default = "" if each.default is each.empty else f"={each.default!r}" if is_plain else "=…"
        stars = {each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}.get(each.kind, "")
        found += [f"{stars}{each.name}{default}"] * (each.name != "self")
    return found
