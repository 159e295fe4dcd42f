"""Compression of gradients and deltas: compressors, error feedback, and the collectives that average compressed payloads.

Begin with `base.py`, the interface of a compressor, which `row_column/`, `quantize.py`, `sparse.py` and `power_sgd.py` implement.
Then read `means/compressed_mean.py`: it combines a compressor with a rule of `feedback/rules.py` and a collective of
`means/reducers.py`. `feedback/step.py` applies the rule. `feedback/states.py` and `feedback/compact_error.py` keep its states,
and `feedback/spikes.py` guards them. `feedback/held_errors.py` and `feedback/unused.py` leave frozen and unused weights alone,
and `feedback/server_errors.py` serves checkpoints. `means/grouped_mean.py` lets a host send once: each process sends its part
(`means/pipelines.py`) of a few large matrices (`messages/stacks.py`). Among fixed workers, ``row_column`` sends gradients in
`messages/`. `means/moving_states.py` brings other checkpoints' states there. `contract.py` tries a user's compressor when a run
starts. `exact/` is a lossless code for the change of weights.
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
