"""Supports ``runs_anywhere = True``, with which a user's strategy also works in elastic, private and sharded runs.

Such a strategy only calls ``world.mean``. It gets a wrapped world, which sends each of these vectors with a header, by which the
guards of an elastic run can judge it (see `validity.py`).
"""

import torch

from disttrain.strategies.base import Strategy
from disttrain.worlds.messages import Header
from disttrain.worlds.update_world import UpdateWorld
from disttrain.worlds.world import World


def runs_anywhere(strategy: Strategy) -> bool:
    return bool(getattr(strategy.config, "runs_anywhere", False))


def world_for(strategy: Strategy, world: World) -> World:
    """Returns the world with which a strategy is to begin. Raises a ValueError if it cannot keep its config's promise."""
    if not runs_anywhere(strategy):
        return world
    if not strategy.lockstep or strategy.reduces_gradients:
        raise ValueError("runs_anywhere = True is for a strategy with lockstep = True that exchanges no gradients: remove it")

    def describe() -> tuple[Header, torch.Size]:
        """Returns the next vector's header (fragment 0, all workers weighted equally), and the shape of ``x``."""
        header = world.header(0, None, lambda: strategy.context.validity.next_update(0, strategy.evaluation()))
        return header, strategy.x.shape

    return UpdateWorld(world, describe, strategy.context.validity.note)
