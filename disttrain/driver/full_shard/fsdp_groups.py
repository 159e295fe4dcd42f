"""Reads FSDP2's inner objects for the route of a full shard. An *FSDP group* is one of its ``FSDPParamGroup`` objects."""

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from disttrain.core.dtensors import fsdp_modules_of
from disttrain.core.errors import UserError
from disttrain.driver.sharded.counting import fsdp_groups_of
from disttrain.strategies.full_shard.messages import RowOfShards, Shard

FSDP2 = f"FSDP2 in torch {torch.__version__}"
TORCHS_OWN = "torch.distributed.fsdp."
OWN_COLLECTIVE = (
    "the program gives FSDP its own {collective} ({kind}), and the strategy would replace it: remove that call of "
    "set_custom_{setter}, or use the strategy ddp"
)


def has_replicas(module: nn.Module) -> bool:
    """Returns whether FSDP all-reduces any of a module's gradients between replicas, as on a hybrid mesh with several rows."""
    return any(getattr(fsdp_group.mesh_info, "replicate_mesh_size", 1) > 1 for fsdp_group in fsdp_groups_of(module))


def process_group_of(fsdp_group: Any) -> Any:
    """Returns the process group over which an FSDP group is sharded; None if it is only replicated."""
    return getattr(fsdp_group.mesh_info, "shard_process_group", None)


def sharded_modules() -> list[nn.Module]:
    """Returns all modules of this process that were given to ``fully_shard``, the oldest first."""
    from torch.distributed._composable_state import _module_state_mapping
    from torch.distributed.fsdp import FSDPModule

    return [module for module in list(_module_state_mapping) if isinstance(module, FSDPModule)]


def outermost(modules: Sequence[nn.Module]) -> list[nn.Module]:
    """Returns those of the sharded ``modules`` that lie in no other."""
    inner = {fsdp_module for module in modules for fsdp_module in fsdp_modules_of(module)[1:]}
    return [module for module in modules if module not in inner]


def is_a_last_pass(fsdp_group: Any) -> bool:
    """Returns False if the loop has told FSDP that more backward passes follow in this step."""
    return bool(fsdp_group.all_reduce_grads and fsdp_group.modules[0]._get_fsdp_state()._state_ctx.is_last_backward)


def gathered_dtype(fsdp_group: Any, parameter: Any) -> torch.dtype:
    dtype: torch.dtype = parameter.sharded_param.dtype
    return (fsdp_group.mp_policy.param_dtype or dtype) if dtype.is_floating_point else dtype


def row_of(parameters: Sequence[Any], names: Sequence[str], dtypes: Sequence[torch.dtype], num_processes: int) -> RowOfShards:
    """Describes a row of FSDP's buffer. FSDP pads all shards of a parameter to one shape, and cuts no row of a matrix."""
    sizes = [parameter.padded_sharded_param_size for parameter in parameters]
    shapes = [(num_processes * size[0], *size[1:]) for size in sizes]
    return tuple(Shard(*each) for each in zip(names, shapes, (size.numel() for size in sizes), dtypes, strict=True))


def gathers_plain_tensors(fsdp_group: Any) -> bool:
    """Returns False if a tensor subclass decides what is gathered, as torchao's do for 8 and 4 bits."""
    return not any(hasattr(parameter._sharded_local_tensor, "fsdp_pre_all_gather") for parameter in fsdp_group.fsdp_params)


def has_a_gradient(fsdp_group: Any, parameter: Any) -> bool:
    """Returns whether FSDP is about to put a parameter into its buffer of gradients."""
    gathered = getattr(parameter, "_unsharded_param", None)
    if gathered is None:
        return False
    sends_zeros = getattr(fsdp_group, "reduce_scatter_unused_params", False) and gathered.requires_grad
    return bool(gathered.grad is not None or parameter.unsharded_accumulated_grad is not None or sends_zeros)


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


def refuse_own_collectives(fsdp_group: Any) -> None:
    for name, collective in (("all-gather", fsdp_group._all_gather_comm), ("reduce-scatter", fsdp_group._reduce_scatter_comm)):
        if not is_replaceable(collective):
            kind = type(collective).__name__
            raise UserError(OWN_COLLECTIVE.format(collective=name, kind=kind, setter=name.replace("-", "_")))
