"""Counts the bytes that the processes of a sharded module send each other in a step: FSDP's collectives, and an optimizer's.

FSDP lets a module replace its all-gather and reduce-scatter. Ours call torch's, and add to the ``Traffic`` that a run reports.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from disttrain.core.dtensors import fsdp_modules_of
from disttrain.routes.base import Route
from disttrain.routes.fsdp2.inner import fsdp_groups_of, is_a_default
from disttrain.routes.program_traffic import ProgramTraffic
from disttrain.worlds.process.host_finding import ranks_by_the_launcher
from disttrain.worlds.shards import COUNTED
from disttrain.worlds.traffic import Traffic, all_gather_wire_bytes, all_reduce_wire_bytes, all_to_all_wire_bytes
from disttrain.worlds.world import World

_all_gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor  # their names before torch 2.13
_reduce_scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor


class CountedCollectives(Route):
    """Leaves FSDP its collectives for a ``module`` that is sharded over several hosts, and only counts them."""

    def __init__(self, module: nn.Module, world: World) -> None:
        super().__init__(world)
        if not has_own_collectives(module):
            trained: Any = next(parameter for parameter in module.parameters() if parameter.requires_grad)
            count_exchanges(module, trained.device_mesh, world.traffic)

    def program_traffic(self) -> ProgramTraffic:
        return ProgramTraffic(self.world.traffic, ranks_by_the_launcher() or frozenset([dist.get_rank()]))


def count_exchanges(module: nn.Module, mesh: Any, traffic: Traffic, rounded: bool = False) -> None:
    """Counts into ``traffic`` from now on. If ``rounded``, for autocast, FSDP modules are gathered in bfloat16."""
    group = mesh.get_group(mesh.ndim - 1)  # the mesh's last axis is the one that shards
    COUNTED[group] = traffic  # our other collectives over this group look it up there
    by_nccl = mesh.device_type == "cuda" and "nccl" in dist.get_backend_config(group)
    # gloo's reduce-scatter is an all-reduce of which it keeps a part; the kernel counts as many bytes.
    scatter_bytes = all_to_all_wire_bytes if by_nccl else all_reduce_wire_bytes
    for part in fsdp_modules_of(module):
        gather = _Rounded if rounded and part is not module else _Counted
        part.set_custom_all_gather(gather(traffic, _all_gather, all_gather_wire_bytes))
        part.set_custom_reduce_scatter(_Counted(traffic, _reduce_scatter, scatter_bytes))


def has_own_collectives(module: nn.Module) -> bool:
    """Returns whether a script has replaced FSDP's collectives, which counting would undo. Torch has no public way to ask."""
    collectives = [each for group in fsdp_groups_of(module) for each in (group.all_gather, group.reduce_scatter)]
    return not all(is_a_default(each) or type(each) is _Counted for each in collectives)  # ours are from an earlier attach()


class _Counted:
    """Replaces FSDP's all-gather or reduce-scatter, and counts its bytes and seconds.

    FSDP calls ``allocate`` for its buffers, and then the object itself. ``wire_bytes`` computes the bytes sent from the input's
    bytes and the group's size.

    On a GPU, it counts the seconds of FSDP's stream. They include the time that FSDP hides behind another module's computation.
    """

    def __init__(self, traffic: Traffic, collective: Callable[..., Any], wire_bytes: Callable[[int, int], int]) -> None:
        self._traffic = traffic
        self._collective = collective
        self._wire_bytes = wire_bytes

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, **options: Any) -> Any:
        self._traffic.add(input_tensor.nbytes, self._wire_bytes(input_tensor.nbytes, options["group"].size()))
        with self._traffic.waiting(input_tensor.device):
            return self._collective(output_tensor, input_tensor, **options)


class _Rounded(_Counted):
    """Sends float32 values as bfloat16, to which autocast rounds matrices anyway; the other parameters lose digits too.

    With FSDP's own MixedPrecisionPolicy, the module would see bfloat16, which norms refuse with float32 inputs.
    """

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, **options: Any) -> Any:
        rounded = torch.empty_like(output_tensor, dtype=torch.bfloat16)
        result = super().__call__(rounded, input_tensor.bfloat16(), **options)
        output_tensor.copy_(rounded)
        return result
