"""Gradient descent under error feedback, on a problem whose workers disagree.

Worker i minimises ½‖x − bᵢ‖², so its gradient does not vanish at the common optimum, the mean of all bᵢ. A biased compressor
alone stalls there. With EF21 ("EF21: A New, Simpler, Theoretically Better, and Practically Faster Error Feedback", arXiv
2106.05203), every contraction converges linearly, at a step size in proportion to its δ: the share of ‖x‖² that it keeps.
"""

import math

import torch
from torch import Tensor

from disttrain.compression import Compressor, Contraction, Variance
from disttrain.compression.checks.inputs import TrialInput, decoded, gaussian
from disttrain.compression.checks.properties import PropertyFailed

TOLERANCE = 1e-3
"""The share of the first distance from the optimum that may be left."""
LEAST_DELTA = 0.005
"""A smaller δ counts as this one, which limits the number of steps."""


def convergence(compressor: Compressor, case: TrialInput) -> None:
    """Raises :class:`PropertyFailed` unless EF21 reaches the optimum. The case's vectors are the bᵢ."""
    targets = case.vectors()
    bound = compressor.bound(case.d)
    usual = _usual_delta(compressor, case.d)
    worst = bound.delta if isinstance(bound, Contraction) else usual / 2
    # The measured δ allows large steps, and mostly converges. Scaled signs need the second try, with the δ of their worst case:
    # under error feedback, they come to compress vectors with a few large entries.
    for delta in (usual, min(usual, worst)):
        lr = max(LEAST_DELTA, delta) / 4
        steps = math.ceil(-2 * math.log(TOLERANCE) / lr)  # twice as many as exact gradients need
        left = _descend(compressor, targets, lr, steps)
        if left <= TOLERANCE:
            return
    raise PropertyFailed(
        f"error feedback (EF21) does not solve a quadratic: after {steps} steps of size {lr:.2g}, the distance "
        f"to the optimum is {left:.2g} times the first. "
        "Look for entries that are never sent, small vectors that are rounded to zero, or errors that exceed the input"
    )


def _descend(compressor: Compressor, targets: Tensor, lr: float, steps: int) -> float:
    """Returns the share of the distance that is left. ``targets [n, d]`` are the bᵢ."""
    optimum = targets.mean(0)
    x = torch.zeros_like(optimum)
    estimates = torch.zeros_like(targets)
    for step in range(steps):
        gradients = x - targets
        estimates += _contracted(compressor, gradients - estimates, step)
        x -= lr * estimates.mean(0)
        left = float((x - optimum).norm() / optimum.norm())
        if left <= TOLERANCE or not math.isfinite(left):
            break
    return left


def _contracted(compressor: Compressor, x: Tensor, seed: int) -> Tensor:
    """Compresses ``x``. Dividing by 1 + ω turns an unbiased compressor into a contraction."""
    y = decoded(compressor, x, seed)
    bound = compressor.bound(x.shape[-1])
    return y / (1 + bound.omega) if isinstance(bound, Variance) else y


def _usual_delta(compressor: Compressor, d: int) -> float:
    """Measures δ on Gaussian vectors."""
    x = gaussian(64, d, dtype=torch.float32)
    lost = (_contracted(compressor, x, 0) - x).square().sum() / x.square().sum()
    return 1 - float(lost)
