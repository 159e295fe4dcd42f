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

from disttrain.core.wrapping import wrapped
from disttrain.driver.gain import BaselineTraffic
from disttrain.driver.sharded.counting import fsdp_groups_of
from disttrain.worlds.traffic import all_reduce_wire_bytes, all_to_all_wire_bytes

replacing_meshes: list[Any] = []
"""The hybrid meshes that disttrain has given to FSDP in place of a mesh of all processes."""


def count_unattached_bytes(module: nn.Module, undo: ExitStack) -> BaselineTraffic | None:
    """Returns counters that grow until ``undo`` is closed; None if the module has no hybrid mesh."""
    groups = [group for group in fsdp_groups_of(module) if hasattr(group.mesh_info, "replicate_process_group")]
    if not groups:
        return None
    own = BaselineTraffic("FSDP2", is_estimate=True)
    for group in groups:
        if _was_over_all_processes(group):
            undo.enter_context(wrapped(group, "unshard", partial(_gather, own, group)))
        undo.enter_context(wrapped(group, "post_backward", partial(_reduce, own, group)))
    return own


def _was_over_all_processes(group: Any) -> bool:
    return any(group.mesh_info.mesh is mesh for mesh in replacing_meshes)  # the program's own may be equal to one


def _gather(own: BaselineTraffic, group: Any, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    was_under_way = group._all_gather_result is not None
    original(*args, **kwargs)
    if not was_under_way and group._all_gather_result is not None:
        weights = [each.sharded_param for each in group.fsdp_params]
        whole_bytes = sum(each.numel() * (group.mp_policy.param_dtype or each.dtype).itemsize for each in weights)
        own.num_bytes += all_to_all_wire_bytes(whole_bytes, group.mesh_info.mesh.size())


def _reduce(own: BaselineTraffic, group: Any, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
    if group.reduce_grads:
        _count_a_reduction(own, group)
    original(*args, **kwargs)


def _count_a_reduction(own: BaselineTraffic, group: Any) -> None:
    mesh = group.mesh_info.mesh
    policy = group.mp_policy
    weights = [each.sharded_param for each in group.fsdp_params if _has_a_gradient(each)]
    gradient_bytes = sum(each.numel() * (policy.reduce_dtype or policy.param_dtype or each.dtype).itemsize for each in weights)
    if _was_over_all_processes(group):
        by_nccl = mesh.device_type == "cuda" and "nccl" in dist.get_backend_config()
        scatter_bytes = all_to_all_wire_bytes if by_nccl else all_reduce_wire_bytes  # gloo's reduce-scatter is an all-reduce
        own.num_bytes += scatter_bytes(gradient_bytes, mesh.size())
    elif group.all_reduce_grads:
        own.num_bytes += all_reduce_wire_bytes(gradient_bytes, mesh.size(0))
    if group.all_reduce_grads:
        own.cast_bytes += all_reduce_wire_bytes(2 * sum(each.numel() for each in weights), mesh.size(0))


def _has_a_gradient(parameter: Any) -> bool:
    gathered = getattr(parameter, "_unsharded_param", None)
    return gathered is not None and (gathered.grad is not None or parameter.unsharded_accumulated_grad is not None)
