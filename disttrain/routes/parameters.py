"""Presents a model's trained parameters to a strategy that leaves their memory alone."""

from collections.abc import Iterable, Mapping
from functools import reduce
from operator import is_

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from disttrain.core.parameters import Layout, alignment_of, check_alike, lay_out
from disttrain.routes.ddp import ignored_by
from disttrain.strategies.base import Strategy


def vector_without_memory(layout: Layout, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Returns a tensor ``[1, d]`` that gives only shape, dtype and device. Its one entry is NaN, so that a use shows."""
    return torch.full((1, 1), torch.nan, dtype=dtype, device=device).expand(1, layout.d)


def trained_parameters(module: nn.Module, ddp: DistributedDataParallel | None) -> dict[str, nn.Parameter]:
    """Returns the parameters whose gradients the workers average, by name. ``ddp`` is the script's own, if it has one."""
    ignored = ignored_by(ddp)
    return {name: p for name, p in module.named_parameters() if p.requires_grad and name not in ignored}


def lay_out_in_place(parameters: Mapping[str, nn.Parameter]) -> tuple[Tensor, Layout]:
    """Returns a strategy's vector for these parameters, which has no memory, and its layout."""
    named = list(parameters.items())
    check_alike(named, dtypes=False)
    dtype = reduce(torch.promote_types, {p.dtype.to_real() for _, p in named})
    layout = lay_out(named, alignment_of(dtype))
    return vector_without_memory(layout, dtype, named[0][1].device), layout


def describe_the_model(strategy: Strategy, module: nn.Module, ddp: DistributedDataParallel | None, layout: Layout) -> None:
    """Tells a strategy about a whole model, before it begins."""
    context = strategy.context
    if ddp is not None:
        context.find_unused_parameters = bool(ddp.find_unused_parameters or ddp.static_graph)
    trained = trained_parameters(module, ddp).values()
    context.weights_have_16_bits = 2 * sum(p.numel() for p in in_16_bits(trained)) > layout.numel
    context.has_sparse_gradients = has_sparse_gradients(module)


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


def in_16_bits(parameters: Iterable[Tensor]) -> list[Tensor]:
    return [parameter for parameter in parameters if parameter.dtype in (torch.bfloat16, torch.float16)]
