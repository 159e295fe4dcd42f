"""The functions of `in_torch.py`, each as one launch of `triton_kernels.py` on the current stream."""

from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor

from disttrain.compression.exact.layout import EntryFormat, num_blocks

NUM_WARPS = 16
"""A thread then has eight entries of its block, which stay in registers."""


def measure(old: Tensor, new: Tensor, form: EntryFormat) -> Tensor:
    sizes = old.new_empty(num_blocks(len(old)), dtype=torch.int32)
    run("measure", len(sizes), form, sizes=sizes, old=old, new=new, entries=len(old))
    return sizes


def encode_(message: Tensor, old: Tensor, new: Tensor, form: EntryFormat) -> None:
    run("encode", num_blocks(len(old)), form, message=message, size=len(message), old=old, new=new, entries=len(old))


def decode_(rows: Tensor, messages: Tensor, sizes: Sequence[int], form: EntryFormat) -> Tensor:
    errors = messages.new_zeros(len(rows))
    bounds = torch.tensor(list(accumulate(sizes, initial=0)), device="cpu").pin_memory().to(rows.device, non_blocking=True)
    of_rows: dict[str, Any] = {"rows": rows, "rows_stride": rows.stride(0) * rows.element_size(), "entries": rows.shape[1]}
    run("decode", len(rows) * num_blocks(rows.shape[1]), form, errors=errors, messages=messages, bounds=bounds, **of_rows)
    return errors


def run(name: str, num_programs: int, form: EntryFormat, **arguments: Tensor | int) -> None:
    """Hands a launch to Triton, which compiles the kernel once for each width of entries."""
    from disttrain.compression.exact import triton_kernels

    [device] = {each.device for each in arguments.values() if isinstance(each, Tensor)}
    numbers = {key: each.data_ptr() if isinstance(each, Tensor) else each for key, each in arguments.items()}
    of_form = {"shift": form.exponent_shift, "mask": form.exponent_mask, "BITS": form.bits}
    with torch.cuda.device(device):  # Triton launches on the current device
        getattr(triton_kernels, name)[(num_programs,)](**numbers, **of_form, num_warps=NUM_WARPS)
