"""Estimates the memory that training needs on each device, without activations. It uses only shapes, and no collective."""

from collections.abc import Iterable

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.core.dtensors import is_sharded, shard_of
from disttrain.core.formatting import readable_bytes
from disttrain.routes.fsdp2.building import blocks_of
from disttrain.strategies.base import Strategy

KEPT_BYTES = 4
"""Bytes for each trained weight of a sharded worker: the strategy has a copy of it in the process that is its shard owner."""


def bytes_of(tensors: Iterable[Tensor]) -> int:
    """Returns the bytes of all ``tensors``. A sharded tensor counts with all of its shards."""
    return sum(each.numel() * each.element_size() for each in tensors)


def divided(size: int, num_processes: int) -> int:
    return -(-size // num_processes)


def trained_of(module: nn.Module) -> list[nn.Parameter]:
    return [each for each in module.parameters() if each.requires_grad]


def kept_bytes(module: nn.Module) -> int:
    return KEPT_BYTES * sum(each.numel() for each in trained_of(module))


def gathered_bytes(module: nn.Module) -> int:
    """Returns the bytes that FSDP gathers in each process: two blocks and all parameters outside the blocks, with gradients."""

    def with_gradients(part: nn.Module) -> int:
        return bytes_of(part.parameters()) + bytes_of(trained_of(part))

    blocks = sorted(map(with_gradients, blocks_of(module)))
    return with_gradients(module) - sum(blocks[:-2])


def memory_line(module: nn.Module, optimizer: Optimizer, strategy: Strategy, num_processes: int) -> str:
    """Returns the estimate as a line for the log. The strategy must have begun. ``num_processes`` share a sharded module."""
    sharded = any(map(is_sharded, module.parameters()))
    shares = num_processes if sharded else 1
    kept = divided(kept_bytes(module), shares) * (sharded and not strategy.replicated)
    state = _optimizer_bytes(optimizer, shares)
    parts = {
        "weights": divided(bytes_of(module.parameters()), shares) + bytes_of(module.buffers()),
        "gradients": divided(bytes_of(trained_of(module)), shares),
        "optimizer": state or 0,
        "strategy": bytes_of([*strategy.shared.values(), *strategy.local.values()]) + kept,
        "gathered layers": gathered_bytes(module) if sharded else 0,
    }
    listed = ", ".join(f"{name} {readable_bytes(size)}" for name, size in parts.items() if size)
    left_out = "activations" if state is not None else "activations and the optimizer's state"
    return f"{readable_bytes(sum(parts.values()))} on each device, without {left_out}: {listed}"


def _optimizer_bytes(optimizer: Optimizer, shares: int) -> int | None:
    """Returns the bytes of the optimizer's state in one process; None for an unknown optimizer that has no state yet."""
    if tensors := [each for state in optimizer.state.values() for each in state.values() if isinstance(each, Tensor)]:
        return bytes_of(map(shard_of, tensors))
    total = 0
    for group in optimizer.param_groups:
        if isinstance(optimizer, torch.optim.Adam | torch.optim.AdamW):
            total += (2 + group["amsgrad"]) * bytes_of(group["params"])
        elif isinstance(optimizer, torch.optim.SGD):
            total += bool(group["momentum"]) * bytes_of(group["params"])
        else:
            return None
    return divided(total, shares)
