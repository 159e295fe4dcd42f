"""Checks a recipe from a site that the coordinator does not trust, before anything is allocated for it."""

import psutil
import torch

from disttrain.compression.averaging import compressor_of_mean
from disttrain.compression.base import Compressor
from disttrain.elastic.protocol.messages import Recipe

MEMORY_SHARE = 1 / 4
"""Neither a payload nor its decoded vectors may take more of this host's memory."""


def can_average(recipe: Recipe, size: int) -> bool:
    """Returns whether payloads of ``size`` bytes have this recipe, and fit into memory."""
    decoded = sum(count * max(1, entries) for count, entries in recipe.vectors) * getattr(torch, recipe.dtype).itemsize
    if not decoded or max(size, decoded) > MEMORY_SHARE * psutil.virtual_memory().total:
        return False
    size -= torch.float64.itemsize * recipe.has_work
    if recipe.compressor is None:
        return bool(size == decoded)
    try:
        compressor = Compressor.model_validate(recipe.compressor)
        has_its_mean = Compressor.model_validate(recipe.mean_compressor) == compressor_of_mean(compressor)
        return has_its_mean and size == sum(count * compressor.payload_bytes(entries) for count, entries in recipe.vectors)
    except (ArithmeticError, RuntimeError, TypeError, ValueError):
        return False
