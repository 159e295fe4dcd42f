"""Knows torch's communication hooks: which of them a strategy may replace, and how many bytes they would send."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

from torch import Tensor

HOOKS_THAT_ONLY_AVERAGE = {
    "allreduce_hook",
    "fp16_compress_hook",
    "bf16_compress_hook",
    "fp16_compress_wrapper_hook",
    "bf16_compress_wrapper_hook",
    "powerSGD_hook",
    "batched_powerSGD_hook",
}
"""Torch's communication hooks that a strategy may replace. Any other may do more, such as step the optimizer."""


class OwnHook(NamedTuple):
    """A communication hook that the program has given its DDP."""

    state: Any
    call: Callable[..., Any]


def only_averages(hook: OwnHook) -> bool:
    return getattr(hook.call, "__name__", "") in HOOKS_THAT_ONLY_AVERAGE and hook.call.__module__.startswith("torch.")


def sent_bytes(hook: OwnHook, bucket: Any, earlier_passes: int) -> int:
    """Returns the bytes of a bucket that the program's ``hook`` would all-reduce."""
    name = hook.call.__name__
    entries: int = bucket.buffer().numel()
    state = hook.state
    if is_power_sgd(hook) and earlier_passes + state.iter >= state.start_powerSGD_iter:
        if name == "batched_powerSGD_hook":  # the whole bucket is one square matrix
            entries = 2 * math.ceil(math.sqrt(entries)) * state.matrix_approximation_rank
        else:
            entries = sum(_entries_under_power_sgd(gradient, state) for gradient in bucket.gradients())
    return entries * (2 if "16" in name else int(bucket.buffer().element_size()))


def is_power_sgd(hook: OwnHook) -> bool:
    return hasattr(hook.state, "matrix_approximation_rank")


def _entries_under_power_sgd(gradient: Tensor, state: Any) -> int:
    rows = len(gradient) if gradient.dim() else 1
    columns = gradient.numel() // max(1, rows)
    factors: int = (rows + columns) * min(rows, columns, state.matrix_approximation_rank)
    return factors if factors * state.min_compression_rate < gradient.numel() else gradient.numel()
