"""Hashes a user's data set if its samples lie in memory. Any other may be slow to read, or draw random numbers when it is."""

import hashlib
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves
from torch.utils.data import Subset, TensorDataset

ROWS_AT_ONCE = 512


class _Unknown(Exception):
    """The values of a data set cannot be read without running its code."""


def fingerprint_of(dataset: Any) -> str:
    """Returns a SHA-256 of a ``TensorDataset``, a list of plain samples, or a ``Subset`` of these; empty for all others."""
    digest = hashlib.sha256()
    try:
        for value in _values(dataset, range(len(dataset))):
            digest.update(_bytes_of(value))
    except _Unknown:
        return ""
    return digest.hexdigest()


def _values(dataset: Any, indices: Sequence[int]) -> Iterator[object]:
    kind = type(dataset)  # a subclass may change its samples
    if kind is Subset:
        yield from _values(dataset.dataset, [int(dataset.indices[index]) for index in indices])
    elif kind is TensorDataset and all(map(_is_dense, dataset.tensors)):
        for start in range(0, len(indices), ROWS_AT_ONCE):
            yield from dataset[list(indices[start : start + ROWS_AT_ONCE])]
    elif kind in (list, tuple):
        for index in indices:
            yield from tree_leaves(dataset[index])
    else:
        raise _Unknown


def _is_dense(value: object) -> bool:
    return type(value) is Tensor and value.layout == torch.strided and not (value.is_nested or value.is_quantized)


def _bytes_of(value: Any) -> bytes:
    if _is_dense(value):
        flat = torch.empty(value.numel(), dtype=value.dtype, device="cpu").copy_(value.detach().reshape(-1))
        return bytes(flat.view(torch.uint8).numpy().data)
    if isinstance(value, np.ndarray | np.generic) and not value.dtype.hasobject:
        return value.tobytes()
    if isinstance(value, str | bytes | int | float | None):
        return f"{value!a},".encode()
    raise _Unknown
