"""The scripts behind the docs' figures are seldom run, so a change of the package can break them unnoticed."""

import ast
import importlib
import re
import subprocess
import sys

import pytest

from simulations.shared.places import ROOT

FOLDER = ROOT / "simulations"
FILES = sorted(FOLDER.glob("*/**/*.py"))


def module_of(path):
    return ".".join(path.relative_to(ROOT).with_suffix("").parts)


def import_from_the_package(source):
    """Runs a script's imports of disttrain, also those inside its functions."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.ImportFrom) and node.module.startswith("disttrain"):
            exec(ast.unparse(node), {})
        elif isinstance(node, ast.Import):
            for name in (each.name for each in node.names if each.name.startswith("disttrain")):
                importlib.import_module(name)


@pytest.mark.parametrize("path", FILES, ids=module_of)
def test_what_a_script_imports_from_the_package_exists(path):
    import_from_the_package(path.read_text())


@pytest.mark.parametrize(
    "stale", ["from disttrain.cli.launch import worker", "import disttrain.worker", "from disttrain.worlds import ElasticWorld"]
)
def test_an_import_of_what_has_moved_is_noticed(stale):
    with pytest.raises(ImportError):
        import_from_the_package(f"def main():\n    {stale}")


@pytest.mark.slow
def test_every_script_can_be_imported():
    """In a process of its own, because some of them register components. Flower and DeepSpeed are not in this environment."""
    modules = [module_of(path) for path in FILES if path.stem not in ("flower_app", "grpo_program", "rl_iteration")]
    subprocess.run([sys.executable, "-c", "import " + ", ".join(modules)], cwd=ROOT, check=True)


def test_the_index_names_every_script():
    index = (FOLDER / "README.md").read_text()
    scripts = [path for path in FILES if 'if __name__ == "__main__"' in path.read_text()]
    names = [path.parent.name if path.stem == "__main__" else path.stem for path in scripts]
    assert len(names) > 40
    assert [name for name in names if not re.search(rf"`{name}[` ]", index)] == []
