"""Error feedback whose error is itself kept in four bits: about half a byte for each parameter.

The error is stored as a payload of ``row_column``, which loses about a hundredth of its squared norm. Bytes that are all zero
stand for an error of zero. `step.py` and `compression/means/reducers.py` decode it before an exchange, and encode it afterwards.
"""

from collections.abc import Sequence
from functools import cache
from typing import ClassVar, Literal

from pydantic import Field
from torch import Tensor

from disttrain.compression.base import STATUS_BYTES, Compressor
from disttrain.compression.feedback.rules import Feedback, State, feedbacks
from disttrain.compression.row_column.compressor import RowColumn, RowColumnInTiles

COMPACT_ERROR = "compact_error"
COMPACT_SERVER_ERROR = "compact_server_error"
COMPACT_KINDS = (COMPACT_ERROR, COMPACT_SERVER_ERROR)
"""The names of the uint8 states: a worker's own error, and that of the means which it compresses in ``TwoPhase``."""
CODE = RowColumn(bits=4)
"""The compressor of stored errors, whichever one the run sends by."""


@feedbacks.register
class CompactEF14(Feedback):
    """ef14, with an error that is kept in four bits: half a byte for each parameter, in place of four. Only for gradients.

    :class:`~disttrain.compression.means.compressed_mean.CompressedMean` applies it by the functions of this file, in the
    gradients' own memory.
    """

    name: Literal["ef14_compact"] = "ef14_compact"
    decay: float = Field(0.9, gt=0, le=1)
    """The share of the error that is kept from one exchange to the next."""
    local: ClassVar[tuple[str, ...]] = (COMPACT_ERROR,)

    def start(self, g: Tensor, mean: Tensor, new: State) -> None:
        new[COMPACT_ERROR].zero_()


@cache
def code_of_errors(compressor: type[Compressor]) -> Compressor:
    """Returns the compressor of stored errors, which are in tiles if the gradients are."""
    return RowColumnInTiles(bits=CODE.bits) if compressor is RowColumnInTiles else CODE


def error_bytes(shape: Sequence[int], compressor: Compressor = CODE) -> int:
    return code_of_errors(type(compressor)).bytes_for(shape)


def add_error_(x: Tensor, stored: Tensor, shape: Sequence[int], decay: float = 1.0, compressor: Compressor = CODE) -> None:
    """Adds ``decay`` times the ``stored`` errors ``[..., bytes]`` to the vectors ``x [..., d]`` of a parameter."""
    stored[..., :STATUS_BYTES].fill_(1)  # a state begins as zeros, and a status byte of 0 would decode to NaN
    code_of_errors(type(compressor)).for_shape(shape).add_decoded_(x, stored, decay)


def store_error_(stored: Tensor, error: Tensor, shape: Sequence[int], compressor: Compressor = CODE) -> None:
    stored.copy_(code_of_errors(type(compressor)).for_shape(shape).encode(error))
