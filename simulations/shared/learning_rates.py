"""The search for a learning rate, by the rule of `disttrain compare`."""

import math
from collections.abc import Callable

from disttrain.cli.comparing import rates

TUNING_SEED = 10
"""No table uses it."""


def beyond_edge(losses: dict[float, float], upwards: bool = True) -> float | None:
    """Returns the next rate to try, or None. Without ``upwards`` it is never a higher one, as for a wider model.

    Raises a RuntimeError if all have diverged: these searches have no limit, and would go down for ever.
    """
    if not any(map(math.isfinite, losses.values())):
        raise RuntimeError(f"training diverged at every learning rate of {sorted(losses)}")
    following = rates.beyond_edge(losses)
    return following if following is None or upwards or following < min(losses) else None


def best_rate(loss_at: Callable[[float], float], rate: float) -> float:
    """Returns the best rate of a search that begins at ``rate``. ``loss_at`` is asked for some rates twice."""
    return min((rate * factor for factor in rates.factors_to_try(lambda factor: loss_at(rate * factor))), key=loss_at)
