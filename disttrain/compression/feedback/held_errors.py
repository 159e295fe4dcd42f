"""Holds back the errors of frozen entries, for compressors that have no level for zero, such as signs.

Such a compressor never sends an error exactly. So error feedback would move an entry to and fro for ever, even after the worker
has stopped changing it. `zeros.py` finds these *resting* entries, and `step.py` has zeros sent in their place.
"""

from torch import Tensor

from disttrain.compression.vector_passes import fill_, in_chunks, is_at_least
from disttrain.compression.zeros import at_rest
from disttrain.core.tensors import fresh_zeros

CHANGED = 2.0**-100
"""A tiny error by which ``CompressedMean.note_changes`` marks an entry that has changed. It keeps the entry from being sent as an
exact zero, and is rounded away when any real value is added."""


def without_resting(changes: Tensor, shape: tuple[int, ...], errors: Tensor) -> Tensor:
    """Returns what to compress: the ``errors [c, L, d]`` of c parameters of one ``shape``, with zeros at frozen entries.

    ``changes`` are this exchange's gradients or deltas, which the rule has added to the ``errors`` already.
    """
    resting = at_rest(changes, shape)
    if resting is None:
        return errors
    sent = fresh_zeros(errors)
    in_chunks(_hold_back_, errors, resting, sent)
    return sent


def _hold_back_(errors: Tensor, resting: Tensor, sent: Tensor) -> None:
    """Copies the ``errors`` to ``sent``, with zeros where ``resting``. There, it also clears the marks :data:`CHANGED`."""
    fill_(sent.copy_(errors), resting, 0.0)
    fill_(errors, resting & is_at_least(errors.abs().neg_(), -CHANGED), 0.0)  # where |error| ≤ CHANGED
