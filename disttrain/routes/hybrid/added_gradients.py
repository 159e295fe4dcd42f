"""Keeps what a backward pass adds apart from the mean of the step's earlier passes, so that only the addition is exchanged."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from disttrain.worlds.shards import own_gradient


class AddedGradients:
    """One pass's own gradients for those of the sharded ``parameters`` that have a gradient already.

    FSDP and the route see them inside :meth:`shown`. Everybody else sees the earlier ones, also if the pass fails.
    """

    def __init__(self, parameters: Iterable[Tensor] = ()) -> None:
        self._earlier = {each: each.grad for each in parameters if each.grad is not None}
        self._added: dict[Tensor, Any] = dict.fromkeys(self._earlier)  # it lacks those that are shown

    def __bool__(self) -> bool:
        return bool(self._earlier)

    @contextmanager
    def shown(self, parameters: Iterable[Tensor]) -> Iterator[None]:
        """Context in which these ``parameters`` have this pass's gradients, which are None at first. It may be nested."""
        shown = [each for each in parameters if each in self._added]
        for parameter in shown:
            parameter.grad = self._added.pop(parameter)
        try:
            yield
        finally:
            for parameter in shown:
                self._added[parameter] = parameter.grad
                parameter.grad = self._earlier[parameter]

    def add_up(self) -> None:
        """Adds this pass's gradients to the earlier ones, in place as FSDP would, and frees them."""
        for parameter, gradient in self._earlier.items():
            parameter.grad = gradient  # `routes/fsdp2/unused.py` may have dropped one that only other hosts have added to
        added = {parameter: gradient for parameter, gradient in self._added.items() if gradient is not None}
        if added:
            torch._foreach_add_([own_gradient(each) for each in added], [each.to_local() for each in added.values()])
        self._earlier = {}
        self._added = {}
