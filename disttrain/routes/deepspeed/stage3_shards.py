"""The layout of ZeRO-3. Each parameter is flattened, padded, and cut into N equal shards, which may begin inside a matrix's row.

DeepSpeed keeps the own shard in the parameter's ``ds_tensor``. The parameter itself is empty unless it has been gathered.
"""

from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain.compression.base import ceil_div
from disttrain.compression.messages.shards import RowOfShards, Shard
from disttrain.routes.shard_exchange.hosts import HostGroups


def shard_entries(parameter: Any) -> int:
    return ceil_div(parameter.ds_numel, dist.get_world_size())


def shard_bytes(parameter: Any) -> int:
    return shard_entries(parameter) * parameter.ds_tensor.element_size()


def without_padding(shard: Tensor, parameter: Any) -> Tensor:
    """Returns the real entries of this process's ``shard`` of a parameter, or of its gradient."""
    return shard[: max(0, parameter.ds_numel - dist.get_rank() * len(shard))]


def own_row(parameters: Sequence[Any], device: torch.device) -> Tensor:
    """Returns the bytes of this process's shards."""
    return torch.cat([each.ds_tensor.detach().to(device).view(torch.uint8) for each in parameters])


def whole_parameters(parameters: Sequence[Any], buffer: Tensor) -> list[Tensor]:
    """Returns the values of parameters. ``buffer [N, n]`` has the bytes of each process's row."""
    wholes = []
    for parameter, shards in zip(parameters, buffer.split([shard_bytes(each) for each in parameters], dim=1), strict=True):
        padded = shards.reshape(-1).view(parameter.ds_tensor.dtype)
        wholes.append(padded[: parameter.ds_numel].view(parameter.ds_shape))
    return wholes


def rows_of(
    parameters: Sequence[Any], names: Sequence[str], dtypes: Sequence[torch.dtype], hosts: HostGroups
) -> list[RowOfShards]:
    """Describes the shards of each process that ``hosts.peer_ranks`` lists."""
    described = list(zip(names, parameters, map(shard_entries, parameters), dtypes, strict=True))
    return [
        tuple(Shard(name, tuple(each.ds_shape), entries, dtype, owner * entries) for name, each, entries, dtype in described)
        for owner in hosts.peer_ranks
    ]
