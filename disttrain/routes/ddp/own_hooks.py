"""Knows torch's communication hooks: which of them a strategy may replace, and how many bytes they would send."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

from torch import Tensor

from disttrain.routes.account import BaselineTraffic
from disttrain.worlds.traffic import all_reduce_wire_bytes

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


class ReplacedHook:
    """Counts into ``bytes`` what DDP would send among ``num_workers`` by the program's ``hook``, or without any."""

    def __init__(self, hook: OwnHook | None, num_workers: int) -> None:
        self._name = "" if hook is None else hook.call.__name__
        self._power_sgd = hook.state if hook is not None and hasattr(hook.state, "matrix_approximation_rank") else None
        self._num_workers = num_workers
        self._passes = 0
        self.bytes = BaselineTraffic(self._name, is_estimate=self._power_sgd is not None) if self._name else BaselineTraffic()

    def count(self, bucket: Any) -> None:
        buffer = bucket.buffer()
        entry_bytes = 2 if "16" in self._name else buffer.element_size()
        self.bytes.num_bytes += all_reduce_wire_bytes(self._sent_entries(bucket) * entry_bytes, self._num_workers)
        self.bytes.cast_bytes += all_reduce_wire_bytes(buffer.numel() * 2, self._num_workers)
        if bucket.is_last():
            self._passes += 1

    def _sent_entries(self, bucket: Any) -> int:
        state = self._power_sgd
        num_entries: int = bucket.buffer().numel()
        if state is None or self._passes + state.iter < state.start_powerSGD_iter:
            return num_entries
        if self._name == "batched_powerSGD_hook":  # the whole bucket is one square matrix
            return int(2 * math.ceil(math.sqrt(num_entries)) * state.matrix_approximation_rank)
        return sum(_entries_under_power_sgd(gradient, state) for gradient in bucket.gradients())


def _entries_under_power_sgd(gradient: Tensor, state: Any) -> int:
    rows = len(gradient) if gradient.dim() else 1
    columns = gradient.numel() // max(1, rows)
    factors: int = (rows + columns) * min(rows, columns, state.matrix_approximation_rank)
    return factors if factors * state.min_compression_rate < gradient.numel() else gradient.numel()
