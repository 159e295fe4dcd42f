"""Codes and decodes whole vectors by the functions of `bands.py`, on any device. A piece of the bands is computed at a time.

On a GPU the functions are compiled if this process has compiled anything else, such as the model. So whoever avoids
``torch.compile`` never waits for it, and needs none of its tools.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cache
from math import prod
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from disttrain.compression.base import HEADER_BYTES, Recurrence, header, is_finite
from disttrain.compression.row_column import bands
from disttrain.compression.row_column.geometry import Geometry
from disttrain.compression.vector_passes import piece_entries
from disttrain.core.log import logger

Function = Callable[..., Any]
_failed: set[Function] = set()


def should_compile(x: Tensor) -> bool:
    dynamo: Any = sys.modules.get("torch._dynamo.utils")
    return x.is_cuda and dynamo is not None and dynamo.counters["stats"]["unique_graphs"] > 0


@cache
def compiled(function: Function) -> Function:
    """Returns a function of `bands.py`, compiled for bands of any shape."""
    return torch.compile(function, dynamic=True)


def _call(function: Function, x: Tensor, *arguments: Any) -> Any:
    if should_compile(x) and function not in _failed:
        try:
            return compiled(function)(x, *arguments)
        except torch._dynamo.exc.TorchDynamoException as error:
            _failed.add(function)
            logger.warning(f"gradients are coded without torch.compile, which takes longer: {str(error).splitlines()[0]}")
    return function(x, *arguments)


def encode(g: Tensor, geometry: Geometry, rule: Recurrence, old: Mapping[str, Tensor], new: Mapping[str, Tensor]) -> Tensor:
    """Returns the payloads of vectors ``[..., d]`` under a ``rule``, and writes its ``new`` states."""
    payloads, finite = [], []
    for place, count in _pieces(g, geometry):
        given = (g, old.get("error"), old.get("estimate"))
        inputs = [None if each is None else _in_bands(each[..., place], count, geometry) for each in given]
        payload, are_finite, *states = _call(bands.encode_with_feedback, *inputs, rule, geometry.bits)  # type: ignore[arg-type]
        for kind, state in zip(("error", "estimate"), states, strict=True):
            if state is not None:
                new[kind][..., place] = _as_vectors(state, g[..., place])
        payloads.append(payload.reshape(*g.shape[:-1], count * geometry.band_bytes))
        finite.append(are_finite.reshape(*g.shape[:-1], count))
    return torch.cat([header((finite[0] if len(finite) == 1 else torch.cat(finite, -1)).all(-1)), *payloads], dim=-1)


def add_decoded_(out: Tensor, payloads: Tensor, weights: Sequence[float], geometry: Geometry) -> None:
    """``out [..., d] +=`` the weighted sum of decoded ``payloads [..., n, bytes]``, in the senders' order."""
    finite, first = is_finite(payloads).reshape(-1, 1, 1, 1), 0
    in_bands = payloads[..., HEADER_BYTES:].unflatten(-1, (geometry.bands, geometry.band_bytes))
    for place, count in _pieces(payloads, geometry):
        some = in_bands[..., first : first + count, :].reshape(len(finite), count, geometry.band_bytes)
        values = _call(bands.decode, some, finite, geometry.height, geometry.columns, geometry.bits)
        values = values.reshape(*payloads.shape[:-1], count * geometry.band_entries)[..., : out[..., place].shape[-1]]
        for sender, weight in zip(values.to(out.dtype).unbind(-2), weights, strict=True):
            out[..., place].add_(sender if weight == 1 else sender * weight)  # with alpha, some devices would round only once
        first += count


def _pieces(x: Tensor, geometry: Geometry) -> Iterator[tuple[slice, int]]:
    """Yields the entries and the number of the bands that are computed together, for as many vectors as ``x [..., any]`` has."""
    most = max(1, piece_entries(x) // max(1, prod(x.shape[:-1]) * geometry.band_entries))
    for first in range(0, geometry.bands, most):
        count = min(most, geometry.bands - first)
        yield slice(first * geometry.band_entries, (first + count) * geometry.band_entries), count


def _in_bands(x: Tensor, count: int, geometry: Geometry) -> Tensor:
    missing = count * geometry.band_entries - x.shape[-1]
    return (F.pad(x, (0, missing)) if missing else x).reshape(-1, count, geometry.height, geometry.columns).contiguous()


def _as_vectors(in_bands: Tensor, like: Tensor) -> Tensor:
    return in_bands.reshape(*like.shape[:-1], prod(in_bands.shape[1:]))[..., : like.shape[-1]]
