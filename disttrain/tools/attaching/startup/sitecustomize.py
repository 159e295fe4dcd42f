"""Wraps the functions in ``WRAPPED`` when their modules are imported. Python imports a module of this name at its start.

It runs in every Python process of the command, so it imports nothing but the standard library until a wrapper is called.
"""

import os
import sys
from collections.abc import Sequence
from functools import wraps
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import module_from_spec
from types import ModuleType
from typing import Any

MARK = "/disttrain-instructions."
"""Begins the entry of ``PYTHONPATH`` that is no folder. A verb, a dot and the encoded instructions follow."""
_ALWAYS = [
    ("torch.distributed.distributed_c10d", "init_process_group", "connect"),
    ("torch.nn.parallel.distributed", "DistributedDataParallel.__init__", "build_ddp"),
    ("torch.nn.parallel.distributed", "DistributedDataParallel.register_comm_hook", "register_comm_hook"),
    ("torch.distributed.fsdp._fully_shard._fully_shard", "fully_shard", "fully_shard"),
    ("torch.distributed.fsdp.fully_sharded_data_parallel", "FullyShardedDataParallel.__init__", "refuse_sharding"),
    ("deepspeed.runtime.engine", "DeepSpeedEngine.__init__", "refuse_sharding"),
]
WRAPPED = {
    "attach": [
        *_ALWAYS,
        ("transformers.trainer", "Trainer.train", "train"),
        ("lightning.pytorch.trainer.trainer", "Trainer.fit", "train"),
        ("pytorch_lightning.trainer.trainer", "Trainer.fit", "train"),
    ],
    "profile": [
        *_ALWAYS,
        ("torch.serialization", "save", "save_by_torch"),
        ("safetensors.torch", "save_file", "save"),
        # These make a folder, delete older files or save into memory before they come to the two above.
        ("torch.distributed.checkpoint.state_dict_saver", "save", "save"),
        ("torch.distributed.checkpoint.state_dict_saver", "async_save", "save"),
        ("accelerate.accelerator", "Accelerator.save_state", "save"),
        ("accelerate.accelerator", "Accelerator.save_model", "save"),
        ("transformers.trainer", "Trainer.save_model", "save"),
        ("transformers.modeling_utils", "PreTrainedModel.save_pretrained", "save"),
        ("diffusers.models.modeling_utils", "ModelMixin.save_pretrained", "save"),
        ("diffusers.pipelines.pipeline_utils", "DiffusionPipeline.save_pretrained", "save"),
        ("lightning.fabric.utilities.cloud_io", "_atomic_save", "save"),
        ("lightning_fabric.utilities.cloud_io", "_atomic_save", "save"),
    ],
}
"""For each verb: a module, a function in it, and that function's wrapper in `in_program.py`."""


class _WrappingFinder:
    def __init__(self, verb: str, instructions: str) -> None:
        self._wrapped = WRAPPED[verb]
        self._modules = {module for module, _, _ in self._wrapped}
        self._instructions = instructions

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self._modules or (spec := PathFinder.find_spec(name, path, target)) is None:
            return None
        loader: Any = spec.loader
        execute = loader.exec_module

        def execute_and_wrap(module: ModuleType) -> None:
            execute(module)
            for its_module, function, wrapper in self._wrapped:
                if its_module == name:
                    self._wrap(module, function, wrapper)

        loader.exec_module = execute_and_wrap
        return spec

    def _wrap(self, module: ModuleType, function: str, wrapper: str) -> None:
        class_name, _, name = function.rpartition(".")
        owner = getattr(module, class_name) if class_name else module
        original = getattr(owner, name)

        @wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            return _in_program().call(self._instructions, wrapper, original, *args, **kwargs)

        setattr(owner, name, call)


def _in_program() -> ModuleType:
    try:
        import_module("disttrain")
    except ModuleNotFoundError:
        sys.stderr.write(f"disttrain: the command trains with {sys.executable}, which lacks disttrain: install it there\n")
        sys.exit(2)
    return import_module("disttrain.tools.attaching.dispatch")


def _follow_the_instructions() -> None:
    entries = [each for each in sys.path if each.startswith(MARK)]
    sys.path[:] = [each for each in sys.path if each not in entries]
    if entries:
        verb, _, instructions = entries[0].removeprefix(MARK).partition(".")
        sys.meta_path.insert(0, _WrappingFinder(verb, instructions))


def _run_the_hidden_sitecustomize() -> None:
    """Runs the module that Python would have imported in place of this one. Debian and some clusters have one."""
    others = [each for each in sys.path if os.path.abspath(each) != os.path.dirname(__file__)]
    if (spec := PathFinder.find_spec("sitecustomize", others)) is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


if __name__ == "sitecustomize":
    _follow_the_instructions()
    _run_the_hidden_sitecustomize()
