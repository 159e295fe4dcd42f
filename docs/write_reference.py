"""Writes reference.md, which explains every setting, from the config classes and the texts below their fields.

`make reference` runs it.
"""

import ast
import functools
import inspect
import itertools
import json
import sys
import textwrap
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from disttrain.component import BitRate, ComponentConfig, Config, Duration, Registry, Size
from disttrain.config import RunConfig

INTRODUCTION = """\
# Every setting

Each entry has a key, what it accepts, its default, and its meaning. In a file keys are nested (`optimizer: {lr: 1e-3}`);
on the command line they are joined by dots (`optimizer.lr=1e-3`). `disttrain config show CONFIG` prints every value of a
run, and where it was set. `docs/write_reference.py` writes this page from the source code.
"""
PAGE = Path(__file__).with_name("reference.md")
TYPES = {int: "integer", float: "number", str: "text", bool: "`true` or `false`", NoneType: "`null`", Any: "any value"}
UNITS = {
    get_args(Size)[2]: "size such as `25MiB`",
    get_args(Duration)[2]: "duration such as `50ms`",
    get_args(BitRate)[2]: "bit rate such as `10mbit`",
}
BOUNDS = {"ge": "≥", "gt": ">", "le": "≤", "lt": "<"}


def reference() -> str:
    parts = {"": INTRODUCTION + "\n" + _entries(RunConfig)}
    _add_sections(RunConfig, parts)
    return "\n".join(parts.values())


def _add_sections(config_class: type[Config], parts: dict[str, str]) -> None:
    for name in _fields(config_class):
        section = _section_in(config_class.model_fields[name].annotation)
        if section is None or name in parts:
            continue
        choices = _choices(section)
        texts = [f"### {choice}\n\n{_summary(each)}\n\n" * bool(choice) + _entries(each) for choice, each in choices.items()]
        parts[name] = "\n\n".join([f"## {name}", *map(str.strip, texts)]) + "\n"
        for each in choices.values():
            _add_sections(each, parts)


def _section_in(annotation: Any) -> type[Config] | None:
    """The section that a field holds, if it holds one; of a component, the base of all its classes."""
    if inspect.isclass(annotation) and issubclass(annotation, Config):
        bases = [each for each in annotation.__mro__ if ComponentConfig in each.__bases__]
        return bases[0] if bases else annotation
    return next(filter(None, map(_section_in, get_args(annotation))), None)


def _choices(section: type[Config]) -> dict[str, type[Config]]:
    """The classes that a section can be, by their names; a section that is always the same has none."""
    if not issubclass(section, ComponentConfig):
        return {"": section}
    registries = [each for each in vars(sys.modules[section.__module__]).values() if isinstance(each, Registry)]
    classes = {name: each[name] for each in registries for name in each.names() if issubclass(each[name], section)}
    return {name: each for name, each in classes.items() if each.__module__.startswith("disttrain.")}


def _entries(config_class: type[Config]) -> str:
    defaults = config_class.model_construct().model_dump(mode="json", warnings=False)
    lines = []
    for name in _fields(config_class):
        field = config_class.model_fields[name]
        facts = [_accepts(field.annotation, field.metadata) if _section_in(field.annotation) is None else f"[section](#{name})"]
        if field.is_required():
            facts.append("required")
        elif (default := _default(defaults[name])) is not None:
            facts.append(f"default `{default}`")
        entry = f"- **`{name}`** ({'; '.join(facts)}): {_sentences(config_class).get(name, '')}"
        lines.append(textwrap.fill(entry, 120, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False) + "\n")
    return "".join(lines)


def _summary(config_class: type[Config]) -> str:
    """The first paragraph of a class's docstring."""
    return " ".join((inspect.getdoc(config_class) or "").partition("\n\n")[0].replace("``", "`").split())


def _fields(config_class: type[Config]) -> list[str]:
    """The keys of a section, those of the class itself before those of its bases. A component's name is its heading."""
    own_first = dict.fromkeys(name for each in config_class.__mro__ for name in inspect.get_annotations(each))
    heading = {"name"} if issubclass(config_class, ComponentConfig) else set()
    return [name for name in own_first if name in config_class.model_fields.keys() - heading]


def _accepts(kind: Any, metadata: Any = ()) -> str:
    """The values that a type allows, in words."""
    origin, inside = get_origin(kind), get_args(kind)
    if origin is Annotated:
        return _accepts(inside[0], inside[1:])
    if origin is Literal:
        return ", ".join(f"`{each}`" for each in inside)
    if origin in (Union, UnionType):
        return " or ".join(_accepts(each, metadata) for each in inside)
    if origin in (list, tuple):
        each = (*inside, Ellipsis) if origin is list else inside
        return f"[{', '.join('…' if one is Ellipsis else _accepts(one) for one in each)}]"
    if origin is dict:
        return f"{{{_accepts(inside[0])}: {_accepts(inside[1])}}}"
    flat = [each for outer in metadata for each in getattr(outer, "metadata", [outer])]
    if units := [text for validator, text in UNITS.items() if validator in flat]:
        return units[0]
    bounds = [f"{sign} {getattr(each, key):,}" for each in flat for key, sign in BOUNDS.items() if hasattr(each, key)]
    return f"{TYPES[kind]} {' and '.join(bounds if kind in (int, float) else [])}".strip()


def _default(value: Any) -> str | None:
    """A default as a file would have it: of a component the name, of any other section nothing."""
    if isinstance(value, dict) and value:
        return value.get("name")
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _sentences(config_class: type[Config]) -> dict[str, str]:
    """The text under each field in the source code, which Python does not keep."""
    found: dict[str, str] = {}
    for each in reversed(config_class.__mro__[: config_class.__mro__.index(Config)]):
        for field, text in itertools.pairwise(_classes(inspect.getfile(each))[each.__name__].body):
            if isinstance(field, ast.AnnAssign) and isinstance(text, ast.Expr) and isinstance(text.value, ast.Constant):
                found[ast.unparse(field.target)] = " ".join(str(text.value.value).split())
    return found


@functools.cache
def _classes(file: str) -> dict[str, ast.ClassDef]:
    return {node.name: node for node in ast.parse(Path(file).read_bytes()).body if isinstance(node, ast.ClassDef)}


if __name__ == "__main__":
    PAGE.write_text(reference(), encoding="utf-8")
