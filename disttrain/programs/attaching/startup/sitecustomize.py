"""Wraps the functions in ``WRAPPED`` when their modules are imported. Python imports a module of this name at its start.

It runs in every Python process of the command, so it imports nothing but the standard library until a wrapper is called. A
tool of the command may have an environment of its own, without disttrain, and with a Python as old as 3.6 or an older torch.
So annotations that only newer Pythons can evaluate are in quotes.
"""

import mmap
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from functools import wraps
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from types import ModuleType
from typing import Any

MARK = "/disttrain-instructions."
"""Begins the entry of ``PYTHONPATH`` that is no folder. A verb, a dot and the encoded instructions follow."""
_DISPATCH = "disttrain.programs.attaching.dispatch"
_ALWAYS = [
    ("torch.distributed.distributed_c10d", "init_process_group", "connect"),
    ("torch.nn.parallel.distributed", "DistributedDataParallel.__init__", "build_ddp"),
    ("torch.nn.parallel.distributed", "DistributedDataParallel.__setstate__", "load_ddp"),
    ("torch.nn.parallel.distributed", "DistributedDataParallel.__getstate__", "save_ddp"),
    ("torch.nn.parallel.distributed", "DistributedDataParallel.register_comm_hook", "register_comm_hook"),
    ("torch.distributed.fsdp._fully_shard._fully_shard", "fully_shard", "fully_shard"),
    ("torch.distributed.fsdp", "fully_shard", "fully_shard"),  # in case a later torch moves the private module
    ("torch.distributed.fsdp.fully_sharded_data_parallel", "FullyShardedDataParallel.__init__", "refuse_sharding"),
    ("torch.optim.optimizer", "Optimizer.__init__", "build_optimizer"),
    ("deepspeed.runtime.engine", "DeepSpeedEngine.__init__", "build_engine"),
    ("deepspeed.launcher.multinode_runner", "MultiNodeRunner.add_export", "export_to_hosts"),
    ("accelerate.utils.environment", "convert_dict_to_env_variables", "write_deepspeed_env"),
]
_ON_RAY = [
    ("ray._private.services", "start_raylet", "start_ray_node"),
    ("ray.dashboard.modules.job.sdk", "JobSubmissionClient.submit_job", "submit_ray_job"),
    ("ray._private.worker", "connect", "connect_to_ray"),
    ("ray.actor", "ActorClass._remote", "create_ray_actor"),
    ("ray._private.worker", "disconnect", "leave_ray"),
]
WRAPPED = {
    "attach": [
        *_ALWAYS,
        *_ON_RAY,
        ("transformers.trainer", "Trainer.train", "train"),
        ("lightning.pytorch.trainer.trainer", "Trainer.fit", "train"),
        ("pytorch_lightning.trainer.trainer", "Trainer.fit", "train"),
    ],
    "profile": [
        *_ALWAYS,
        ("torch.serialization", "save", "save"),
        *((f"safetensors.{kind}", name, "save") for kind in ("torch", "numpy") for name in ("save", "save_file")),
        *(("numpy", name, "save") for name in ("save", "savez", "savez_compressed")),
        *(("torch.distributed.checkpoint.state_dict_saver", name, "save_checkpoint") for name in ("save", "async_save")),
        ("transformers.trainer", "Trainer._save_checkpoint", "save_checkpoint"),
        ("deepspeed.runtime.engine", "DeepSpeedEngine.save_checkpoint", "save_checkpoint"),
        ("numpy", "memmap.__new__", "map_array"),
        ("wandb.sdk.wandb_init", "init", "start_wandb"),
        ("mlflow.tracking._tracking_service.utils", "_resolve_tracking_uri", "locate_mlflow"),
        ("ray", "init", "start_ray"),
        ("ray.util.client_connect", "connect", "refuse_ray"),
        ("ray.dashboard.modules.job.sdk", "JobSubmissionClient.submit_job", "refuse_ray"),
    ],
}
"""For each verb: a module, a function in it, and its wrapper: here, or in `in_program.py`, `in_profiled_program.py`,
`on_ray.py` or `arrival.py`."""
_TRAINING = ("build_ddp", "build_engine", "fully_shard", "refuse_sharding", "train")
"""The wrappers that show a distributed training. A Python without disttrain is a mere tool until it comes to one of these."""
_INFERENCE_ENGINES = ("vllm", "sglang")
"""A process group that one of these packages makes is left alone."""
JOIN_VARIABLE = "DISTTRAIN_ATTACH_JOIN"
_UNGUARDED = "DISTTRAIN_PROFILE_UNGUARDED"


def _is_ours(entry: str) -> bool:
    return entry.startswith(MARK) or entry == os.path.dirname(__file__)


def _export_to_hosts(add_export: Any, runner: Any, key: str, value: str) -> None:
    """DeepSpeed's launcher lets a line of ``.deepspeed_env`` replace a variable. Our entries of the search path stay in front."""
    if key.strip() == "PYTHONPATH":
        ours = filter(_is_ours, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        value = os.pathsep.join([*ours, *(each for each in value.strip().split(os.pathsep) if each and not _is_ours(each))])
        if _UNGUARDED in os.environ:
            add_export(runner, _UNGUARDED, os.environ[_UNGUARDED])
    add_export(runner, key, value)


def _write_deepspeed_env(as_lines: Any, current_env: "dict[str, str]") -> Any:
    """Accelerate appends all its variables to that file, where ours would outlast the command."""
    variables = {name: value for name, value in current_env.items() if name not in (JOIN_VARIABLE, _UNGUARDED)}
    variables["PYTHONPATH"] = os.pathsep.join(
        each for each in variables.get("PYTHONPATH", "").split(os.pathsep) if not _is_ours(each)
    )
    return as_lines({name: value for name, value in variables.items() if value or name != "PYTHONPATH"})


_without_disttrain: "dict[str, Any]" = {"export_to_hosts": _export_to_hosts, "write_deepspeed_env": _write_deepspeed_env}
"""The wrappers that also run in a Python that lacks disttrain. The guard of `profile` adds its own."""


class _WrappingFinder:
    def __init__(self, verb: str, instructions: str) -> None:
        self._wrapped = WRAPPED[verb]
        self._modules = {module for module, _, _ in self._wrapped}
        self._instructions = instructions
        self._wrappers = []  # type: list[Any]

    def find_spec(self, name: str, path: "Sequence[str] | None", target: "ModuleType | None" = None) -> "ModuleSpec | None":
        spec = PathFinder.find_spec(name, path, target) if name in self._modules else None
        if spec is None or spec.loader is None:  # a mere folder of that name has no loader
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
        owner = getattr(module, class_name, None) if class_name else module
        original = getattr(owner, name, None)
        if original is None or original in self._wrappers:
            return

        @wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            if wrapper in _without_disttrain:
                return _without_disttrain[wrapper](original, *args, **kwargs)
            is_idle = "torch" not in sys.modules and (module.__name__, function, wrapper) not in _ON_RAY
            caller = sys._getframe(1).f_globals.get("__name__", "") if wrapper == "connect" else ""
            if is_idle or caller.partition(".")[0] in _INFERENCE_ENGINES or _is_a_tool(wrapper):
                return original(*args, **kwargs)
            return _in_program().call(self._instructions, wrapper, original, *args, **kwargs)

        self._wrappers.append(call)
        setattr(owner, name, call)


def _has_disttrain() -> bool:
    """Returns whether this Python has a disttrain with the wrappers. It imports nothing, because any other may fail to load."""
    if _DISPATCH in sys.modules:
        return True
    spec = find_spec("disttrain")
    folders = [] if spec is None else spec.submodule_search_locations or []
    return any(os.path.isfile(os.path.join(folder, *_DISPATCH.split(".")[1:]) + ".py") for folder in folders)


def _is_a_tool(wrapper: str) -> bool:
    """Returns whether a call is left alone, because this Python lacks disttrain and does not train with other processes."""
    if _has_disttrain():
        return False
    if wrapper not in _TRAINING:
        return True
    distributed = sys.modules.get("torch.distributed")
    if distributed is not None and distributed.is_available() and distributed.is_initialized():
        return bool(distributed.get_world_size() == 1) and wrapper != "train"
    return False


def _in_program() -> ModuleType:
    if not _has_disttrain():
        fault = "lacks disttrain, or has an older release: install this one there"
        sys.stderr.write(f"disttrain: the command trains with {sys.executable}, which {fault}\n")
        sys.exit(2)
    return import_module(_DISPATCH)


def _leave_a_mark() -> None:
    """Maps this file, by which `lookout.py` sees from outside that it has run in this process."""
    with suppress(OSError, ImportError), open(__file__, "rb") as file:
        import ctypes

        mark = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(mark))  # else an ending Python would free it, long before torch is gone


def _follow_the_instructions() -> None:
    entries = [each for each in sys.path if each.startswith(MARK)]
    is_from_ray = bool(entries) and os.environ.get("PYTHONPATH", "").endswith(entries[-1] + os.pathsep)
    if (
        is_from_ray and os.getcwd() in sys.path[sys.path.index(entries[-1]) :]
    ):  # a node without a search path leaves an empty entry
        sys.path.remove(os.getcwd())
    sys.path[:] = [each for each in sys.path if each not in entries]
    if entries:
        _leave_a_mark()
        verb, _, instructions = entries[0][len(MARK) :].partition(".")
        sys.meta_path.insert(0, _WrappingFinder(verb, instructions))
    verbs = [each[len(MARK) :].partition(".")[0] for each in entries]
    if "profile" in verbs:
        _greet_the_guard(verbs)


def _greet_the_guard(verbs: "Sequence[str]") -> None:
    """Loads a file of disttrain by its path, because this Python may lack the package."""
    spec: Any = spec_from_file_location("_disttrain_arrival", f"{os.path.dirname(__file__)}/../../profiling/guard/arrival.py")
    arrival = module_from_spec(spec)
    spec.loader.exec_module(arrival)
    arrival.arrive(verbs)
    _without_disttrain.update(arrival.WRAPPERS)


def _run_the_hidden_sitecustomize() -> None:
    """Runs the module that Python would have imported in place of this one. Debian and some clusters have one."""
    others = [each for each in sys.path if os.path.abspath(each) != os.path.dirname(__file__)]
    spec = PathFinder.find_spec("sitecustomize", others)
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


if __name__ == "sitecustomize":
    _follow_the_instructions()
    _run_the_hidden_sitecustomize()
