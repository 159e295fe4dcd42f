"""The scripts behind the docs' figures are seldom run, so a change of the package can break them unnoticed."""

import ast
from pathlib import Path

import pytest


@pytest.mark.parametrize("path", sorted((Path(__file__).parents[2] / "simulations").glob("*.py")), ids=lambda path: path.stem)
def test_what_a_script_imports_from_the_package_exists(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and node.module.startswith("disttrain"):
            exec(ast.unparse(node), {})
