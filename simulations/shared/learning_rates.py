"""The search for a learning rate on a grid of factors of 2."""

import math
from collections.abc import Callable

TUNING_SEED = 10
"""No table uses it."""


def beyond_edge(losses: dict[float, float], upwards: bool = True) -> float | None:
    """The next learning rate to try, a factor of 2 beyond the best where that is at an edge; None: the best has neighbours.

    Args:
        losses: by learning rate; infinite where training diverged.
        upwards: whether the upper edge counts: a wider model wants no higher learning rate.

    Raises:
        RuntimeError: if all diverged, so that there is no direction to go.
    """
    best = min(losses, key=lambda lr: losses[lr])
    if not math.isfinite(losses[best]):
        raise RuntimeError(f"training diverged at every learning rate of {sorted(losses)}")
    if best == min(losses):
        return best / 2
    return 2 * best if upwards and best == max(losses) else None


def best_rate(loss_at: Callable[[float], float], rate: float) -> float:
    """Doubles or halves the rate until neither lowers the loss. ``loss_at`` is asked for some rates twice."""
    while (best := min((rate, rate / 2, 2 * rate), key=loss_at)) != rate:
        rate = best
    return rate
