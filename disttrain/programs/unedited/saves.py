"""Tells a save of weights from one of data or metrics. A trial ends before the first, so that nothing can upload its weights."""

import traceback
from collections.abc import Iterable, Iterator, Mapping
from math import prod
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import nn

from disttrain.routes.deepspeed import whole_shape

WHOLE = (nn.Module, torch.Tensor, np.ndarray, torch.TypedStorage, torch.UntypedStorage, type, ModuleType)
"""The attributes of these are not searched."""


def holds_weights(saved: Any, trained: Iterable[nn.Parameter]) -> bool:
    """Returns whether ``saved`` holds a model, a state dict, or an array shaped as a ``trained`` matrix or their vector.

    ``pickle`` gives each tensor's storage to ``torch.save``. That counts if a trained parameter lies in it.
    """
    parameters = list(trained)
    of_each = [whole_shape(each) for each in parameters]
    shapes = {shape for shape in of_each if len(shape) > 1} | ({(sum(map(prod, of_each)),)} if parameters else set())
    for key, value in _leaves("", saved, set()):
        if isinstance(value, nn.Module | nn.Parameter):
            return True
        if isinstance(value, torch.Tensor | np.ndarray):
            looks_like_weights = (key == "weight" and value.ndim > 1) or tuple(value.shape) in shapes
            if key.endswith(".weight") or (looks_like_weights and "float" in str(value.dtype)):
                return True
        elif isinstance(value, torch.TypedStorage | torch.UntypedStorage):
            storage = getattr(value, "_untyped_storage", value)
            if any(type(each.data) is torch.Tensor and each.untyped_storage()._cdata == storage._cdata for each in parameters):
                return True
    return False


def is_for_a_collective() -> bool:
    """Returns whether torch is pickling an object for the other workers, as in ``broadcast_object_list``."""
    return any(frame.f_globals.get("__name__") == "torch.distributed.distributed_c10d" for frame, _ in traceback.walk_stack(None))


def _leaves(key: str, value: Any, seen: set[int]) -> Iterator[tuple[str, Any]]:
    """Yields all that is in dicts, lists and the attributes of objects, each with its innermost key."""
    if id(value) in seen:
        return
    if isinstance(value, Mapping):
        children: Iterable[tuple[Any, Any]] = value.items()
    elif isinstance(value, list | tuple):
        children = ((key, each) for each in value if not isinstance(each, int | float | str))
    elif hasattr(value, "__dict__") and not isinstance(value, WHOLE):
        children = vars(value).items()
    else:
        yield key, value
        return
    seen.add(id(value))
    for name, each in children:
        yield from _leaves(str(name), each, seen)
