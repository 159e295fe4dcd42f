"""Says what one of torch's operations costs on a GPU: its launches, the bytes that it reads and writes, and its time.

An operation is one launch, unless it works on lists. Those follow ``MultiTensorApply.cuh``, ``ForeachUtils.h`` and ``Shape.cu``
in torch's ATen. Builds for CUDA 13 fit seven times as much into a ``_foreach`` launch; we take the limits of all other builds.
"""

from collections.abc import Sequence
from math import ceil, prod
from typing import Any, NamedTuple

import torch
from torch import Tensor

from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER
from simulations.benchmarks.gpu_step.machine.tensors import extents_of
from simulations.benchmarks.gpu_step.trace import Kind
from tests.fake_cuda import FACTORS, NO_KERNEL

CHUNK_ENTRIES, MOST_CHUNKS, MOST_TENSORS = 65536, 320, (110, 64, 48, 36, 30)
"""The limits of a ``_foreach`` launch. Those of its tensors go by the number of lists."""
MOST_JOINED, MOST_JOINED_WITH_STRIDES, MOST_JOINED_AXES = 128, 64, 4
"""The limits of a launch of ``cat``."""
WITH_A_TABLE = {"_chunk_cat", "chunk_cat", "split_with_sizes_copy"}
"""Operations that copy a table of their tensors to the GPU, and then need one kernel."""
OVERWRITING = {"copy_", "fill_", "zero_", "_foreach_copy_", "_foreach_zero_", "normal_", "uniform_"}
GATHERING = {"index", "index_select", "gather", "take", "embedding"}
SCATTERING = {"index_put_", "_index_put_impl_", "index_copy_", "index_add_", "index_fill_", "scatter_", "scatter_add_", "put_"}


class Cost(NamedTuple):
    launches: int
    num_bytes: int
    seconds: float


def launch_kernel(name: str, cost: Cost, read: Sequence[Tensor], written: Sequence[Tensor]) -> None:
    """Puts a kernel on the current stream. One that is no operation of torch, such as Triton's, needs only this call."""
    accesses = {"reads": extents_of(read), "writes": extents_of(written)}
    RECORDER.launch(Kind.KERNEL, name, cost.launches, num_bytes=cost.num_bytes, resource="gpu", seconds=cost.seconds, **accesses)


def takes_only_a_shape(name: str) -> bool:
    return name.startswith("new_") or name.endswith("_like")


def cost_of(name: str, args: Any, read: list[Tensor], changed: list[Tensor], new: list[Tensor]) -> Cost:
    """Returns the cost of an operation that takes the tensors ``read``, writes to ``changed``, and returns ``new`` ones."""
    if name in NO_KERNEL or not any(each.numel() for each in (*changed, *new)):
        return Cost(0, 0, 0.0)
    launches, num_bytes = (
        _launches(name, args, [*changed, *new][0], has_new_list=bool(new)),
        _bytes(name, args, read, changed, new),
    )
    seconds = max(num_bytes / COSTS.MEMORY_BYTES_PER_SECOND, _product_seconds(name, args))
    return Cost(launches, num_bytes, launches * COSTS.KERNEL_SECONDS + seconds)


def _launches(name: str, args: Any, result: Tensor, has_new_list: bool) -> int:
    if name in ("cat", "stack"):
        return _joining_launches(args[0], result)
    if name in WITH_A_TABLE:
        return 2
    if name == "constant_pad_nd":  # a fill and a copy
        return 2
    if not name.startswith(("_foreach_", "_fused_adam", "_fused_sgd", "_amp_foreach_")):
        return 1
    lists = [each for each in args if isinstance(each, list | tuple) and each and isinstance(each[0], Tensor)]
    if name.startswith("_fused_"):
        return _in_chunks(lists[0], num_lists=min(4, len(lists)))
    if not _has_fast_path(lists, may_convert=name == "_foreach_copy_"):
        return sum(each.numel() > 0 for each in lists[0])
    if name in ("_foreach_norm", "_foreach_max"):  # partial results are zeroed before, and summed afterwards
        return _in_chunks(lists[0], num_lists=1) + 2
    return _in_chunks(lists[0], len(lists) + has_new_list)


def _joining_launches(parts: Sequence[Tensor], result: Tensor) -> int:
    is_alike = all(each.dtype == result.dtype for each in parts)
    if not is_alike or result.ndim > MOST_JOINED_AXES or result.numel() >= 2**31:
        return sum(each.numel() > 0 for each in parts)
    return ceil(len(parts) / (MOST_JOINED if all(each.is_contiguous() for each in parts) else MOST_JOINED_WITH_STRIDES))


def _has_fast_path(lists: Sequence[Sequence[Tensor]], may_convert: bool) -> bool:
    dtypes = [{each.dtype for each in tensors} for tensors in lists]
    if any(len(each) > 1 for each in dtypes) or (not may_convert and len(set().union(*dtypes)) > 1):
        return False
    return all(_is_dense(row[0]) and len({_layout(each) for each in row}) == 1 for row in zip(*lists, strict=True))


def _layout(tensor: Tensor) -> tuple[tuple[int, int], ...]:
    return tuple((size, stride if size > 1 else 0) for size, stride in zip(tensor.shape, tensor.stride(), strict=True))


def _is_dense(tensor: Tensor) -> bool:
    return tensor.is_contiguous() or tensor.permute(sorted(range(tensor.ndim), key=tensor.stride, reverse=True)).is_contiguous()


def _in_chunks(tensors: Sequence[Tensor], num_lists: int) -> int:
    launches = num_tensors = chunks = 0
    for tensor in filter(Tensor.numel, tensors):
        full, chunks = divmod(chunks + ceil(tensor.numel() / CHUNK_ENTRIES), MOST_CHUNKS)
        launches += full
        num_tensors = int(chunks > 0) if full else num_tensors + 1
        if num_tensors == MOST_TENSORS[num_lists - 1]:
            launches += 1
            num_tensors = chunks = 0
    return launches + (chunks > 0)


def _bytes(name: str, args: Any, read: list[Tensor], changed: list[Tensor], new: list[Tensor]) -> int:
    if takes_only_a_shape(name):
        return _size(new)
    if name in GATHERING:
        return _size(read[1:]) + 2 * _size(new)
    if name in SCATTERING:
        return _size(read[1:]) + _size(read[-1:])
    if name.startswith("_fused_adam"):  # it may write to the gradients, but only to unscale them
        return _size(read) + _size(changed) - _size(args[1])
    return _size(read) + _size(new) + (0 if name in OVERWRITING else _size(changed))


def _size(tensors: Sequence[Tensor]) -> int:
    """Returns the bytes of tensors, in which entries that an axis repeats count once."""
    entries = (prod(size for size, stride in zip(x.shape, x.stride(), strict=True) if stride or not size) for x in tensors)
    return sum(number * tensor.element_size() for number, tensor in zip(entries, tensors, strict=True))


def _product_seconds(name: str, args: Any) -> float:
    if name not in FACTORS:
        return 0.0
    left, right = (args[place] for place in FACTORS[name])
    has_tf32 = torch.backends.cuda.matmul.fp32_precision == "tf32"
    precision = "16 bits" if left.element_size() == 2 else "tf32" if has_tf32 else "float32"
    return 2 * left.numel() * right.shape[-1] / COSTS.FLOPS[precision]
