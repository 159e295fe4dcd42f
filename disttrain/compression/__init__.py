"""Compression of gradients and deltas: compressors, error feedback, and the collectives that average compressed payloads.

Begin with `base.py`, the interface of a compressor, which `row_column/`, `quantize.py`, `sparse.py` and `power_sgd.py` implement.

- `feedback/` has error feedback: EF14, EF21 and EControl.
- `messages/` lays out many gradients in a few messages.
- `means/` combines a compressor, a rule of error feedback and a collective to a mean over the workers.
- `exact/` is a lossless code for the change of weights.

`contract.py` tries a user's compressor when a run starts, and `checks/` when the user asks for it.
"""

from disttrain.compression.base import (
    Bound,
    Cast,
    Compressor,
    Contraction,
    Identity,
    Variance,
    compressors,
    from_bytes,
    header,
    nan_unless_finite,
    pack,
    to_bytes,
    unpack,
)
from disttrain.compression.feedback.compact_error import CompactEF14
from disttrain.compression.feedback.rules import EF14, EF21, EF21SGDM, EControl, Feedback, NoFeedback, feedbacks
from disttrain.compression.power_sgd import PowerSGD
from disttrain.compression.quantize import QSGD, Int8, LowBit, ScaledSign
from disttrain.compression.row_column.compressor import RowColumn
from disttrain.compression.sparse import BlockTopK, RandK, TopK

__all__ = [
    "EF14",
    "EF21",
    "EF21SGDM",
    "QSGD",
    "BlockTopK",
    "Bound",
    "Cast",
    "CompactEF14",
    "Compressor",
    "Contraction",
    "EControl",
    "Feedback",
    "Identity",
    "Int8",
    "LowBit",
    "NoFeedback",
    "PowerSGD",
    "RandK",
    "RowColumn",
    "ScaledSign",
    "TopK",
    "Variance",
    "compressors",
    "feedbacks",
    "from_bytes",
    "header",
    "nan_unless_finite",
    "pack",
    "to_bytes",
    "unpack",
]
