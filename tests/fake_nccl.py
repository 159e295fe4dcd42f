"""Lets torch's FSDP2 run on the fake GPUs of several processes. gloo carries what nccl would, and each such message is noted.

with gpus_with_nccl() as gpu:
    ...
return gpu.messages  # those of all processes of a group must be equal

As with real GPUs, a tensor on the CPU raises a RuntimeError in a group that has only nccl.
"""

import os
import threading
from contextlib import ExitStack, contextmanager
from itertools import chain
from typing import NamedTuple
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import _resolve_process_group
from torch.utils._pytree import tree_leaves

from tests.fake_cuda import CudaTensor, FakeCuda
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
    """``messages`` has the collectives that nccl would carry, in the order in which this process has started them."""

    def __init__(self):
        super().__init__()
        self.messages, self.backends = [], {}
        self.uuid = f"of process {os.getpid()}"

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
def gpus_with_nccl():
    """Gives this process a GPU of its own, and a torch that has nccl."""

    gpu, init_process_group, new_group = GpuWithNccl(), dist.init_process_group, dist.new_group

    def backends_of(group=None):
        return gpu.backends[(group or dist.group.WORLD).group_name]

    def init_with_gloo(backend, **options):
        init_process_group("gloo", **options)
        gpu.backends[dist.group.WORLD.group_name] = BACKENDS.get(backend, backend)

    def new_with_gloo(ranks=None, timeout=None, backend=None, **options):
        group = new_group(ranks, timeout, "gloo", **options)
        if isinstance(group, dist.ProcessGroup):
            gpu.backends[group.group_name] = BACKENDS.get(backend, backend) or backends_of()
        return group

    fakes = {
        "torch.distributed.init_process_group": init_with_gloo,
        "torch.distributed.new_group": new_with_gloo,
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
