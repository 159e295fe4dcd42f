"""Finds the parameters whose memory some other tensor shares, wherever the script keeps that."""

import gc
from collections import Counter
from collections.abc import Iterable, Mapping

import torch
from torch import Tensor


def held_elsewhere(parameters: Mapping[str, Tensor], known: Iterable[Tensor] = ()) -> set[str]:
    """Returns the names of the ``parameters`` whose storage has more users than the parameters themselves and the ``known``.

    Such a user may be a tensor of a kept ``state_dict()``, a view, or a flat buffer of an optimizer. Torch counts them all, also
    those that only C++ holds.
    """
    plain = {name: parameter for name, parameter in parameters.items() if _has_a_storage(parameter)}
    expected = Counter(tensor.untyped_storage()._cdata for tensor in (*plain.values(), *filter(_has_a_storage, known)))

    def search() -> set[str]:
        return {name for name, each in plain.items() if _users(each) > expected[each.untyped_storage()._cdata]}

    if not search():
        return set()
    gc.collect()  # a loader may have left its state dict in a cycle
    return search()


def _has_a_storage(tensor: Tensor) -> bool:
    return type(tensor).__torch_dispatch__ is Tensor.__torch_dispatch__ and not tensor.is_meta and tensor.numel() > 0


def _users(tensor: Tensor) -> int:
    """Returns the number of tensors with this storage."""
    storage = tensor.untyped_storage()
    return torch._C._storage_Use_Count(storage._cdata) - 1  # the object `storage` is one user
