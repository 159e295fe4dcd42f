"""Runs or imports a script by the path that it had in an earlier release. Each such path is a link to this file."""

import importlib
import os
import runpy
import sys
from pathlib import Path

FOLDER = Path(__file__).resolve().parent
REPLACED = {
    "auto_sweep": "second_machine",
    "finetune": "second_machine",
    "link_budget": "second_machine",
    "outer_steps": "many_sites_loss",
}


def module_of(name: str) -> str:
    """Returns the module that the script ``name`` has become."""
    if name in REPLACED:
        print(f"note: {REPLACED[name]} has replaced {name}, and has other options: see its --help", file=sys.stderr)
        name = REPLACED[name]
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
