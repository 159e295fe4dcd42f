"""Reads and writes YAML with plain values only: null, booleans, numbers, text, lists, and mappings with text as keys.

ruamel parses YAML 1.2: ``3e-4`` and ``1e6`` are numbers; ``on``, ``yes``, ``12:30`` and dates are text. Tags are
refused, and a key given twice is an error. Each value's line is kept, and mistakes are collected, so that they can be reported
together. The writer's output reads back as the same values.
"""

import json
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from ruamel.yaml import YAML
from ruamel.yaml.constructor import SafeConstructor
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode

from disttrain.core.settings.paths import ConfigProblem, KeyPath, Origin

MAX_DEPTH, MAX_VALUES = 30, 10_000

LARGEST_EXACT = 2**53  # beyond it, a float's last digits need not be those that were written
TEXT_TAG = re.compile("tag:yaml.org,2002:(str|timestamp|merge|value)")
KNOWN_TAG = re.compile(f"{TEXT_TAG.pattern}|tag:yaml.org,2002:(int|float|bool|null|seq|map)")

# Text that matches is written without quotes. It leaves out constants and numbers, and the booleans of YAML 1.1.
PLAIN = re.compile(r"(?!(y|yes|n|no|on|off|true|false|null|0x[a-f]+)$)([a-z/][a-z0-9_./+-]*|[0-9.]+[a-z]{1,3})", re.I | re.ASCII)


@dataclass
class ParsedYaml:
    """The result of parsing a YAML text: its plain ``value``, the origin of each part, and the mistakes that were found."""

    origin_of_line: Callable[[int], Origin]
    constructor: SafeConstructor
    value: Any = None
    origins: dict[KeyPath, Origin] = field(default_factory=dict)
    """The origin of each value inside ``value``."""
    problems: list[ConfigProblem] = field(default_factory=list)

    def take(self, node: Node, path: KeyPath, origin: Origin) -> Any:
        """Converts a node at ``path`` to a plain value, and records its ``origin`` and its mistakes."""
        if len(path) > MAX_DEPTH or len(self.origins) > MAX_VALUES:
            raise RecursionError
        self.origins[path] = origin
        if node.ctag.handle or not KNOWN_TAG.fullmatch(str(node.tag)):
            self.problems.append(
                ConfigProblem(origin, path, f"the tag {node.tag} is not allowed; a config holds plain values only")
            )
            return None
        if isinstance(node, MappingNode):
            return self._mapping(node, path)
        if isinstance(node, SequenceNode):
            return [self.take(each, (*path, index), self._origin(each)) for index, each in enumerate(node.value)]
        assert isinstance(node, ScalarNode)
        return self._scalar(node)

    def _scalar(self, node: ScalarNode) -> Any:
        """The value of a scalar. ``1e6`` is a whole number: this is how people write large ones.

        ``1_000`` stays text until a setting asks for a number, and so does what a float cannot hold.
        """
        if TEXT_TAG.fullmatch(str(node.tag)) or "_" in node.value:
            # JSON is YAML, and escapes a character beyond U+FFFF as a pair of surrogates, which are joined.
            return node.value.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")
        value = self.constructor.construct_object(node)
        if isinstance(value, float) and "e" in node.value.lower() and value.is_integer() and abs(value) <= LARGEST_EXACT:
            return int(value)
        return node.value if isinstance(value, int | float) and not abs(value) <= sys.float_info.max else value

    def _key(self, node: Node) -> tuple[str, str | None]:
        """Returns the text of a key, and an error message if the key is not usable."""
        if not isinstance(node, ScalarNode):
            return "?", "a key must be text"
        if node.value == "<<" and node.style is None:
            return node.value, "merging is not supported; write the keys themselves"
        key = None if node.ctag.handle or not KNOWN_TAG.fullmatch(str(node.tag)) else self._scalar(node)
        return (key, None) if isinstance(key, str) else (node.value, "a key must be text; put it in quotes")

    def _origin(self, node: Node) -> Origin:
        return self.origin_of_line(node.start_mark.line + 1)

    def _mapping(self, node: MappingNode, path: KeyPath) -> dict[str, Any]:
        """Converts a mapping. Entries with an unusable or repeated key are left out, and recorded as problems."""
        values: dict[str, Any] = {}
        for key_node, value_node in node.value:
            key, mistake = self._key(key_node)
            inner, origin = (*path, key), self._origin(key_node)
            if key in values:
                mistake = f"given twice, first at {self.origins[inner]}"
            if mistake:
                self.problems.append(ConfigProblem(origin, inner, mistake))
            else:
                values[key] = self.take(value_node, inner, origin)
        return values


def read_yaml(text: str, path: KeyPath, origin_of_line: Callable[[int], Origin]) -> ParsedYaml:
    """Reads a text whose value stands at ``path`` of a config; a value that cannot be read is None, with a problem."""
    yaml = YAML(typ="safe", pure=True)
    reading, line = ParsedYaml(origin_of_line, yaml.constructor), 1
    try:
        node: Node | None = yaml.compose(text)
        if node is not None:
            reading.value = reading.take(node, path, origin_of_line(1))
        return reading
    except RecursionError:
        message = f"nested deeper than {MAX_DEPTH} levels, or more than {MAX_VALUES:,} values, counting what aliases stand for"
    except MarkedYAMLError as error:
        mark = error.problem_mark or error.context_mark
        line = mark.line + 1 if mark else 1
        message = f"not valid YAML: {', '.join(filter(None, [error.context, error.problem]))}"
        if r"'\t'" in message:
            message += "; use spaces, not tabs: `expand FILE` replaces them"
    except (YAMLError, ArithmeticError, ValueError, AssertionError) as error:  # such as what chr() thinks of "\U99999999"
        message = f"not valid YAML: {next(iter(str(error).splitlines()), type(error).__name__)}"
    reading.problems.append(ConfigProblem(origin_of_line(line), path, message))
    return reading


def write_yaml(tree: Mapping[str, Any], comment: Callable[[KeyPath], str] | None = None) -> str:
    """Returns ``tree`` as YAML, one line for each leaf. With ``comment``, each such line ends in ``# comment(path)``."""
    rows = list(_rows(tree, ()))
    if comment is None:
        return "".join(f"{text}\n" for text, _ in rows)
    width = max((len(text) for text, path in rows if path is not None), default=0)
    return "".join(f"{text:<{width}}  # {comment(path)}\n" if path else f"{text}\n" for text, path in rows)


def _rows(tree: Mapping[str, Any], path: KeyPath) -> Iterator[tuple[str, KeyPath | None]]:
    """Lines of block style, with the path of the leaf that each holds, or None for a section's heading."""
    indent = "  " * len(path)
    for key, value in tree.items():
        if isinstance(value, Mapping) and value:
            yield f"{indent}{_flow(key)}:", None
            yield from _rows(value, (*path, key))
        else:
            yield f"{indent}{_flow(key)}: {_flow(value)}", (*path, key)


def _flow(value: Any) -> str:
    """A value within one line: JSON, which is YAML too, or text that needs no quotes. What cannot be printed is escaped."""
    if isinstance(value, str) and PLAIN.fullmatch(value):
        return value
    text = json.dumps(value, ensure_ascii=False)
    return "".join(each if each.isprintable() else f"\\U{ord(each):08x}" for each in text)
