"""Finds the parameters that are trained. There are more after a layer was unfrozen, or an adapter or a group was added."""

from collections.abc import Collection, Iterable

import torch
from torch import Tensor, nn
from torch.optim import Optimizer


def named_parameters(module: nn.Module, optimizer: Optimizer | None = None) -> dict[str, nn.Parameter]:
    """Returns the module's parameters, and then those that only the optimizer holds, named by their places in it."""
    named = dict(module.named_parameters())
    inside = {id(parameter) for parameter in named.values()}
    for number, group in enumerate([] if optimizer is None else optimizer.param_groups):
        named |= {f"optimizer.{number}.{place}": p for place, p in enumerate(group["params"]) if id(p) not in inside}
    return named


def is_trained(parameter: Tensor) -> bool:
    """Returns whether an optimizer would move a parameter. A script may hand it gradients that backward has not computed."""
    return parameter.requires_grad or parameter.grad is not None


class Others:
    """The parameters of an optimizer that are not among the ``known`` ones. Asking for them is cheap enough for every step."""

    def __init__(self, optimizer: Optimizer, known: Iterable[Tensor]) -> None:
        self._optimizer = optimizer
        self._known = {id(parameter): parameter for parameter in known}
        self._num_held = 0
        self._others: list[nn.Parameter] = []

    def trained(self) -> list[nn.Parameter]:
        groups = self._optimizer.param_groups
        num_held = sum(len(group["params"]) for group in groups)
        if num_held != self._num_held:
            self._num_held = num_held
            self._others = [p for group in groups for p in group["params"] if id(p) not in self._known]
        return [parameter for parameter in self._others if is_trained(parameter)]


def add_groups(optimizer: Optimizer, groups: list[list[str]], named: dict[str, nn.Parameter]) -> None:
    """Adds those of a saved optimizer's ``groups`` of names that this one does not have yet."""
    has_names = "param_names" in optimizer.param_groups[0]
    for names in groups[len(optimizer.param_groups) :]:
        optimizer.add_param_group({"params": [(name, named[name]) if has_names else named[name] for name in names]})


def in_16_bits(parameters: Iterable[Tensor]) -> list[Tensor]:
    return [parameter for parameter in parameters if parameter.dtype in (torch.bfloat16, torch.float16)]


def is_quantized(module: nn.Module) -> bool:
    return any(hasattr(parameter, "quant_state") or hasattr(parameter, "SCB") for parameter in module.parameters())


def rounding_warning(parameters: Collection[Tensor], has_quantized_base: bool = False) -> str:
    """Says that parameters in 16 bits lose small updates; empty if there are none."""
    short = in_16_bits(parameters)
    if not short:
        return ""
    coarsest = max({parameter.dtype for parameter in short}, key=lambda dtype: torch.finfo(dtype).eps)
    kind = str(coarsest).removeprefix("torch.")
    numel, total = (sum(parameter.numel() for parameter in each) for each in (short, parameters))
    cure = "Load what is trained in float32, and compute in 16 bits by autocast (in a Trainer: bf16=True)"
    if has_quantized_base:
        cure = ("TRL casts the adapters of a quantized base so. To undo that before train(), set p.data = p.data.float() for "
                "each p of trainer.model.parameters() that requires gradients")  # fmt: skip
    return (
        f"{numel:,} of {total:,} trained weights are {kind}, and 16-bit weights lose small updates: "
        f"a step below about 1/{round(2 / torch.finfo(coarsest).eps)} of a weight is rounded away. {cure}"
    )
