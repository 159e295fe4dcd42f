"""Copies between the GPU and the host's memory. Small tensors arrive on the host with values, and large ones without."""

from typing import Any

import torch
from torch import Tensor

from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.machine.devices import CUDA
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.machine.tensors import CPU, META, Memory, allocate, extents_of, has_no_values, memory_of
from simulations.benchmarks.gpu_step.machine.values import DATA, Value, as_read
from simulations.benchmarks.gpu_step.trace import Kind

SMALL_BYTES = 2**16


def value_of(tensor: Tensor) -> Value:
    if has_no_values(tensor):
        return memory_of(tensor).contents.value(tensor)
    if not 0 < tensor.nbytes <= SMALL_BYTES:
        return DATA
    first = tensor.reshape(-1)[0]
    return first.item() if (tensor == first).all() else DATA


def to_copy(source: Tensor, device: torch.device, options: dict[str, Any]) -> Tensor:
    """Returns a copy of a tensor on the other device. As in torch, one that does not block lands in pinned memory."""
    dtype, non_blocking = options.get("dtype") or source.dtype, bool(options.get("non_blocking"))
    is_real = device == CPU and source.numel() * dtype.itemsize <= SMALL_BYTES
    target = torch.empty(source.shape, dtype=dtype, device=CPU if is_real else META)
    allocate(target, device, is_pinned=non_blocking and device == CPU)
    return copy_(target, source, non_blocking)


def copy_(target: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
    """Copies a tensor to one on the other device."""
    on_the_host = source if target.is_cuda else target
    is_pinned = getattr(memory_of(on_the_host), "is_pinned", False)
    if target.numel():
        _record_copy(target, [source], is_pinned, non_blocking)
    fill_from(target, source)
    return target


def _record_copy(target: Tensor, sources: list[Tensor], is_pinned: bool = False, non_blocking: bool = False) -> None:
    """CUDA stages a copy from pageable memory and returns. A copy into such memory always blocks."""
    to_the_gpu = target.is_cuda
    name = "copy to the GPU" if to_the_gpu else "copy to the host"
    seconds = target.nbytes / COSTS.PCIE_BYTES_PER_SECOND["pinned" if is_pinned else "pageable"]
    accesses = {"reads": extents_of(sources), "writes": extents_of([target])}
    RECORDER.launch(Kind.COPY, name, num_bytes=target.nbytes, resource=name, seconds=seconds, **accesses)
    if not non_blocking or not (is_pinned or to_the_gpu):
        RECORDER.read(name)


def fill_from(target: Tensor, source: Tensor) -> None:
    """Gives ``target`` the values of ``source``, as far as they are known. At least one of them has none."""
    if has_no_values(target):
        contents, value = memory_of(target).contents, value_of(source)
        contents.write(target, DATA if value is DATA else as_read(value, target.dtype))
        if not has_no_values(source) and target.untyped_storage().nbytes() == source.nbytes <= SMALL_BYTES:
            contents.exact = source.clone(memory_format=torch.contiguous_format) if target.is_contiguous() else None
    elif (exact := memory_of(source).contents.exact) is not None and exact.dtype == source.dtype:
        target.copy_(exact.as_strided(source.shape, source.stride(), source.storage_offset()))
    else:
        target.fill_(as_read(value_of(source), source.dtype))


def adopt(tensor: Tensor) -> Memory:
    """Notes the copy behind a tensor that C++ has made of a Python list, as for ``x[[1, 2]]``. No operation shows that."""
    memory = allocate(tensor, CUDA)
    _record_copy(tensor, [])
    return memory
