"""Gradient checkpointing: blocks keep only their inputs for backward, and compute the rest again there.

"Training Deep Nets with Sublinear Memory Cost" (arXiv 1604.06174). Results do not change, so each worker can decide for itself.
The switch of ``transformers`` is of no use here: it works in training mode only, and pretrained models train in evaluation mode.
"""

from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.checkpoint import checkpoint

LARGE_PARAMETERS = 300_000_000
"""From this size on, a few sequences' activations fill a small GPU."""


def blocks_of(module: nn.Module) -> list[nn.Module]:
    """Returns the transformer blocks of a model of transformers."""
    from transformers.modeling_layers import GradientCheckpointingLayer

    return [part for part in module.modules() if isinstance(part, GradientCheckpointingLayer)]


def recompute(block: nn.Module) -> None:
    """Turns gradient checkpointing on for one block."""
    block.forward = partial(_forward, block)  # unlike a closure, this follows the block into a deep copy


def is_recomputed(block: nn.Module) -> bool:
    return getattr(block.forward, "func", None) is _forward


def _forward(block: nn.Module, *arguments: Any, **keywords: Any) -> Any:
    forward = partial(type(block).forward, block, **keywords)
    result = checkpoint(forward, *arguments, use_reentrant=False) if torch.is_grad_enabled() else forward(*arguments)
    if not torch.compiler.is_compiling():
        torch.clear_autocast_cache()  # type: ignore[attr-defined]  # or autocast keeps a 16-bit copy of every block
    return result
