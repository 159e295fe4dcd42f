"""Refuses torch's own losses where they make one row's gradient depend on the other rows of its batch.

ε needs that one more row changes the sum of the clipped gradients by its own alone. A mean over the labels that are not ignored,
or one with weights for classes, divides all rows by a number that depends on each of them. Language models do that by default.

A divisor that the loop computes itself cannot be told from a constant, because backward sees only its value.
"""

from collections.abc import Callable, Iterator
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor
from torch.optim import Optimizer

from disttrain.core.errors import UserError
from disttrain.core.wrapping import wrap

MEAN = 1
"""Torch's code for ``reduction="mean"``."""
COUPLED = (
    "privacy=...: ε would not hold, because the loss is a mean with ignored labels or weights for classes, whose divisor depends "
    'on all rows. Compute it yourself with reduction="none", sum each row, divide by a constant, and take the mean of the rows'
)

_watched = WeakSet[Optimizer]()


def watch_losses(optimizer: Optimizer) -> None:
    """Lets every later backward pass that reaches the parameters of ``optimizer`` check its loss first."""
    if getattr(torch.autograd.backward, "func", None) is not _backward:
        wrap(torch.autograd, "backward", _backward)
    _watched.add(optimizer)


def _backward(backward: Callable[..., None], /, tensors: Any, *args: Any, **kwargs: Any) -> None:
    if _watched:
        roots = [getattr(each, "grad_fn", None) for each in ([tensors] if isinstance(tensors, Tensor) else tensors)]
        private = {id(p) for optimizer in _watched for group in optimizer.param_groups for p in group["params"]}
        coupling = [node for node in _nodes_from(roots) if _couples_rows(node)]
        if any(id(getattr(node, "variable", None)) in private for node in _nodes_from(coupling)):
            raise UserError(COUPLED)
    backward(tensors, *args, **kwargs)


def _nodes_from(roots: list[Any]) -> Iterator[Any]:
    """Yields each node of the autograd graph that backward reaches from ``roots``."""
    waiting = list(roots)
    seen = {None}
    while waiting:
        node = waiting.pop()
        if node not in seen:
            seen.add(node)
            waiting += [following for following, _ in node.next_functions]
            yield node


def _couples_rows(node: Any) -> bool:
    if not node.name().startswith("NllLoss") or node._saved_reduction != MEAN:
        return False
    return node._saved_weight is not None or bool(torch.eq(node._saved_target, _signed(node._saved_ignore_index)).any())


def _signed(index: int) -> int:
    """Torch shows a node's negative integers as unsigned."""
    return index - 2**64 if index >= 2**63 else index
