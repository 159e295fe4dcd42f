"""The settings of ``thin_link`` for users who give none. `docs/explanations/local_updates.md` has the measurements.

AdamW and Muon make steps of a fixed length, most of which is noise. The mean of n workers' steps is shorter than each of them,
so the outer learning rate is a power of n. There is no outer momentum: it gained nothing, and would cost memory.
"""

from torch.optim import Optimizer

from disttrain.compression import EF14
from disttrain.optim import MatrixOptimizer
from disttrain.strategies.local_updates.outer import OuterStep

DECAYING = EF14(decay=0.95)
DECAYING_IN_FRAGMENTS = EF14(decay=0.5)
"""In a long round, a worker learns again much of what compression has left out. An error that lasted would count it twice."""
PULL = 0.8
GROWTH, MOST_OUTER_LR = 0.35, 2.0
"""With a pull, n workers have the outer learning rate n^0.35, up to the limit beyond which it can diverge."""
FEW_ROUNDS = 24
"""A run with fewer rounds has no time to correct long outer steps."""
GROWTH_IN_FEW_ROUNDS, GROWTH_WITH_PULL, GROWTH_IF_ISOTROPIC = 0.3, 0.6, 0.85
MOST_OUTER_LR_IN_FRAGMENTS = 1.9


def normalises(optimizer: Optimizer) -> bool:
    """Whether steps have a bounded length, as Adam's do. Those of SGD average to DDP's, and longer outer steps could diverge."""
    return isinstance(optimizer, MatrixOptimizer) or any("betas" in group or "eps" in group for group in optimizer.param_groups)


def for_whole_models(senders: float, pulls: bool) -> OuterStep:
    return OuterStep(lr=min(senders**GROWTH, MOST_OUTER_LR)) if pulls else OuterStep(nesterov=True)


def for_fragments(senders: float, pulls: bool, period: int, total_steps: int | None) -> OuterStep:
    """Without Muon's pull, the step is isotropic. That shortens it, so its rate is higher."""
    if total_steps is not None and total_steps < FEW_ROUNDS * period:
        growth, isotropic = GROWTH_IN_FEW_ROUNDS, False
    else:
        growth, isotropic = (GROWTH_WITH_PULL, False) if pulls else (GROWTH_IF_ISOTROPIC, senders > 1)
    return OuterStep(lr=min(senders**growth, MOST_OUTER_LR_IN_FRAGMENTS), isotropic=isotropic)
