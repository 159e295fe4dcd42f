"""Classifies optimizers by the kind of their steps. The default outer step and the guards' limits depend on that kind.

Our own optimizers and torch's SGD and Adam are known. Of any other class, a small copy is stepped (`optim/probing.py`).
"""

from collections.abc import Iterator
from enum import Enum
from functools import partial
from typing import Literal, NamedTuple

import torch
from torch import Tensor
from torch.optim import SGD, Adam, AdamW, Optimizer, SparseAdam

from disttrain.optim import MatrixOptimizer, Muon, probing

KindName = Literal["sgd", "adam", "muon"]
GRADIENT_SIZE = 0.01
"""A copy of the optimizer is stepped with gradients of this size."""
GROWTH = 16
"""A second copy gets gradients so many times as large, to see whether its steps grow too."""
NOISE_SHARE = 0.2
"""A copy's gradient is a matrix of signs with rank one, plus so much noise. Its entries' signs then have rank one too."""
MOST_SHARE_IF_ISOTROPIC = 0.6
"""A limit on the share of a step's squared norm in its first singular direction. Adam has 100% there, and Muon under 10%."""


class Steps(Enum):
    """The way in which an optimizer turns a gradient into a step. The values are those of the setting ``optimizer_kind``."""

    PROPORTIONAL = "sgd"
    """Steps are proportional to the gradient, as in SGD. Their mean is DDP's step already, and a longer step could diverge."""
    NORMALISED = "adam"
    """Steps are normalised entry by entry, as in Adam."""
    ISOTROPIC = "muon"
    """Steps are normalised matrix by matrix, as in Muon, SOAP and COSMOS."""

    @classmethod
    def of(cls, optimizer: Optimizer) -> "Steps":
        return OptimizerKind.of(optimizer).steps


KNOWN = {SGD: Steps.PROPORTIONAL, Adam: Steps.NORMALISED, AdamW: Steps.NORMALISED, SparseAdam: Steps.NORMALISED}
"""A subclass of these is not known, because it may step in another way."""


class OptimizerKind(NamedTuple):
    """The kind of an optimizer. If its groups differ, the kind that comes last in :class:`Steps` counts."""

    steps: Steps
    is_muon: bool
    is_assumed: bool = False
    """Whether no copy could be stepped, so that ``steps`` is only the likeliest kind."""

    @classmethod
    def of(cls, optimizer: Optimizer, given: KindName | None = None) -> "OptimizerKind":
        """Finds the kind, unless the user has ``given`` it."""
        is_muon = isinstance(optimizer, Muon)
        if given is not None:
            return cls(Steps(given), is_muon)
        try:
            return cls(_find_steps(optimizer), is_muon)
        except Exception:  # a library's class may raise anything
            likeliest = Steps.PROPORTIONAL if isinstance(optimizer, SGD) else Steps.NORMALISED
            return cls(likeliest, is_muon, is_assumed=True)


def is_known(optimizer: Optimizer) -> bool:
    """Whether the class alone decides the kind. Otherwise that rests on computed numbers, and workers must agree on it."""
    return isinstance(optimizer, MatrixOptimizer) or type(optimizer) in KNOWN


def _find_steps(optimizer: Optimizer) -> Steps:
    if is_known(optimizer):
        return KNOWN.get(type(optimizer), Steps.ISOTROPIC)
    inner = list(_inner_optimizers(optimizer))
    kinds = map(_find_steps, inner) if inner else _kinds_of_groups(optimizer)
    return max(kinds, key=list(Steps).index)


def _inner_optimizers(optimizer: Optimizer) -> Iterator[Optimizer]:
    """Yields the optimizers that make the steps of a wrapper, such as ZeRO or Lookahead."""
    for value in vars(optimizer).values():
        candidates = value if isinstance(value, list | tuple) else [value]
        yield from (candidate for candidate in candidates if isinstance(candidate, Optimizer))


def _kinds_of_groups(optimizer: Optimizer) -> list[Steps]:
    """Steps two small copies of the optimizer, and classifies the step of each parameter group."""
    side = probing.SIDE
    signs = probing.noise((side, 1), seed=1).sign() * probing.noise((1, side), seed=2).sign()
    gradient = GRADIENT_SIZE * (signs + NOISE_SHARE * probing.noise((side, side), seed=3))
    groups = optimizer.param_groups
    device = next((parameter.device for group in groups for parameter in group["params"]), gradient.device)
    build = partial(probing.small_copy, optimizer)
    steps = probing.last_steps(build, [gradient] * len(groups), device)
    larger = probing.last_steps(build, [GROWTH * gradient] * len(groups), device)
    return [_kind_of_step(step, other) for step, other in zip(steps, larger, strict=True)]


def _kind_of_step(step: Tensor, with_larger_gradient: Tensor) -> Steps:
    """Classifies a step: SGD's grows with the gradient, Adam's keeps its rank of one, and Muon's has many directions."""
    size = float(torch.linalg.matrix_norm(step))
    if not 0 < size < torch.inf:
        raise ValueError("the copy has made no valid step")
    if float(torch.linalg.matrix_norm(with_larger_gradient)) > GROWTH**0.5 * size:
        return Steps.PROPORTIONAL
    share = (float(torch.linalg.matrix_norm(step, 2)) / size) ** 2
    return Steps.ISOTROPIC if share < MOST_SHARE_IF_ISOTROPIC else Steps.NORMALISED


class KindInRun:
    """The kind of this worker's optimizer. It is found once, unless the config has ``given`` it.

    Attributes:
        own: None until :meth:`find` is called.
    """

    def __init__(self, given: KindName | None) -> None:
        self.given = given
        self.own: OptimizerKind | None = None

    def find(self, optimizer: Optimizer) -> OptimizerKind:
        if self.own is None:
            self.own = OptimizerKind.of(optimizer, self.given)
        return self.own
