"""The scripts behind the docs' figures are seldom run, so a change of the package can break them unnoticed."""

import ast
import importlib
import re
import subprocess
import sys

import pytest

from simulations.shared.places import ROOT

FOLDER = ROOT / "simulations"
FILES = sorted(path for path in FOLDER.glob("*/**/*.py") if not path.is_symlink())
OLD_PATHS = sorted(path for path in FOLDER.glob("*.py") if path.is_symlink())


def module_of(path):
    return ".".join(path.relative_to(ROOT).with_suffix("").parts)


@pytest.mark.parametrize("path", FILES, ids=module_of)
def test_what_a_script_imports_from_the_package_exists(path):
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and node.module.startswith("disttrain"):
            exec(ast.unparse(node), {})


@pytest.mark.slow
def test_every_script_can_be_imported():
    """In a process of its own, because some of them register components. Flower's app runs in an environment of its own."""
    modules = [module_of(path) for path in FILES if path.name != "flower_app.py"]
    subprocess.run([sys.executable, "-c", "import " + ", ".join(modules)], cwd=ROOT, check=True)


def test_the_paths_of_version_0_1_lead_to_scripts():
    from simulations import _moved

    assert len(OLD_PATHS) == 39
    for path in OLD_PATHS:
        assert path.resolve() == FOLDER / "_moved.py"
        assert _moved.module_of(path.stem).endswith(f".{_moved.REPLACED.get(path.stem, path.stem)}")


def test_an_old_command_runs_from_any_folder(tmp_path):
    command = [sys.executable, FOLDER / "thin_link_loss.py", "--help"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout
    assert "How far is thin_link behind ddp" in output


@pytest.mark.parametrize("name", ["finetune", "link_budget", "auto_sweep", "outer_steps"])
def test_a_replaced_benchmark_leads_to_its_successor_and_says_so(name, monkeypatch, capsys):
    from simulations._moved import REPLACED

    monkeypatch.delitem(sys.modules, f"simulations.benchmarks.{name}", raising=False)
    assert importlib.import_module(f"simulations.benchmarks.{name}").__name__ == f"simulations.benchmarks.{REPLACED[name]}"
    assert f"{REPLACED[name]} has replaced {name}" in capsys.readouterr().err


def test_an_old_import_path_gives_the_same_function():
    from disttrain.core.import_path import resolve
    from simulations.papers import wrong_labels

    assert resolve("simulations.wrong_labels:people") is wrong_labels.people


def test_the_index_names_every_script():
    index = (FOLDER / "README.md").read_text()
    scripts = [path for path in FILES if 'if __name__ == "__main__"' in path.read_text()]
    names = [path.parent.name if path.stem == "__main__" else path.stem for path in scripts]
    assert len(names) >= len(OLD_PATHS)
    assert [name for name in names if not re.search(rf"`{name}[` ]", index)] == []
