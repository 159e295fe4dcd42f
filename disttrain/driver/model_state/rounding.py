"""Warns of trained weights in 16 bits, which lose small updates."""

from collections.abc import Collection

import torch
from torch import Tensor, nn

from disttrain.routes.parameters import in_16_bits


def is_quantized(module: nn.Module) -> bool:
    """Returns whether bitsandbytes has quantized any parameter, to 4 bits (``quant_state``) or to 8 (``SCB``)."""
    return any(hasattr(parameter, "quant_state") or hasattr(parameter, "SCB") for parameter in module.parameters())


def rounding_warning(parameters: Collection[Tensor], has_quantized_base: bool = False) -> str:
    """Returns a warning that parameters in 16 bits lose small updates; empty if there are no such parameters."""
    short = in_16_bits(parameters)
    if not short:
        return ""
    coarsest = max({parameter.dtype for parameter in short}, key=lambda dtype: torch.finfo(dtype).eps)
    kind = str(coarsest).removeprefix("torch.")
    numel = sum(parameter.numel() for parameter in short)
    total = sum(parameter.numel() for parameter in parameters)
    fix = "Load what is trained in float32, and compute in 16 bits by autocast (in a Trainer: bf16=True)"
    if has_quantized_base:
        fix = ("TRL casts the adapters of a quantized base so. To undo that before train(), set p.data = p.data.float() for "
                "each p of trainer.model.parameters() that requires gradients")  # fmt: skip
    return (
        f"{numel:,} of {total:,} trained weights are {kind}, and 16-bit weights lose small updates: "
        f"a step below about 1/{round(2 / torch.finfo(coarsest).eps)} of a weight is rounded away. {fix}"
    )
