"""Names the path of a value in nested settings, and where it was written."""

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

KeyPath = tuple[str | int, ...]
"""The position of a value in a config: keys, and indices of lists."""


class Origin(NamedTuple):
    """The source of a setting: a file and its line, or a source without lines, such as the command line."""

    source: str
    line: int | None = None

    def __str__(self) -> str:
        return self.source if self.line is None else f"{self.source}:{self.line}"


class ConfigProblem(NamedTuple):
    """One mistake: where it was written, which setting it concerns (none: the whole file), and what is wrong.

    As text it is one printable line, whatever the file holds.
    """

    origin: Origin
    path: KeyPath
    message: str

    def __str__(self) -> str:
        text = ": ".join(filter(None, [str(self.origin), dotted(self.path), self.message]))
        return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)


def dotted(path: KeyPath) -> str:
    """A path as it is written on the command line: ``optimizer.groups[0].lr``."""
    return "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path).removeprefix(".")


def leaves(tree: Mapping[str, Any], path: KeyPath = ()) -> Iterator[tuple[KeyPath, Any]]:
    """Every value that is not a section, with its path; an empty section counts as a value."""
    for key, value in tree.items():
        if isinstance(value, Mapping) and value:
            yield from leaves(value, (*path, key))
        else:
            yield (*path, key), value


def difference(old: Mapping[str, Any], new: Mapping[str, Any]) -> list[tuple[str, Any, Any]]:
    """Returns the dotted key, old value and new value of each setting that differs between two configs of plain values.

    A key that one config lacks has the value None there.
    """
    before = dict(leaves(old))
    after = dict(leaves(new))
    paths = dict.fromkeys([*before, *after])
    pairs = [(dotted(path), before.get(path), after.get(path)) for path in paths]
    return [(key, was, becomes) for key, was, becomes in pairs if was != becomes]


def by_dotted_key(settings: dict[str, Any]) -> dict[str, Any]:
    return {dotted(path): value for path, value in leaves(settings)}
