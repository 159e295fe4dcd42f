"""Says where a DeepSpeed engine's optimizer keeps this process's entries of each parameter: in its flat float32 partitions."""

from collections.abc import Iterator
from typing import Any

import torch.distributed as dist
from torch import Tensor

from disttrain.core.errors import UserError
from disttrain.routes.deepspeed import support
from disttrain.routes.deepspeed.stage3_shards import shard_entries


def stepped_ranges(engine: Any, rank: int) -> Iterator[tuple[Tensor, Tensor, int, int, int]]:
    """Yields each parameter and its partition; and for ``rank``, its offset in that, its first entry there, and their number."""
    zero = engine.optimizer
    if engine.zero_optimization_stage() == 3:
        for flat, parameters in zip(zero.fp32_partitioned_groups_flat, zero.fp16_groups, strict=True):
            offset = 0
            for each in parameters:
                size = shard_entries(each)
                yield each, flat, offset, rank * size, max(0, min(size, each.ds_numel - rank * size))
                offset += size
        return
    for flat, whole, parameters in zip(
        zero.single_partition_of_fp32_groups, zero.bit16_groups_flat, zero.bit16_groups, strict=True
    ):
        width = whole.numel() // dist.get_world_size()
        for each in parameters:
            offset = each.storage_offset() - whole.storage_offset() - rank * width
            first, last = (min(max(value, 0), width) for value in (offset, offset + each.numel()))
            yield each, flat, first, max(0, first - offset), last - first


def refuse_other_steps(engine: Any, name: str) -> None:
    """Raises a UserError unless an engine steps those partitions on its own device. ``name`` is the optimizer that it gets."""
    refusals = list(support.refusals_of_the_layout(engine))
    if type(engine.optimizer).__name__ not in support.OPTIMIZERS:
        refusals.append((type(engine.optimizer).__name__, "use ZeRO's stage 1, 2 or 3"))
    if engine.zero_offload_optimizer() is not None and engine.zero_offload_optimizer().device != "none":
        refusals.append(("offload_optimizer", "keep the optimizer on the GPUs"))
    for what, way_out in refusals:
        raise UserError(f"{name} does not work with DeepSpeed's {what}: {way_out}, or remove optimizer.name")
