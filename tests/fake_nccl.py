"""Lets torch's FSDP2 run on the fake GPUs of several processes. gloo carries what nccl would, and each such message is noted.

with gpus_with_nccl() as gpu:
    ...
return gpu.messages  # those of all processes of a group must be equal

As with real GPUs, a tensor on the CPU raises a RuntimeError in a group that has only nccl. Groups are made as in
torch's ``distributed_c10d.py``, of the version that is asked for:

- nccl connects when a group is made if it has a ``device_id``, and from 2.15 on always. It then refuses two processes on one GPU,
  unless they differ in ``NCCL_HOSTID``.
- If the default group is bound to a GPU, a new nccl group splits its communicator, and so does each process outside a new group.
  Before 2.16, that also holds outside a gloo group. The split waits for all processes, here for ``patience`` at most.
"""

import os
import threading
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from itertools import chain
from typing import NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import _get_default_store, _resolve_process_group
from torch.torch_version import TorchVersion
from torch.utils._pytree import tree_leaves

from disttrain.core.wrapping import replaced
from tests.fake_cuda import CUDA, CudaTensor, FakeCuda
from tests.fake_machine import machine

BACKENDS = {"gloo": "cpu:gloo,cuda:gloo", "nccl": "cuda:nccl"}
RAGGED = {"alltoall_base_"}
"""Operations in which each process has sizes of its own."""


class Message(NamedTuple):
    ranks: tuple[int, ...]
    group: str
    operation: str
    tensors: tuple[str, ...]
    thread: str


class GpuWithNccl(FakeCuda):
    """``messages`` has the collectives that nccl would carry, in the order in which this process has started them.

    ``connected`` has the ``device_id`` of each group for which nccl has connected at once; None if torch had to guess it.
    """

    def __init__(self, uuid, patience, **options):
        super().__init__(**options)
        self.messages, self.backends, self.connected = [], {}, []
        self.uuid, self._patience, self._splits = uuid or f"of process {os.getpid()}", patience, 0

    def connect(self, group, device_id):
        if len(set(self._meet(f"group {group.group_name}", dist.get_process_group_ranks(group)))) < group.size():
            raise RuntimeError("NCCL error: invalid usage. Duplicate GPU detected")
        self.connected.append(device_id)

    def split(self):
        self._splits += 1
        self._meet(f"split {self._splits}", range(dist.get_world_size()))

    def _meet(self, topic, ranks):
        """Returns the GPUs of these processes, once all have come."""
        store, keys = _get_default_store(), [f"fake nccl/{topic}/{rank}" for rank in ranks]
        store.set(f"fake nccl/{topic}/{dist.get_rank()}", f"{self.uuid} on {os.environ.get('NCCL_HOSTID')}")
        try:
            store.wait(keys, self._patience)
        except dist.DistError as error:
            raise RuntimeError(f"nccl would wait for ever in {topic}") from error
        return [store.get(key) for key in keys]

    def call(self, function, args, kwargs):
        if function.namespace in ("c10d", "_c10d_functional"):
            self._note(function, args, kwargs)
        return super().call(function, args, kwargs)

    def _note(self, function, args, kwargs):
        given = dict(zip((each.name for each in function._schema.arguments), args, strict=False)) | kwargs
        if "process_group" in given:
            group = dist.ProcessGroup.unbox(given["process_group"])
        elif "group_name" in given:
            group = _resolve_process_group(given["group_name"])
        else:
            return
        name, backends = function.overloadpacket.__name__, self.backends[group.group_name]
        tensors = [each for each in tree_leaves(args) if isinstance(each, torch.Tensor)]
        if not all(isinstance(each, CudaTensor) for each in tensors):
            if "cpu:" not in backends:
                raise RuntimeError(f"No backend type associated with device type cpu, in {name}")
        elif "cuda:nccl" in backends:
            sizes = tuple(f"{each.dtype} {'' if name in RAGGED else each.numel()}" for each in tensors)
            ranks = tuple(dist.get_process_group_ranks(group))
            self.messages.append(Message(ranks, group.group_name, name, sizes, threading.current_thread().name))


@contextmanager
def gpus_with_nccl(version=torch.__version__, uuid=None, patience=timedelta(seconds=60), **options):
    """Gives this process a GPU, which is its own unless ``uuid`` names it, and a torch that has nccl."""
    gpu, version = GpuWithNccl(uuid, patience, **options), TorchVersion(version)
    init_process_group, new_group = dist.init_process_group, dist.new_group

    def backends_of(group=None):
        return gpu.backends[(group or dist.group.WORLD).group_name]

    def register(group, backends, device_id):
        gpu.backends[group.group_name] = backends
        if "nccl" in backends and (device_id or version >= "2.15"):
            gpu.connect(group, device_id)
            group.bound_device_id = device_id or CUDA

    def init_with_gloo(backend, device_id=None, **options):
        init_process_group("gloo", **options)
        register(dist.group.WORLD, BACKENDS.get(backend, backend), device_id)

    def new_with_gloo(ranks=None, timeout=None, backend=None, use_local_synchronization=False, device_id=None, **options):
        backends, bound = BACKENDS.get(backend, backend) or backends_of(), dist.group.WORLD.bound_device_id
        if ranks is None or dist.get_rank() in ranks:
            splits = "nccl" in backends
        else:
            splits = not use_local_synchronization and ("nccl" in backends or version < "2.16")
        if bound and splits:
            gpu.split()
        with replaced(dist.group.WORLD, "bound_device_id", None):  # gloo has no split
            group = new_group(ranks, timeout, "gloo", use_local_synchronization=use_local_synchronization, **options)
        if isinstance(group, dist.ProcessGroup):
            register(group, backends, device_id or bound)
        return group

    def split_with_gloo(parent_pg, split_ranks, timeout=None, **_):
        gpu.split()
        with replaced(parent_pg, "bound_device_id", None):
            groups = [new_group(ranks, timeout, "gloo") for ranks in split_ranks]
        [own] = [each for each in groups if isinstance(each, dist.ProcessGroup)]
        register(own, backends_of(parent_pg), parent_pg.bound_device_id)
        return own

    fakes = {
        "torch.__version__": version,
        "torch.distributed.init_process_group": init_with_gloo,
        "torch.distributed.new_group": new_with_gloo,
        "torch.distributed.device_mesh.new_group": new_with_gloo,
        "torch.distributed.device_mesh.split_group": split_with_gloo,
        "torch.distributed.device_mesh.get_backend": lambda group=None: "nccl" if "nccl" in backends_of(group) else "gloo",
        "torch.distributed.get_backend_config": backends_of,
        "torch.distributed.is_nccl_available": lambda: True,
        "torch.distributed.fsdp._fully_shard._fsdp_init._move_states_to_device": _move,
    }
    with machine(gpu), ExitStack() as patches:
        for name, fake in fakes.items():
            patches.enter_context(patch(name, fake))
        yield gpu


@torch.no_grad()
def _move(parameters, buffers, device):
    """FSDP assigns to ``data``, which cannot change a tensor's class."""
    for tensor in chain(parameters, buffers):
        if tensor.device != device:
            moved = tensor.to(device)
            is_parameter = isinstance(tensor, torch.nn.Parameter)
            torch.utils.swap_tensors(tensor, torch.nn.Parameter(moved, tensor.requires_grad) if is_parameter else moved)
