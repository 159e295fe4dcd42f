"""Helpers for code that serves both whole models and those that FSDP2 has sharded.

A sharded parameter is a ``DTensor``: it has the whole parameter's shape, but each process holds only its own shard.
"""

from collections.abc import Iterable
from typing import Any

import torch
from torch import Tensor, nn


def is_sharded(tensor: Tensor) -> bool:
    return type(tensor).__name__ == "DTensor"  # by name, because that class is slow to import


def shard_of(tensor: Tensor) -> Tensor:
    """Returns this process's shard of a DTensor, sharing its memory. Any other tensor is returned whole."""
    own: Any = tensor.detach()
    return own.to_local() if is_sharded(own) else own


def gathered(tensor: Tensor) -> Tensor:
    """All-gathers a DTensor; all processes that share it must call this. Any other tensor is returned as it is."""
    sharded: Any = tensor
    return sharded.full_tensor() if is_sharded(tensor) else tensor


def as_shard(part: Tensor, like: Tensor) -> Tensor:
    """Makes a DTensor, sharded like ``like``, from this process's shard."""
    sharded: Any = like
    return type(sharded).from_local(part, sharded.device_mesh, sharded.placements, shape=like.shape, stride=like.stride())


def fsdp_modules_of(module: nn.Module) -> list[Any]:
    """Returns the modules that ``fully_shard`` was called with. Compares class names, because FSDP takes a second to import."""
    return [part for part in module.modules() if any(kind.__name__ == "FSDPModule" for kind in type(part).__mro__)]


def reshard(module: nn.Module) -> None:
    """Frees the unsharded parameters that FSDP has kept after a forward. They would go stale when their shards change."""
    for part in fsdp_modules_of(module):
        part.reshard()


def in_any_process(is_true: bool, tensors: Iterable[Tensor]) -> bool:
    """Whether something is true in any process that shares the ``tensors``. If one of them is sharded, all must call this."""
    like: Any = next(filter(is_sharded, tensors), None)
    if like is None:
        return is_true
    own = torch.full([1] * like.dim(), float(is_true), device=like.device)
    flags = type(like).from_local(own, like.device_mesh, like.placements)  # a DTensor with one entry for each shard
    return bool(gathered(flags).any())


def class_name_of(module: nn.Module) -> str:
    """Returns the name of a module's own class. ``fully_shard`` replaces that class by a subclass with a prefix."""
    name = type(module).__name__
    return name.removeprefix("FSDP") if module in fsdp_modules_of(module) else name
