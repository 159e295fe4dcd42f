"""Compares, converts and copies collections of tensors, such as a live state dict and a saved one."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

LARGE_BYTES = 4 << 20
"""From this size on, numpy asks Linux for huge pages."""
ALIGNMENT_BYTES = 64
"""The alignment of torch's own allocations. Matrix products may round differently at other addresses."""


def in_dtypes_of(live: Mapping[str, Tensor], saved: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Converts saved floats to the dtypes of the live ones. transformers loads buffers in the dtype of each host's base."""
    floats = {name for name in live.keys() & saved.keys() if live[name].is_floating_point() and saved[name].is_floating_point()}
    return {name: tensor.to(live[name].dtype) if name in floats else tensor for name, tensor in saved.items()}


def dtype_and_shape(tensor: Tensor | None) -> str:
    return "missing" if tensor is None else f"{str(tensor.dtype).removeprefix('torch.')} {list(tensor.shape)}"


def unmapped(state: Any, device: torch.device) -> Any:
    """Clones the tensors of a loaded optimizer's state that would keep their memory-mapped file open.

    Loading onto a GPU copies all tensors but scalars such as ``step``. Loading onto the CPU may copy none.
    """
    return tree_map_only(Tensor, lambda each: each.clone() if device.type == "cpu" or each.numel() <= 1 else each, state)


def first_difference(one: Mapping[str, Tensor], other: Mapping[str, Tensor]) -> tuple[str, str, str] | None:
    """Returns the first name at which two models differ in dtype or shape, and a description of both tensors; else None."""
    for name in sorted(one.keys() | other.keys()):
        kinds = dtype_and_shape(one.get(name)), dtype_and_shape(other.get(name))
        if kinds[0] != kinds[1]:
            return name, *kinds
    return None


def values_differ(one: Tensor, other: Tensor) -> Tensor:
    """Returns whether any entries differ, without waiting for a GPU. Two NaNs count as equal."""
    return ((one != other) & ~(one.isnan() & other.isnan())).any()


def joined(tensors: Sequence[Tensor]) -> Tensor:
    """Joins tensors along their last axis. A single one is not copied."""
    return tensors[0] if len(tensors) == 1 else torch.cat(list(tensors), dim=-1)


def copy_each_(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Copies with one call for each pair of dtypes. On CUDA, torch 2.9 writes all targets of a call as the first one's dtype."""
    pairs: dict[tuple[torch.dtype, torch.dtype], list[tuple[Tensor, Tensor]]] = {}
    for target, source in zip(targets, sources, strict=True):
        pairs.setdefault((target.dtype, source.dtype), []).append((target, source))
    for alike in pairs.values():
        torch._foreach_copy_([target for target, _ in alike], [source for _, source in alike])


def to_device(device: torch.device, batch: tuple[Tensor, Tensor]) -> tuple[Tensor, Tensor]:
    return batch[0].to(device, non_blocking=True), batch[1].to(device, non_blocking=True)


def is_on_cpu(x: Tensor) -> bool:
    return x.device.type == "cpu" and type(x) is Tensor  # a subclass may have no memory for numpy to see


def fresh_zeros(like: Tensor, dtype: torch.dtype | None = None) -> Tensor:
    """``torch.zeros_like(like, dtype=dtype)``, contiguous."""
    dtype = dtype or like.dtype
    num_bytes = like.numel() * dtype.itemsize
    if num_bytes < LARGE_BYTES or not is_on_cpu(like):
        return like.new_zeros(like.shape, dtype=dtype)
    memory = np.zeros(num_bytes + ALIGNMENT_BYTES, dtype=np.uint8)
    start = -memory.ctypes.data % ALIGNMENT_BYTES
    return torch.from_numpy(memory[start : start + num_bytes]).view(dtype).view(like.shape)


def fresh_empty(like: Tensor) -> Tensor:
    """``torch.empty_like(like)``, contiguous."""
    return fresh_zeros(like) if like.nbytes >= LARGE_BYTES and is_on_cpu(like) else like.new_empty(like.shape)


def overwrite(gradients: Sequence[Tensor], means: Sequence[Tensor]) -> None:
    """Copies each mean into its gradient, unless the two are the same tensor."""
    pairs = [(gradient, mean) for gradient, mean in zip(gradients, means, strict=True) if mean is not gradient]
    if pairs:
        copy_each_([gradient for gradient, _ in pairs], [mean.expand_as(gradient) for gradient, mean in pairs])
