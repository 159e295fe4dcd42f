"""A task for pretrained models: given the first line of a function of Python's standard library, write the start of its body."""

import ast
import json
from collections.abc import Iterable, Iterator
from pathlib import Path

from disttrain.tasks.data.text import PythonSourceConfig

LONGEST_BODY = 150
"""In characters, so that nearly all rows fit into the sequence's length."""


def write_rows(path: Path, rows: Iterable[tuple[str, str]]) -> None:
    """Writes the task as JSON lines with a prompt and a completion."""
    path.write_text("".join(json.dumps({"prompt": head, "completion": body}) + "\n" for head, body in rows))


def functions(shortest_body: int = LONGEST_BODY) -> Iterator[tuple[str, str]]:
    """Yields the first line of each function, and the start of its body without the docstring, indented by tabs."""
    for document in PythonSourceConfig().documents():
        for node in ast.walk(ast.parse(document.path.read_bytes())):
            if isinstance(node, ast.FunctionDef):
                statements = node.body[1:] if ast.get_docstring(node) else node.body
                body = "".join(f"\n{ast.unparse(statement)}" for statement in statements).replace("    ", "\t")
                if len(body) >= shortest_body:
                    yield f"def {node.name}({ast.unparse(node.args)}):", body[:LONGEST_BODY]
