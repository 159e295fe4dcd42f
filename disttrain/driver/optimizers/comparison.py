"""Compares the optimizers of workers that train apart, before the first step. All workers must call it."""

from torch.optim import Optimizer

from disttrain.core.log import logger
from disttrain.strategies import Strategy
from disttrain.strategies.optimizer_kind import OptimizerKind, Steps
from disttrain.worlds import World

RATE_WARNING_FACTOR = 5
"""A worker warns if its learning rate differs from worker 0's by this factor or more."""


def compare_optimizers(world: World, strategy: Strategy, optimizer: Optimizer) -> None:
    """Gives the strategy the kind of worker 0's optimizer, because all workers must derive the same outer step from it.

    Workers may have different optimizers. A worker warns if its learning rate is far from worker 0's.
    """
    # Only workers that train apart and then exchange can have an outer step.
    if strategy.replicated or not strategy.lockstep or not world.has_others:
        return
    kind = strategy.context.optimizer_kind.find(optimizer)
    group = optimizer.param_groups[0]
    # The peak rate: a scheduler may have lowered "lr" already.
    rate = float(group.get("max_lr") or group.get("initial_lr") or group.get("lr") or 0.0)
    own = {
        "optimizer": type(optimizer).__name__,
        "rate": rate,
        "steps": kind.steps.name,  # this and the next two are the fields of OptimizerKind
        "is_muon": kind.is_muon,
        "is_assumed": kind.is_assumed,
    }
    first = world.exchange_metadata(own)[0]
    strategy.context.validity.optimizer = OptimizerKind(Steps[first["steps"]], first["is_muon"], first["is_assumed"])
    lower, higher = sorted([rate, first["rate"]])
    if first["optimizer"] != own["optimizer"]:
        logger.info(f"{world.own_label} has {own['optimizer']} at a learning rate of {rate:g}, and {world.label(0)} "
                    f"{first['optimizer']} at {first['rate']:g}; all use the outer step that suits the latter")  # fmt: skip
    elif higher != 0 and higher >= RATE_WARNING_FACTOR * lower:
        logger.warning(f"{world.own_label} has a learning rate of {rate:g}, and {world.label(0)} one of {first['rate']:g}: "
                       "check that this is meant")  # fmt: skip
