"""Reads docs/api.md, which is the one list of stable Python names.

A line such as "From `disttrain.optim`:" names modules, and the list below it has their names: an item's code, up to its colon. An
indented item has members of the name above it. Parentheses hold the parameters; `…` stands for further ones.
"""

import re
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "api.md"


def stable_names(page=PAGE):
    """Returns the parameters as the page shows them, or None, by a name such as ``disttrain:Run.prepare``."""
    found = {}
    for modules, items in re.findall(r"(?m)^From (`.*`):\n\n((?:.+\n)+)", page.read_text(encoding="utf-8")):
        for module in re.findall(r"`(.+?)`", modules):
            found |= {f"{module}:{name}": shown for name, shown in _names_in(items)}
    return found


def _names_in(items):
    owner = ""
    for indent, codes in re.findall(r"(?m)^( *)- ((?:`[^`]+`[,\s]*)+):", items):
        for name, parentheses in re.findall(r"`([\w.]+)(\(.*?\))?`", codes):
            yield f"{owner}.{name}" if indent else name, parentheses[1:-1] if parentheses else None
            owner = owner if indent else name
