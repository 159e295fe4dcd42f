"""Classifies optimizers by the kind of their steps. The default outer step and the guards' limits depend on that kind."""

from enum import Enum, auto
from typing import NamedTuple

from torch.optim import Optimizer

from disttrain.optim import MatrixOptimizer, Muon


class Steps(Enum):
    """The way in which an optimizer turns a gradient into a step."""

    PROPORTIONAL = auto()
    """Steps are proportional to the gradient, as in SGD. Their mean is DDP's step already, and a longer step could diverge."""
    NORMALISED = auto()
    """Steps are normalised entry by entry, as in Adam."""
    ISOTROPIC = auto()
    """Steps are normalised matrix by matrix, as in Muon, SOAP and COSMOS."""

    @classmethod
    def of(cls, optimizer: Optimizer) -> "Steps":
        if isinstance(optimizer, MatrixOptimizer):
            return cls.ISOTROPIC
        is_adaptive = any("betas" in group or "eps" in group for group in optimizer.param_groups)
        return cls.NORMALISED if is_adaptive else cls.PROPORTIONAL


class OptimizerKind(NamedTuple):
    steps: Steps
    is_muon: bool

    @classmethod
    def of(cls, optimizer: Optimizer) -> "OptimizerKind":
        return cls(Steps.of(optimizer), isinstance(optimizer, Muon))
