"""Computes a user's validation metrics over all of a site's held-out samples. F1 or AUROC is no mean of its values in batches.

A number that the loss returns is measured in one pass over all samples, if that surely fits into memory. Whatever the size,
``federate(metrics=...)`` gets the values that the loss has returned for each sample, and makes numbers of them.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from disttrain.core.errors import UserError

Metrics = Callable[[dict[str, Tensor]], Mapping[str, Any]]
"""Maps the values of all held-out samples, by name, to metrics."""
MetricsOfBatches = Callable[[Sequence[Mapping[str, Any]]], object]
"""Maps the values of each batch to metrics."""
MOST_PASS_BYTES = 2**28
"""All held-out samples make one pass if their inputs and the outputs of all layers together are no larger."""
USE_METRICS = "return each sample's values from the loss, and compute the metrics from them by federate(metrics=...)"


def is_a_number(value: object) -> bool:
    """Returns whether a value is one real number of Python, numpy or torch."""
    if isinstance(value, Tensor):
        return value.dim() == 0 and not value.is_complex()
    if isinstance(value, np.ndarray | np.generic):
        return value.ndim == 0 and value.dtype.kind in "biuf"
    return isinstance(value, int | float)


def on_the_host(values: Mapping[str, Any]) -> dict[str, Any]:
    """Copies the tensors among a batch's values to the CPU. Numpy has no bfloat16, so floats of 16 bits get 32."""

    def copied(tensor: Tensor) -> Tensor:
        is_narrow = tensor.is_floating_point() and tensor.element_size() < 4
        return tensor.detach().to("cpu", torch.float32 if is_narrow else tensor.dtype, copy=True)

    return dict(tree_map_only(Tensor, copied, dict(values)))


def of_batches(metrics: Metrics) -> MetricsOfBatches:
    """Returns a function that joins the batches' values along their first axis, and calls the user's ``metrics`` with them."""
    if not callable(metrics):
        raise UserError(f"metrics must be a function that gets the values of all held-out samples, not {type(metrics).__name__}")

    def compute(batches: Sequence[Mapping[str, Any]]) -> object:
        if not (names := dict.fromkeys(name for batch in batches for name in batch)):
            raise UserError("metrics= has nothing to compute from: let the loss return a dict with values for each sample, "
                            'such as {"loss": loss, "scores": scores, "labels": labels}')  # fmt: skip
        return metrics({name: _joined(name, [batch.get(name) for batch in batches]) for name in names})

    return compute


def _joined(name: str, parts: Sequence[Any]) -> Tensor:
    try:
        return torch.cat([torch.as_tensor(each) for each in parts])
    except (RuntimeError, TypeError, ValueError):
        raise UserError(f"the loss's values under {name!r} cannot be joined for metrics=: return a tensor for every batch, in "
                        "which only the length of the first axis differs, as after .flatten()") from None  # fmt: skip


def bytes_of_a_pass(model: nn.Module, batch: object, run: Callable[[], object]) -> int | None:
    """Calls ``run``, and returns the bytes of its ``batch`` and of all layers' outputs; None if a compiler hides the layers."""
    parts = list(model.modules())
    if any(isinstance(each, torch.jit.ScriptModule) or hasattr(each, "_orig_mod") or each._compiled_call_impl for each in parts):
        return None
    sizes = [_bytes_in(batch)]
    with ExitStack() as hooks:
        for each in parts:
            hooks.enter_context(each.register_forward_hook(lambda _, inputs, outputs: sizes.append(_bytes_in(outputs))))
        run()
    return sum(sizes)


def _bytes_in(values: object) -> int:
    return sum(each.numel() * each.element_size() for each in tree_leaves(values) if isinstance(each, Tensor))
