"""Prints the oldest version of each library that pyproject.toml allows, as pip's constraints, for `make test-oldest`."""

import re
import tomllib
from pathlib import Path

TOOLS = {"pytest", "pytest-xdist", "pytest-timeout", "hypothesis", "networkx", "mpich", "ruff", "mypy"}
"""Only the tests use these, so any version will do."""


def floors():
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
    lists = [project["dependencies"], *project["optional-dependencies"].values()]
    found = (re.match(r"([\w.-]+)>=([\d.]+)", requirement) for each in lists for requirement in each)
    return {match[1]: match[2] for match in found if match and match[1] not in TOOLS}


if __name__ == "__main__":
    print("\n".join(f"{name}=={version}" for name, version in floors().items()))
