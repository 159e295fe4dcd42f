"""Estimates the memory of a language model's forward and backward pass from the shapes of its matrices.

No values are needed, so it works for a model on the meta device, and for a GPU that is not here. A transformer keeps for backward
about as many numbers as go into its matrices and come out of them. Attention is taken to be fused, so that it needs no table of
all pairs of tokens. ``simulations/checks/check_memory.py`` compares the result with measurements.
"""

from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import torch
from torch import nn

from disttrain.core.modules import output_layer
from disttrain.tasks.models import recomputation, towers
from disttrain.tasks.models.four_bits import FourBitLinear
from disttrain.tasks.objectives.logits import GPU_FACTOR, LOGITS_AT_ONCE

KEPT = {4: 1.15, 2: 1.4}
"""The values saved for backward per input and output feature of a matrix, by element size. Norms always save float32."""
LOGIT_BYTES = 12
"""Backward holds a logit's log-probability and two gradients at a time, in float32."""
CHANGE_LOGITS = ("final_logit_softcapping", "logit_scale", "logits_scaling")
"""The settings of transformers with which a model transforms its logits. All logits must then be in memory at once."""


class Matrix(NamedTuple):
    """The shape of a weight matrix, and what else decides its memory."""

    inputs: int
    outputs: int
    weight_bytes: int = 4
    """The element size; 0 for weights in 4 bits."""
    is_trained: bool = False
    uses: int = 1
    """The number of experts that a token is routed to; 1 for a dense layer."""


def is_language_model(module: nn.Module) -> bool:
    return output_layer(module) is not None and any(isinstance(part, nn.Embedding) for part in module.modules())


def estimate(module: nn.Module, tokens: int, autocast: bool, device: torch.device, logit_copies: int = 1) -> int:
    """Returns the peak bytes of a forward and backward pass over ``tokens`` tokens, without parameters and their gradients."""
    embedding = _embedding_of(module).weight
    vocabulary, width = embedding.shape
    stream_bytes = min(each.element_size() for each in module.parameters() if each.is_floating_point())
    entry_bytes = 2 if autocast else stream_bytes
    matrices = dict(_matrices(module))
    kept = {name: _kept_bytes(name, each, tokens, entry_bytes, autocast) for name, each in matrices.items()}
    blocks = [name for name, part in module.named_modules() if recomputation.is_recomputed(part)]
    persistent = sum(size for name, size in kept.items() if not towers.is_inside(name, blocks))
    persistent += tokens * width * (len(blocks) * stream_bytes + 12)  # the blocks' inputs, and the last norm
    persistent += 2 * embedding.numel() * (autocast and stream_bytes == 4)  # the output layer's copy in 16 bits
    one_block = max((sum(size for name, size in kept.items() if towers.is_inside(name, [each])) for each in blocks), default=0)
    transient = max((_transient_bytes(each, tokens, entry_bytes) for each in matrices.values()), default=0)
    logits = LOGIT_BYTES * logit_copies * min(tokens * vocabulary, _logits_at_once(module, device))
    logits += 4 * embedding.numel() * embedding.requires_grad  # the embedding's gradient, before it is accumulated
    return round(persistent + max(logits, one_block + transient))


def copied_bytes(module: nn.Module, blocks: Iterable[nn.Module]) -> int:
    """Returns the bytes of autocast's 16-bit copies of the weights, if only one of ``blocks`` holds its copies at a time."""
    names = {part: name for name, part in module.named_modules()}
    copies = {name: _copy_bytes(each) for name, each in _matrices(module)}
    if is_language_model(module):  # the output layer has the shape of the embedding, and is often tied to it
        table = _embedding_of(module).weight
        copies[""] = _copy_bytes(Matrix(table.shape[1], table.shape[0], table.element_size()))
    inside = [sum(size for name, size in copies.items() if towers.is_inside(name, [names[each]])) for each in blocks]
    return sum(copies.values()) - sum(inside) + max(inside, default=0)


def _copy_bytes(matrix: Matrix) -> int:
    return 2 * matrix.inputs * matrix.outputs * (matrix.weight_bytes == 4)


def _embedding_of(module: Any) -> nn.Embedding:
    """Returns the token embedding: the first one, unless the model names it. peft keeps a trained copy after the original."""
    if not hasattr(module, "get_input_embeddings"):
        return next(part for part in module.modules() if isinstance(part, nn.Embedding))
    return [part for part in module.get_input_embeddings().modules() if isinstance(part, nn.Embedding)][-1]


def _matrices(module: nn.Module) -> Iterator[tuple[str, Matrix]]:
    """Yields the weight matrices between the token embedding and the output layer, without towers that text does not use."""
    head, unused = output_layer(module), towers.towers_of(module)
    experts = _setting(module, "num_experts_per_tok") or 1
    for name, part in module.named_modules():
        if part is head or isinstance(part, nn.Embedding) or name.endswith(".original_module"):
            unused.append(name)
        if towers.is_inside(name, unused):
            continue
        if isinstance(part, FourBitLinear):
            yield name, Matrix(part.in_features, part.out_features, weight_bytes=0)
            continue
        for own, weight in part.named_parameters(recurse=False):
            if weight.ndim == 2 or (weight.ndim == 3 and "expert" in name):
                uses = 1 if weight.ndim == 2 else int(experts)
                yield (
                    f"{name}.{own}",
                    Matrix(weight.shape[-1], weight.shape[-2], weight.element_size(), weight.requires_grad, uses),
                )


def _kept_bytes(name: str, matrix: Matrix, tokens: int, entry_bytes: int, autocast: bool) -> float:
    copy = _copy_bytes(matrix) * autocast
    if ".lora_A." in name:  # on a 16-bit base, the adapter saves a copy of its input, in place of the base's copy
        return copy + tokens * matrix.inputs * (entry_bytes == 2) * (1 if autocast else 3)
    if ".lora_B." in name:
        return copy + tokens * matrix.inputs * 4
    return copy + tokens * matrix.uses * (matrix.inputs + matrix.outputs) * entry_bytes * KEPT[entry_bytes]


def _transient_bytes(matrix: Matrix, tokens: int, entry_bytes: int) -> int:
    """Returns the temporary bytes of backward through one matrix: activation gradients, and its gradient or dequantized copy."""
    entries = matrix.inputs * matrix.outputs
    own = 4 * entries if matrix.is_trained else entry_bytes * entries * (not matrix.weight_bytes)
    return own + 2 * 4 * tokens * matrix.uses * max(matrix.inputs, matrix.outputs)


def _logits_at_once(module: nn.Module, device: torch.device) -> float:
    if any(_setting(module, key) not in (None, 1) for key in CHANGE_LOGITS):
        return float("inf")
    return LOGITS_AT_ONCE * (GPU_FACTOR if device.type == "cuda" else 1)


def _setting(module: nn.Module, key: str) -> float | None:
    config = getattr(module, "config", None)
    return getattr(config.get_text_config(), key, None) if config is not None and hasattr(config, "get_text_config") else None
