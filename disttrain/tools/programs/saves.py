"""Tells a save of weights from one of data or metrics. A trial ends before the first, so that nothing can upload its weights."""

import traceback
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch import nn


def holds_weights(saved: Any, trained: Iterable[nn.Parameter]) -> bool:
    """Returns whether ``saved`` holds a model, a state dict, or an array that has the shape of a ``trained`` matrix.

    ``pickle`` gives each tensor's storage to ``torch.save``. That counts if a trained parameter lies in it.
    """
    parameters = list(trained)
    shapes = {tuple(getattr(each, "ds_shape", each.shape)) for each in parameters}  # ZeRO-3 leaves the parameter itself empty
    for key, value in _leaves("", saved, set()):
        if isinstance(value, nn.Module | nn.Parameter):
            return True
        if isinstance(value, torch.Tensor | np.ndarray):
            is_a_matrix = value.ndim > 1 and "float" in str(value.dtype)
            if key.endswith(".weight") or (is_a_matrix and (key == "weight" or tuple(value.shape) in shapes)):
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
    """Yields all that is in dicts, lists and dataclasses, each with its innermost key."""
    if id(value) in seen:
        return
    if isinstance(value, Mapping):
        children: Iterable[tuple[Any, Any]] = value.items()
    elif isinstance(value, list | tuple):
        children = ((key, each) for each in value if not isinstance(each, int | float | str))
    elif hasattr(type(value), "__dataclass_fields__"):
        children = getattr(value, "__dict__", {}).items()
    else:
        yield key, value
        return
    seen.add(id(value))
    for name, each in children:
        yield from _leaves(str(name), each, seen)
