"""Takes Ray's requests to the clouds' metadata addresses out of every process that has this folder on its path.

A head makes them when it starts, even with its usage statistics off. It runs in processes of its own, and Python imports a module
of this name at their start.
"""

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from types import ModuleType
from typing import Any


class WithoutMetadataRequests:
    def find_spec(self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None) -> ModuleSpec | None:
        is_the_module = name.startswith("ray.") and name.endswith(".usage_lib")  # its package differs between versions
        spec = PathFinder.find_spec(name, path) if is_the_module else None
        if spec is None:
            return None
        loader: Any = spec.loader
        execute = loader.exec_module

        def execute_and_replace(module: Any) -> None:
            execute(module)
            module.get_cloud_from_metadata_requests = lambda: "unknown"

        loader.exec_module = execute_and_replace
        return spec


def _run_the_hidden_one() -> None:
    """Runs the ``sitecustomize`` that comes later on the search path, such as Debian's."""
    folders = [os.path.abspath(each) for each in sys.path]
    own = os.path.dirname(__file__)
    spec = PathFinder.find_spec("sitecustomize", [each for each in folders[folders.index(own) :] if each != own])
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


if __name__ == "sitecustomize":
    sys.meta_path.insert(0, WithoutMetadataRequests())
    _run_the_hidden_one()
