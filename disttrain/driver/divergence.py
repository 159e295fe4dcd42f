"""The limits for gradients that are not finite, and the warning of them.

A step with such gradients changes nothing. Where gradients are averaged, every worker sees the same ones and decides alike, so
this needs no exchange.
"""

from disttrain.core.log import logger
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import rounds_of

MOST_NON_FINITE = 20
"""After this many steps in a row whose gradients are not finite, a worker ends as diverged."""
SPOILED_WEIGHT = 1e4
"""A weight of this magnitude shows that the model itself, and not a batch, causes gradients that are not finite."""


def warn_of_non_finite_gradients(strategy: Strategy, step: int) -> None:
    """Names this worker, or else its group: a group's gradients are a mean, which does not show whose fault it is."""
    world = strategy.world
    rounds = rounds_of(strategy)
    group = rounds.group_of(world.rank)
    members = ", ".join(map(str, group)) if rounds.rank_order else f"{group[0]} to {group[-1]}"
    who = world.own_label if len(group) == 1 else f"the group of the workers {members}"
    if world.rank == group[0]:
        logger.warning(f"step {step}: the gradients of {who} are not finite, so it leaves out this step; the closing lines count "
                       "such steps. Look for NaN in its data")  # fmt: skip
