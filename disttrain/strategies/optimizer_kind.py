"""The kinds of optimizers that a strategy tells apart."""

from enum import Enum, auto
from typing import NamedTuple

from torch.optim import Optimizer

from disttrain.optim import MatrixOptimizer, Muon


class Steps(Enum):
    """The kinds of an optimizer's steps."""

    PROPORTIONAL = auto()
    """To the gradient, as SGD's. Their mean is DDP's step already, and a longer one could diverge."""
    NORMALISED = auto()
    """Entry by entry, as Adam's."""
    ISOTROPIC = auto()
    """Matrix by matrix, as those of Muon, SOAP and COSMOS."""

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
