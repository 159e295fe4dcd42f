"""Writes api.md from `api.template`, with the signatures and docstrings of the stable names.

`make reference` runs it. In the template, a line such as ``::: disttrain.Run`` stands for a class, a function or a value. Below a
class, ``members:`` lists its stable members, and ``constructor: hidden`` says that users do not call it themselves.

Signatures are read from the source, so the page does not depend on the versions of Python and torch.
"""

import ast
import functools
import importlib
import inspect
import re
import textwrap
import typing
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

TEMPLATE = Path(__file__).with_name("api.template")
PAGE = Path(__file__).with_name("api.md")
ITEM = re.compile(r"(?m)^::: ([\w.]+)\.(\w+)\n((?: .+\n)*)")
WIDTH = 100
"""A longer signature gets a line for each parameter."""
LISTS = {"Args": "Arguments", "Raises": "Raises"}
"""The titles of a docstring's sections that have an entry for each name."""
ATTRIBUTES = re.compile(r"(?m)^Attributes:\n((?: .+\n?)+)")
"""This section of a class's docstring is left out. Each stable attribute gets its entry under a heading of its own."""


class Definition(NamedTuple):
    node: ast.stmt | None
    """A function, a class or an assignment; None for an attribute that only its class's docstring lists."""
    docstring: str


def api() -> str:
    return ITEM.sub(lambda item: _item(*item.groups()), TEMPLATE.read_text(encoding="utf-8"))


def _item(module: str, name: str, options: str) -> str:
    settings = dict(line.strip().split(": ") for line in options.splitlines())
    if unknown := settings.keys() - {"constructor", "members"}:
        raise ValueError(f"{TEMPLATE.name}: {name} has the options {sorted(unknown)}, but only constructor and members exist")
    thing = getattr(importlib.import_module(module), name)
    definition = _in_module(module, name)
    if not inspect.isclass(thing):
        return _entry(f"### `{module}.{name}`", _signature(name, definition.node), definition.docstring)
    signature = f"class {name}"
    if settings.get("constructor") != "hidden":
        signature = _call(signature, _constructor(thing))
    entries = [_entry(f"### `{module}.{name}`", signature, ATTRIBUTES.sub("", definition.docstring))]
    for path in settings.get("members", "").split():
        member = _member(thing, path)
        entries.append(_entry(f"#### `{name}.{path}`", _signature(path, member.node), member.docstring))
    return "\n".join(entries)


def _entry(heading: str, signature: str, docstring: str) -> str:
    if not docstring:
        raise ValueError(f"{heading.strip('# ')} is stable, so it must exist and have a docstring")
    code = f"```python\n{signature}\n```\n\n" if signature else ""
    return f"{heading}\n\n{code}{markdown(docstring)}\n"


# --- finding definitions -----------------------------------------------------------------------------------------------------


@functools.cache
def _tree(module: str) -> ast.Module:
    return ast.parse(inspect.getsource(importlib.import_module(module)))


def _definitions(body: Sequence[ast.stmt]) -> Iterator[tuple[str, Definition]]:
    """Yields what some statements define, by name. An assignment's docstring is the text that follows it."""
    for node, following in pairwise([*body, None]):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name, Definition(node, ast.get_docstring(node) or "")
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            target = node.target if isinstance(node, ast.AnnAssign) else node.targets[0]
            has_text = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
            yield ast.unparse(target), Definition(node, inspect.cleandoc(following.value.value) if has_text else "")


def _in_module(module: str, name: str) -> Definition:
    """Returns the definition of a name that a module defines or imports."""
    if definition := dict(_definitions(_tree(module).body)).get(name):
        return definition
    for node in ast.walk(_tree(module)):
        if isinstance(node, ast.ImportFrom) and any(alias.name == name for alias in node.names):
            return _in_module(node.module, name)
    raise ValueError(f"{module} neither defines nor imports {name}")


def _own_classes(cls: type) -> list[ast.ClassDef]:
    """Returns a class and those of its bases that are disttrain's."""
    return [_in_module(each.__module__, each.__name__).node for each in cls.__mro__ if each.__module__.startswith("disttrain")]


def _in_class(cls: type, name: str) -> Iterator[Definition]:
    """Yields the definitions of a member, in the bodies and the constructors of a class and its bases."""
    for node in _own_classes(cls):
        for found, definition in _definitions(node.body):
            if found == name:
                yield definition
            elif found == "__init__":
                yield from (inner for target, inner in _definitions(definition.node.body) if target == f"self.{name}")


def _member(cls: type, path: str) -> Definition:
    """Returns a member's first definition, with the first docstring. A path may lead through a property."""
    name, _, rest = path.partition(".")
    if rest:
        return _member(typing.get_type_hints(getattr(cls, name).fget)["return"], rest)
    found = list(_in_class(cls, name))
    docstrings = [each.docstring for each in found] + [_attributes(node).get(name) for node in _own_classes(cls)]
    return Definition(found[0].node if found else None, next(filter(None, docstrings), ""))


def _attributes(node: ast.ClassDef) -> dict[str, str]:
    """Returns the entries of the section ``Attributes`` in a class's docstring."""
    section = ATTRIBUTES.search(ast.get_docstring(node) or "")
    entries = _entries(section[1]) if section else {}
    return {name: text[0].upper() + text[1:] for name, text in entries.items()}


# --- signatures --------------------------------------------------------------------------------------------------------------


def _signature(name: str, node: ast.stmt | None) -> str:
    """Returns the line that declares a function, a property or a value; empty for a value without an annotation."""
    if isinstance(node, ast.AnnAssign):
        return f"{name}: {_annotation(node.annotation)}"
    if not isinstance(node, ast.FunctionDef):
        return ""
    decorators = [ast.unparse(each) for each in node.decorator_list]
    if "property" in decorators:
        return f"{name}: {_annotation(node.returns)}"
    marks = "".join(f"@{each}\n" for each in decorators if each in ("classmethod", "staticmethod", "contextmanager"))
    return marks + _call(f"def {name}", _parameters(node), f" -> {_annotation(node.returns)}")


def _constructor(cls: type) -> list[str]:
    """Returns the parameters of ``__init__``, or else the fields of a config, an optimizer or a dataclass."""
    constructor = next(_in_class(cls, "__init__"), None)
    if constructor and not hasattr(cls, "__signature__"):
        return _parameters(constructor.node)
    fields = inspect.signature(cls).parameters.values()
    by_position = [_field(field) for field in fields if field.kind is not field.KEYWORD_ONLY]
    by_name = [_field(field) for field in fields if field.kind is field.KEYWORD_ONLY]
    return [*by_position, "*", *by_name] if by_name else by_position


def _field(field: inspect.Parameter) -> str:
    """Returns a field with its default. Three dots stand for a default that is no plain value."""
    if field.default is field.empty:
        return field.name
    is_plain = isinstance(field.default, bool | int | float | str | tuple | None)
    return f"{field.name}={field.default!r}".replace("'", '"') if is_plain else f"{field.name}=..."


def _parameters(function: ast.FunctionDef) -> list[str]:
    arguments = function.args
    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + arguments.defaults
    found = list(map(_parameter, positional, defaults))
    if arguments.posonlyargs:
        found.insert(len(arguments.posonlyargs), "/")
    if arguments.vararg or arguments.kwonlyargs:
        found.append(f"*{_parameter(arguments.vararg) if arguments.vararg else ''}")
    found += map(_parameter, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        found.append(f"**{_parameter(arguments.kwarg)}")
    return [each for each in found if each not in ("self", "cls")]


def _parameter(argument: ast.arg, default: ast.expr | None = None) -> str:
    text = f"{argument.arg}: {_annotation(argument.annotation)}" if argument.annotation else argument.arg
    return text if default is None else f"{text} = {ast.unparse(default)}".replace("'", '"')


def _annotation(node: ast.expr) -> str:
    """Returns a type as it is written, without the quotes of a forward reference."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    return ast.unparse(node).replace("'", '"')


def _call(start: str, parameters: Sequence[str], end: str = "") -> str:
    line = f"{start}({', '.join(parameters)}){end}"
    if len(line) <= WIDTH:
        return line
    return "\n".join([f"{start}(", *(f"    {each}," for each in parameters), f"){end}"])


# --- docstrings --------------------------------------------------------------------------------------------------------------


def markdown(docstring: str) -> str:
    """Turns a docstring's sections, its examples after ``::``, and its few marks of reStructuredText into Markdown."""
    text = re.sub(r":(?:class|func|meth|attr|data|mod):`~?", "`", docstring + "\n").replace("``", "`")
    text = re.sub(r"(?m)^(.*)::\n\n((?:    .*\n|\n(?=    ))+)", _example, text)
    text = re.sub(r"(?m)^(\w+):\n((?:    .*\n)+)", _section, text)
    return text.strip()


def _example(match: re.Match[str]) -> str:
    introduction = f"{match[1]}:\n\n" if match[1] else ""
    return f"{introduction}```python\n{textwrap.dedent(match[2])}```\n"


def _section(match: re.Match[str]) -> str:
    title, body = match.groups()
    if title not in LISTS:
        return _filled(f"**{title}:** {' '.join(body.split())}") + "\n"
    items = [_filled(f"- `{name}`: {text}", indent="  ") for name, text in _entries(body).items()]
    return "\n".join([f"**{LISTS[title]}:**", "", *items, ""])


def _entries(section: str) -> dict[str, str]:
    found = re.findall(r"(?m)^    (\S.*?): (.*(?:\n        .*)*)", section)
    return {name: " ".join(text.split()) for name, text in found}


def _filled(text: str, indent: str = "") -> str:
    return textwrap.fill(text, 130, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False)


if __name__ == "__main__":
    PAGE.write_text(api(), encoding="utf-8")
