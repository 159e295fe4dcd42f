"""Prints the oldest version of each library, as pip's constraints, for `make test-oldest`.

With the argument "recipes", they are the floors of a plain installation. Without it, they are those that all features need.
"""

import re
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]
TOOLS = {"pytest", "pytest-xdist", "pytest-timeout", "hypothesis", "networkx", "mpich", "ruff", "mypy"}
"""Only the tests use these, so any version will do."""
OF_THE_EXTRAS = {"numpy": "2", "tokenizers": "0.22"}
"""pyarrow and transformers, which the extra ``hf`` brings, refuse older ones."""


def floors(with_extras=False):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    lists = [project["dependencies"], *(project["optional-dependencies"].values() if with_extras else ())]
    found = (re.match(r"([\w.-]+)>=([\d.]+)", requirement) for each in lists for requirement in each)
    return {match[1]: match[2] for match in found if match and match[1] not in TOOLS}


def floors_of_all_features():
    sys.path.insert(0, str(ROOT))
    from disttrain.core.library_versions import NEWER_FLOORS

    return floors(with_extras=True) | OF_THE_EXTRAS | {name: floor for name, (floor, *_) in NEWER_FLOORS.items()}


if __name__ == "__main__":
    chosen = floors() if sys.argv[1:] == ["recipes"] else floors_of_all_features()
    print("\n".join(f"{name}=={version}" for name, version in chosen.items()))
