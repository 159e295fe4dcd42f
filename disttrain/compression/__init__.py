"""Compression of gradients and deltas: compressors, error feedback, and exchanges that average the workers' payloads."""

from disttrain.compression.base import Bound, Cast, Compressor, Contraction, Identity, Variance, compressors
from disttrain.compression.error_feedback import EF14, EF21, EF21SGDM, EControl, Feedback, NoFeedback, feedbacks
from disttrain.compression.power_sgd import PowerSGD
from disttrain.compression.quantize import QSGD, Int8, LowBit, ScaledSign
from disttrain.compression.sparse import BlockTopK, RandK, TopK

__all__ = [
    "EF14",
    "EF21",
    "EF21SGDM",
    "QSGD",
    "BlockTopK",
    "Bound",
    "Cast",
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
    "ScaledSign",
    "TopK",
    "Variance",
    "compressors",
    "feedbacks",
]
