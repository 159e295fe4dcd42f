"""Limits on the norms of gradients and deltas.

A delta that is far larger than the weights shows that its worker has diverged. `strategies/validity.py` and the guards of elastic
runs detect that with these bounds.
"""

import math

CLIPPING_EPSILON = 1e-6  # of torch.nn.utils.clip_grads_with_norm_

BOUND = 10.0
"""The absolute bound, in units of :func:`scale_of`, for a delta of ``BOUND_STEPS`` steps."""
BOUND_STEPS = 8
LEAST_ENTRY = 0.1
"""For :func:`scale_of`, weights count as if their root mean square were at least this."""
LEAST_SCALE = 3.0
"""The smallest result of :func:`scale_of`."""


def scale_of(norm: float, entries: int) -> float:
    """Returns the norm of some weights, with a floor. LoRA's weights begin at zero, and a tiny model's may move far."""
    return max(norm, LEAST_ENTRY * math.sqrt(entries), LEAST_SCALE)


def bound_for(scale: float, steps: int, factor: float = BOUND) -> float:
    """Returns the largest valid norm of a delta, which grows with √steps. ``steps=0`` counts as ``BOUND_STEPS``."""
    return factor * scale * math.sqrt((steps or BOUND_STEPS) / BOUND_STEPS)
