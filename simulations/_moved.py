"""Runs or imports a script by the path that it had in version 0.1. The other scripts in this folder are links to this file."""

import importlib
import os
import runpy
import sys
from pathlib import Path

FOLDER = Path(__file__).resolve().parent
REPLACED = {"auto_sweep": "second_machine", "outer_steps": "many_sites_loss"}


def module_of(name: str) -> str:
    """Returns the module that the script ``name`` has become."""
    name = REPLACED.get(name, name)
    for room in ("benchmarks", "checks", "papers"):
        if (FOLDER / room / f"{name}.py").exists() or (FOLDER / room / name / "__main__.py").exists():
            return f"simulations.{room}.{name}"
    sys.exit(f"{name} is no script; {FOLDER / 'README.md'} lists them")


def run(module: str) -> None:
    """Runs a module as ``python -m`` does in the repository's root. The processes that it starts find it, too."""
    root = str(FOLDER.parent)
    sys.path.insert(0, root)
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [root, os.environ.get("PYTHONPATH")]))
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    run(module_of(Path(__file__).stem))
elif __name__ != "simulations._moved":
    sys.modules[__name__] = importlib.import_module(module_of(Path(__file__).stem))
