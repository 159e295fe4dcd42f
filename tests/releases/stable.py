"""Reads docs/api.md, which is the one list of stable Python names.

A heading of the third level names a class, a function or a value, and those of the fourth level below it name its members. A
class that is shown without parentheses has a constructor that is not offered.
"""

import re
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "api.md"


def stable_names():
    """Returns whether its parameters are stable too, by a name such as ``disttrain:Run.prepare``."""
    found = {}
    for item in PAGE.read_text(encoding="utf-8").split("\n### ")[1:]:
        module, name = re.match(r"`([\w.]+)\.(\w+)`\n", item).groups()
        found[f"{module}:{name}"] = f"```python\nclass {name}\n```" not in item
        found |= {f"{module}:{member}": True for member in re.findall(r"(?m)^#### `([\w.]+)`$", item)}
    return found
