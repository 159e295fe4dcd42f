"""Turns each replica of torch's hybrid sharding into a worker, whose gradients a strategy averages in place of FSDP.

A hybrid mesh has a row of processes for each replica. FSDP reduce-scatters a block's gradients along the row, and then
all-reduces them between the rows. Torch's hook for other reductions runs after that all-reduce, and so saves nothing.
"""

from contextlib import ExitStack
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from disttrain.core.wrapping import replaced
from disttrain.driver.sharded.counting import parameter_groups
from disttrain.worlds.process_groups import new_group


def keep_replicas_apart(module: nn.Module, device: torch.device, undo: ExitStack) -> None:
    """Gives FSDP's all-reduce a group of this process alone, until ``undo`` is closed. FSDP also divides by that group's size."""
    alone = new_group([dist.get_rank()], None, device)
    infos: dict[int, Any] = {id(group.mesh_info): group.mesh_info for group in parameter_groups(module)}
    for info in infos.values():
        if hasattr(info, "replicate_process_group"):
            undo.enter_context(replaced(info, "replicate_process_group", alone))
