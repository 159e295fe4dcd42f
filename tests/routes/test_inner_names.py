"""A torch that lacks one of the private names of DDP or FSDP2 gives one message at the start, through every entry point."""

import ast
import sys
from contextlib import contextmanager
from functools import reduce
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.errors import UserError
from disttrain.core.library_versions import NEWEST_TORCH, OLDEST_TORCH
from disttrain.driver.model_state.distributed_checkpoints import GIVEN_THE_PLANNER, PACKAGE
from disttrain.programs.attaching.startup import sitecustomize
from disttrain.routes.ddp import inner as inner_ddp
from disttrain.routes.ddp.inner import InnerDDP
from disttrain.routes.fsdp2 import inner as inner_fsdp2
from disttrain.worlds.process.key_value_stores import serve_store
from tests.driver.loops import slow_after, small_model
from tests.launch.launchers import ROOT, finished, write_config
from tests.optim.sharded_modules import mesh_of
from tests.programs.plain_programs import DISTTRAIN

TESTED = f"tested with torch {OLDEST_TORCH} to {NEWEST_TORCH}: install one of these"


@contextmanager
def without(owner, path):
    """Removes a dotted name from an object, or else from its class. For a class of C++, that works too."""
    *before, name = path.split(".")
    owner = reduce(getattr, before, owner)
    classes = type(owner).__mro__
    kept = [(each, vars(each)[name]) for each in (owner, *classes) if name in getattr(each, "__dict__", ())]
    for each, _ in kept:
        delattr(each, name)
    if name in getattr(owner, "_modules", ()):
        kept.append((owner, owner._modules.pop(name)))
    assert kept, path
    try:
        yield
    finally:
        for each, value in kept:
            setattr(each, name, value)


def names_of(*views):
    return [(view.inner, name.path) for view in views for name in view.names() if name.is_expected(view)]


def assert_each_is_missed(names, model):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for owner, path in names:
        with patch.object(sys, "excepthook"), without(owner, path), pytest.raises(UserError, match=TESTED) as error:
            disttrain.attach(model, optimizer, "quantized")
        assert path.rpartition(".")[2] in str(error.value)
    disttrain.attach(model, optimizer, "quantized").finish()
    return len(names)


def without_each_name_of_ddp(world):
    ddp = DistributedDataParallel(small_model(), static_graph=True)
    names = [*inner_ddp.GLOBALS, *((ddp, name) for name in inner_ddp.KEPT_ARGUMENTS), *names_of(InnerDDP(ddp))]
    return assert_each_is_missed(names, ddp)


def test_each_name_of_ddp_is_missed_at_the_start(workers):
    assert min(workers(2, without_each_name_of_ddp)) >= 25


def without_each_name_of_fsdp(world):
    model = small_model()
    mesh = mesh_of(2, 1)
    for each in (model[0], model):
        fully_shard(each, mesh=mesh)
    group = inner_fsdp2.fsdp_groups_of(model)[-1]
    names = [(import_module(module), name) for module, names in inner_fsdp2.GLOBALS.items() for name in names]
    names += names_of(inner_fsdp2._ShardedModule(model), inner_fsdp2._state_of(model), group, group.parameters[-1])
    return assert_each_is_missed([*names, (group.parameters[-1].inner, "unsharded_param")], model)


def test_each_name_of_fsdp_is_missed_at_the_start(workers):
    assert min(workers(2, without_each_name_of_fsdp)) >= 40


def without_the_names_for_saving_and_clipping(world):
    in_modules = [".".join(path.split(".")[:2]) for path in GIVEN_THE_PLANNER]  # a class would inherit a method that it lacks
    saving = [(import_module(PACKAGE), path, {"strategy": "gossip"}) for path in in_modules]
    delay = {"strategy": "ddp_cast", "delay": 1}
    clipping = [(torch.nn.utils.clip_grad, name, delay) for name in ("_get_total_norm", "_clip_grads_with_norm_")]
    for owner, path, settings in saving + clipping:
        model = small_model()
        with patch.object(sys, "excepthook"), without(owner, path), pytest.raises(UserError, match=TESTED) as error:
            disttrain.attach(model, torch.optim.SGD(model.parameters(), 0.1), **settings)
        assert path.rpartition(".")[2] in str(error.value)
    return len(saving + clipping)


@pytest.mark.new_processes
def test_each_name_for_saving_and_clipping_is_missed_at_the_start(workers):
    assert workers(2, without_the_names_for_saving_and_clipping) == [5, 5]


def private_names_in(path):
    """Yields the private attributes that a file uses of other objects than ``self``, and the modules that it imports."""
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Attribute) and getattr(node.value, "id", "") != "self":
            yield node.attr
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value
        elif isinstance(node, ast.ImportFrom):
            yield node.module


def names_that_torch_defines():
    sources = [Path(sys.modules[DistributedDataParallel.__module__].__file__)]
    sources += Path(import_module(inner_fsdp2.GROUPS).__file__).parent.glob("*.py")
    for node in (node for path in sources for node in ast.walk(ast.parse(path.read_text()))):
        if isinstance(node, ast.FunctionDef):
            yield node.name
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node.attr


def test_no_other_file_uses_a_private_name_of_ddp_or_fsdp():
    of_modules_and_tensors = {"_modules", "_parameters", "_local_tensor", "_apply"}
    private = {name for name in names_that_torch_defines() if name.startswith("_") and not name.startswith("__")}
    private -= of_modules_and_tensors
    private |= {"fsdp_params", "mesh_info", "sharded_param", "parameters_to_ignore", "require_backward_grad_sync"}
    allowed = ("routes/ddp/inner.py", "routes/fsdp2/inner.py", "sitecustomize.py")  # the last cannot import them
    found = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in (ROOT / "disttrain").rglob("*.py")
        for name in private_names_in(path)
        if not path.as_posix().endswith(allowed) and (name in private or "fsdp._" in name or "._composable" in name)
    ]
    assert not found


def test_the_commands_wrap_fully_shard_once_wherever_torch_keeps_it():
    def fully_shard():
        pass

    finder = sitecustomize._WrappingFinder("attach", "")
    private = SimpleNamespace(fully_shard=fully_shard)
    finder._wrap(private, "fully_shard", "fully_shard")
    for imported in (private.fully_shard, fully_shard):  # from the private module that we know, or from another
        public = SimpleNamespace(fully_shard=imported)
        finder._wrap(public, "fully_shard", "fully_shard")
        assert public.fully_shard.__wrapped__ is fully_shard
    assert "torch.distributed.fsdp" in finder._modules


CHANGED_TORCH = """
from torch.distributed.fsdp._fully_shard._fsdp_param_group import FSDPParamGroup
from torch.nn.parallel import DistributedDataParallel
del FSDPParamGroup.post_backward, DistributedDataParallel._sync_module_buffers
"""
PROGRAM = """
import sys, torch, torch.distributed as dist
import changed_torch
from torch.distributed.fsdp import fully_shard

door, library = sys.argv[1:]
model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4))
if door == "Run":
    import disttrain
    sharding = ["training.sharding=fsdp"] * (library == "FSDP2")
    disttrain.Run.from_config("own.yaml", sharding).prepare(model)
elif door == "Trainer":
    import disttrain, transformers
    rows = [{"input": torch.ones(4)}] * 8
    trainer = transformers.Trainer(model, transformers.TrainingArguments(use_cpu=True, report_to=[]), train_dataset=rows)
    disttrain.attach(trainer, strategy="quantized")
    trainer.train()
else:
    dist.init_process_group("gloo")
    model = fully_shard(model) if library == "FSDP2" else torch.nn.parallel.DistributedDataParallel(model)
if door == "attach":
    import disttrain
    disttrain.attach(model, torch.optim.SGD(model.parameters(), 0.1), "quantized")
if door == "comm_hook":
    import disttrain
    disttrain.CommHookState(model)
"""
TWO_WORKERS = """
import os, subprocess, sys
common = {"MASTER_ADDR": "127.0.0.1", "TORCHELASTIC_USE_AGENT_STORE": "True", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
common["MASTER_PORT"] = os.environ["PORT_OF_THE_STORE"]
ranks = [{"RANK": rank, "LOCAL_RANK": rank} for rank in "01"]
workers = [subprocess.Popen([sys.executable, *sys.argv[1:]], env=os.environ | common | rank) for rank in ranks]
sys.exit(max(worker.wait() for worker in workers))
"""
"""A launcher that passes its workers' exit code on. torchrun ends with 1, and with a traceback of its own."""
DOORS = [
    ("attach", "DDP"),
    ("disttrain attach", "FSDP2"),
    ("train", "DDP"),
    ("comm_hook", "DDP"),
    *((door, "DDP") for door in ("Run", "disttrain attach", "disttrain profile", "Trainer")),
    *((door, "FSDP2") for door in ("attach", "Run", "disttrain profile", "train")),
]


@pytest.mark.parametrize(("door", "library"), slow_after(4, DOORS))
def test_every_entry_point_ends_with_one_message(door, library, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("changed_torch.py").write_text(CHANGED_TORCH)
    Path("program.py").write_text(PROGRAM)
    Path("launcher.py").write_text(TWO_WORKERS)
    Path("own.yaml").write_text("training: {steps: 2, batch_size: 8}\n")
    command = [sys.executable, "launcher.py", "program.py", door, library]
    if door.startswith("disttrain"):
        command = [*DISTTRAIN, door.split()[1], *command]
    if door == "train":
        sharding = ["training.sharding=fsdp"] * (library == "FSDP2")
        command = [*DISTTRAIN, "train", write_config(tmp_path), "--workers", "2", "imports=[changed_torch]", *sharding]
    store = serve_store(one_host=True)
    code, _, errors = finished(command, environment={"PORT_OF_THE_STORE": str(store.port)})
    assert f"{library} of torch {torch.__version__} lacks" in errors
    assert TESTED in errors
    assert "Traceback" not in errors
    assert code == 2
