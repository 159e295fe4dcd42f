"""Estimates what FSDP2 would send between hosts by itself, from the modules that it gathers and reduces under a strategy.

On a hybrid mesh of its own, the program would all-reduce its gradients between the replicas. If disttrain has replaced a mesh of
all processes, every gather and every reduction would cross the hosts. The estimate supposes rings, which leave each host once.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch.distributed as dist
from torch import nn

from disttrain.routes.base import BaselineTraffic
from disttrain.routes.fsdp2.inner import FSDPGroup, fsdp_groups_of
from disttrain.worlds.traffic import all_reduce_wire_bytes, all_to_all_wire_bytes

replacing_meshes: list[Any] = []
"""The hybrid meshes that disttrain has given to FSDP in place of a mesh of all processes."""


def count_unattached_bytes(module: nn.Module, undo: ExitStack) -> BaselineTraffic | None:
    """Returns counters that grow until ``undo`` is closed; None if the module has no hybrid mesh."""
    groups = [group for group in fsdp_groups_of(module) if group.is_hybrid]
    if not groups:
        return None
    own = BaselineTraffic("FSDP2", is_estimate=True)
    for group in groups:
        if _was_over_all_processes(group):
            undo.enter_context(group.around_gathering(partial(_gather, own, group)))
        undo.enter_context(group.around_reducing(partial(_reduce, own, group)))
    return own


def _was_over_all_processes(group: FSDPGroup) -> bool:
    return any(group.mesh is mesh for mesh in replacing_meshes)  # the program's own may be equal to one


def _gather(own: BaselineTraffic, group: FSDPGroup, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    was_under_way = group.is_gathering
    original(*args, **kwargs)
    if not was_under_way and group.is_gathering:
        whole_bytes = sum(each.sharded.numel() * each.gathered_dtype.itemsize for each in group.parameters)
        own.num_bytes += all_to_all_wire_bytes(whole_bytes, group.mesh.size())


def _reduce(own: BaselineTraffic, group: FSDPGroup, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    if group.reduces:
        _count_a_reduction(own, group)
    original(*args, **kwargs)


def _count_a_reduction(own: BaselineTraffic, group: FSDPGroup) -> None:
    mesh = group.mesh
    reduced = [each for each in group.parameters if each.has_a_gradient]
    entries = sum(each.sharded.numel() for each in reduced)
    gradient_bytes = entries * max((each.reduced_dtype.itemsize for each in reduced), default=0)
    if _was_over_all_processes(group):
        by_nccl = mesh.device_type == "cuda" and "nccl" in dist.get_backend_config()
        scatter_bytes = all_to_all_wire_bytes if by_nccl else all_reduce_wire_bytes  # gloo's reduce-scatter is an all-reduce
        own.num_bytes += scatter_bytes(gradient_bytes, mesh.size())
    elif group.all_reduces:
        own.num_bytes += all_reduce_wire_bytes(gradient_bytes, mesh.size(0))
    if group.all_reduces:
        own.cast_bytes += all_reduce_wire_bytes(2 * entries, mesh.size(0))
