"""Presents a model's trained parameters to a strategy that leaves their memory alone."""

from collections.abc import Iterable
from operator import is_

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.core.parameters import Layout


def vector_without_memory(layout: Layout, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Returns a tensor ``[1, d]`` that gives only shape, dtype and device. Its one entry is NaN, so that a use shows."""
    return torch.full((1, 1), torch.nan, dtype=dtype, device=device).expand(1, layout.d)


def is_trained(parameter: Tensor) -> bool:
    """Returns whether an optimizer would move a parameter. A script may hand it gradients that backward has not computed."""
    return parameter.requires_grad or parameter.grad is not None


class ExtraParameters:
    """Finds the parameters of an optimizer that are not among the ``known`` ones. The check is cheap enough for every step."""

    def __init__(self, optimizer: Optimizer, known: Iterable[Tensor]) -> None:
        self._optimizer = optimizer
        self._known = {id(parameter): parameter for parameter in known}
        self._held: list[nn.Parameter] = []
        self._others: list[nn.Parameter] = []

    def trained(self) -> list[nn.Parameter]:
        held = [parameter for group in self._optimizer.param_groups for parameter in group["params"]]
        if len(held) != len(self._held) or not all(map(is_, held, self._held)):  # a new head may take the old one's place
            self._held = held
            self._others = [parameter for parameter in held if id(parameter) not in self._known]
        return [parameter for parameter in self._others if is_trained(parameter)]


def has_sparse_gradients(module: nn.Module) -> bool:
    return any(part.sparse for part in module.modules() if isinstance(part, nn.Embedding | nn.EmbeddingBag))
