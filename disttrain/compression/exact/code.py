"""Measures, encodes and decodes the change of a vector of any dtype. None of this waits for a GPU.

A message's size depends on the values. So :func:`measure` comes first, and the caller reads the sizes of many messages at once.
"""

from collections.abc import Sequence
from types import ModuleType
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression.exact import in_torch, kernels, launches
from disttrain.compression.exact.backends import checked, without_kernels
from disttrain.compression.exact.layout import INTEGERS, EntryFormat, blank_message, format_of, num_blocks
from disttrain.compression.row_column.on_gpu import why_unavailable
from disttrain.core.tensors import is_on_cpu

MOST_BYTES = 2**32
"""The length of the longest vector. Its message's words can be counted in 32 bits."""


class Measurement(NamedTuple):
    """A message's ``table``, and its ``size`` in words as a scalar. The size is 0 if nothing has changed."""

    table: Tensor
    size: Tensor


def measure(old: Tensor, new: Tensor) -> Measurement:
    """Returns what :func:`encode` needs for two contiguous vectors, which must not be empty."""
    form = format_of(old.dtype)
    table = backend_for(old, form).measure(*_entries_of_both(old, new), form).cumsum(0, dtype=torch.int32)
    return Measurement(table, torch.where(table[-1] > 0, table[-1] + (1 + len(table)), 0))


def least_size(vector: Tensor) -> int:
    """Returns the size with which :func:`encode` gives an unchanged vector a message all the same, for its checksum."""
    return 1 + num_blocks(len(_entries_of(vector)))


def encode(old: Tensor, new: Tensor, table: Tensor, size: int) -> Tensor:
    """Returns the message, in int32. Zeros fill it up to ``size``.

    If ``new`` has changed since it was measured, the message may fail its checksum.
    """
    if not size:
        return table[:0]
    form = format_of(old.dtype)
    entries = _entries_of_both(old, new)
    assert len(table) == num_blocks(len(entries[0])) < size
    message = blank_message(table, size)
    backend_for(old, form).encode_(message, *entries, form)
    return message


def decode_(rows: Tensor, messages: Tensor, sizes: Sequence[int]) -> Tensor:
    """Applies a message to each of the ``rows [H, n]``. The ``messages`` lie one after the other, and have these ``sizes``.

    Returns a boolean for each row: whether it fails the checksum. Then the message was damaged, or the row was not the sender's
    ``old``, and the row now holds anything. A row whose message is empty is not read.
    """
    form = format_of(rows.dtype)
    entries = _entries_of(rows)
    assert (messages.dtype, messages.shape, messages.device) == (torch.int32, (sum(sizes),), rows.device)
    assert messages.is_contiguous()
    assert len(sizes) == len(rows)
    if any(size < 0 or 0 < size <= num_blocks(entries.shape[1]) for size in sizes):  # not even the table fits
        return rows.new_ones(len(rows), dtype=torch.bool)
    return backend_for(rows, form).decode_(entries, messages, sizes, form) != 0


def _entries_of(vectors: Tensor) -> Tensor:
    assert vectors.stride(-1) == 1 or vectors.shape[-1] == 1
    assert 0 < vectors.shape[-1] * vectors.element_size() <= MOST_BYTES
    return vectors.detach().view(INTEGERS[format_of(vectors.dtype).bits])


def _entries_of_both(old: Tensor, new: Tensor) -> tuple[Tensor, Tensor]:
    assert (old.dtype, old.shape, old.device) == (new.dtype, (len(new),), new.device)  # the kernels check no bounds
    return _entries_of(old), _entries_of(new)


def backend_for(like: Tensor, form: EntryFormat) -> ModuleType:
    """The first call for a device and a format compiles and checks the kernels, and waits for a GPU."""
    if is_on_cpu(like):
        return in_torch if kernels.library() is None else checked(kernels, like.device, form)
    if like.device.type != "cuda":  # AMD's GPUs have this name too
        return in_torch
    reason = why_unavailable()
    return checked(launches, like.device, form) if reason is None else without_kernels(reason)
