"""Aligns the rows of nccl's messages. A row is what one rank sends to another.

nccl copies 16 bytes at a time only if a row begins at a multiple of 16, and otherwise entry by entry (``reduceCopy`` in its
``common_kernel.h``). For payloads of bytes, that is several times slower.
"""

from collections.abc import Callable

import torch
from torch import Tensor

ALIGNED_BYTES = 16
LEAST_PADDED_BYTES = 4096
"""Shorter rows are sent as they are, because the launches of the copies would take longer than they save."""


def send_aligned(send: Callable[[Tensor], Tensor], rows: Tensor) -> Tensor:
    """Returns ``send(rows)``, for a collective from ``[m, ...]`` to ``[n, ...]``. Aligned, contiguous rows are not copied."""
    entries = rows.shape[1:].numel()
    if entries * rows.element_size() < LEAST_PADDED_BYTES:
        return send(rows.contiguous())
    multiple = ALIGNED_BYTES // rows.element_size()
    padding = -entries % multiple
    if padding:
        received = send(torch.nn.functional.pad(rows.reshape(len(rows), entries), (0, padding)).contiguous())
        return received[:, :entries].contiguous().view(-1, *rows.shape[1:])
    if rows.storage_offset() % multiple:
        return send(rows.clone(memory_format=torch.contiguous_format))
    return send(rows.contiguous())
