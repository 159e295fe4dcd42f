"""Writes api.md, which lists the public Python names, from each package's ``__all__`` and the docstrings.

`make reference` runs it.
"""

import importlib
import inspect
import pkgutil
from pathlib import Path

import disttrain
from disttrain.component import Config

PAGE = Path(__file__).with_name("api.md")
INTRODUCTION = """\
# The Python API

These names are public: a program that uses them [keeps working](upgrading.md) in later releases. A config class takes the keys of
[its section](reference.md) as keyword arguments. `docs/write_api.py` writes this page from the source code.
"""
WITH_METHODS = ("Run", "Strategy", "World")
"""The classes whose methods a program calls or overrides."""
INHERITED = {"Run": ("record", "step")}
"""What programs use of a base class that is not public itself."""


def public_packages():
    """Returns the packages that have an ``__all__``."""
    folders = pkgutil.walk_packages(disttrain.__path__, "disttrain.")
    names = ["disttrain", *sorted(each.name for each in folders if each.ispkg and each.name != "disttrain.legacy")]
    return [package for package in map(importlib.import_module, names) if "__all__" in vars(package)]


def summary(thing):
    """Returns the first paragraph of a docstring of ours, in one line."""
    is_ours = getattr(thing, "__module__", "").startswith("disttrain") or isinstance(thing, property)
    text = inspect.cleandoc(thing.__doc__ or "") if is_ours else ""
    if inspect.isclass(thing) and text.startswith(f"{thing.__name__}("):  # a dataclass makes one up
        return ""
    words = " ".join(text.partition("\n\n")[0].split())
    return words.replace("``", "`").replace(":meth:", "").replace(":func:", "").replace(":class:", "").replace(":attr:", "")


def arguments(function):
    """Returns the parameters with their plain defaults, and without types."""
    shown = []
    for each in inspect.signature(function).parameters.values():
        is_plain = each.default is each.empty or isinstance(each.default, bool | int | float | str | tuple | None)
        shown.append(each.replace(annotation=each.empty, default=each.default if is_plain else ...))
    return str(inspect.Signature([each for each in shown if each.name != "self"])).replace("Ellipsis", "…")


def entry(name, thing, indent=""):
    """Returns the line for one name."""
    text = summary(thing)
    if inspect.isclass(thing) and issubclass(thing, Config):
        chosen_by = thing.model_fields.get("name")
        title = f"**`{name}`**" + ("" if chosen_by is None or chosen_by.is_required() else f" (`name: {chosen_by.default}`)")
    elif inspect.isroutine(thing) or (inspect.isclass(thing) and name not in WITH_METHODS):
        title = f"**`{name}`**`{arguments(thing)}`" if _has_signature(thing) else f"**`{name}`**"
    else:
        title = f"**`{name}`**"
        text = f"The registry of every {thing.kind}." if type(thing).__name__ == "Registry" else text
    return f"{indent}- {title}" + (f": {text}" if text else "")


def _has_signature(thing):
    return inspect.isroutine(thing) or not issubclass(thing, BaseException)


def methods(cls):
    """Yields the lines for the public methods and properties that a class defines itself, and for :data:`INHERITED`."""
    for name, member in vars(cls).items():
        if not name.startswith("_") and (inspect.isfunction(member) or isinstance(member, property | classmethod)):
            yield entry(name, getattr(cls, name), "  ")
    for name in INHERITED.get(cls.__name__, ()):
        yield entry(name, getattr(cls, name), "  ")


def api():
    """Returns the page."""
    lines = [INTRODUCTION.rstrip()]
    for package in public_packages():
        lines += ["", f"## {package.__name__}", "", summary_of_package(package), ""]
        for name in sorted(package.__all__, key=str.lower):
            thing = getattr(package, name)
            lines += [entry(name, thing), *(methods(thing) if name in WITH_METHODS else ())]
    return "\n".join(lines) + "\n"


def summary_of_package(package):
    """Returns the first line of a package's docstring."""
    return package.__doc__.splitlines()[0].replace("``", "`")


if __name__ == "__main__":
    PAGE.write_text(api(), encoding="utf-8")
