"""Describes the FSDP groups of `routes/fsdp2/inner.py` and their buffers, for the route of a full shard."""

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from disttrain.compression.messages.shards import RowOfShards, Shard
from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import UserError
from disttrain.routes.fsdp2.inner import FSDPGroup, ShardedParameter

FSDP2 = f"FSDP2 in torch {torch.__version__}"
TORCHS_OWN = "torch.distributed.fsdp."
OWN_COLLECTIVE = (
    "the program gives FSDP its own {collective} ({kind}), and the strategy would replace it: remove that call of "
    "set_custom_{setter}, or use the strategy ddp"
)


def outermost(modules: Sequence[nn.Module]) -> list[nn.Module]:
    """Returns those of the sharded ``modules`` that lie in no other."""
    inner = {fsdp_module for module in modules for fsdp_module in fsdp_modules_of(module)[1:]}
    return [module for module in modules if module not in inner]


def row_of(
    parameters: Sequence[ShardedParameter], names: Sequence[str], dtypes: Sequence[torch.dtype], num_processes: int
) -> RowOfShards:
    """Describes a row of FSDP's buffer. FSDP pads all shards of a parameter to one shape, and cuts no row of a matrix."""
    sizes = [parameter.padded_size for parameter in parameters]
    shapes = [(num_processes * size[0], *size[1:]) for size in sizes]
    return tuple(Shard(*each) for each in zip(names, shapes, (size.numel() for size in sizes), dtypes, strict=True))


def reduces_in_fp16(fsdp_group: FSDPGroup) -> bool:
    return any(each.sharded.requires_grad and each.reduced_dtype == torch.float16 for each in fsdp_group.parameters)


def gathers_plain_tensors(fsdp_group: FSDPGroup) -> bool:
    return all(parameter.is_plain for parameter in fsdp_group.parameters)


def factor_of(operation: Any, num_processes: int) -> float:
    """Returns the factor by which a reduction multiplies the processes' sum."""
    if operation == dist.ReduceOp.AVG:
        return 1 / num_processes
    if operation == dist.ReduceOp.PREMUL_SUM:
        return float(operation.__getstate__()[1])
    return 1.0  # the proof refuses anything but a sum


def is_replaceable(collective: Any) -> bool:
    """Returns whether the object for one of FSDP's collectives is torch's or ours, and not the program's own."""
    return type(collective).__module__.startswith((TORCHS_OWN, "disttrain."))


def refuse_own_collectives(fsdp_group: FSDPGroup) -> None:
    for name, collective in (("all-gather", fsdp_group.all_gather), ("reduce-scatter", fsdp_group.reduce_scatter)):
        if not is_replaceable(collective):
            kind = type(collective).__name__
            raise UserError(OWN_COLLECTIVE.format(collective=name, kind=kind, setter=name.replace("-", "_")))
