"""Begins a strategy in somebody else's loop, among the workers of a process group or of an elastic run."""

from collections.abc import Sequence

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from disttrain.driver.attachment import attach
from disttrain.errors import users_mistakes
from disttrain.integrations.pacing import Pacing
from disttrain.strategies import StrategyConfig
from disttrain.training.accounts import Account
from disttrain.training.meeting import meet_attached
from disttrain.worlds import StackedWorld, TorchWorld


def begin_among(
    world: TorchWorld,
    model: nn.Module,
    optimizers: Sequence[Optimizer],
    config: StrategyConfig,
    steps: int | None,
    seed: int,
    scaler: torch.amp.GradScaler | None,
    pacing: Pacing,
) -> Account:
    """The last of ``optimizers`` steps, and the others wrap it. Raises a UserError if the strategy does not fit the loop."""
    *wrappers, optimizer = optimizers
    seed = meet_attached(world, optimizer, config, steps, seed)
    with users_mistakes(f"strategy {config.name}: "):
        if not world.elastic:
            config.check_world(world.size)
        if steps is not None:
            config.check_steps(steps)
        strategy = config.build()
        is_in_ddp = isinstance(model, DistributedDataParallel)
        strategy.may_average_gradients = is_in_ddp and not model.static_graph  # which averages before anything is known
        if strategy.reduces_gradients and not is_in_ddp:
            raise ValueError("it exchanges gradients in backward, which needs the model in torch's DistributedDataParallel")
        if config.buffers == "recalibrate":
            raise ValueError("buffers=recalibrate needs training data, which disttrain.Run has: take average")
        strategy.total_steps = steps
        attached = attach(model, strategy, world, seed, scaler, uneven=not world.elastic)
        attached.follow(optimizer, sees_overflow=False, wrappers=wrappers)
    pacing.begin(attached)
    return Account(attached, config.name)


def begin_alone(module: nn.Module, optimizers: Sequence[Optimizer], config: StrategyConfig, name: str, seed: int = 0) -> Account:
    """Begins ``config`` in a process that exchanges nothing, in place of the strategy that the user has chosen by ``name``."""
    attached = attach(module, config.build(), StackedWorld(1), seed)
    attached.follow(optimizers[-1], sees_overflow=False, wrappers=optimizers[:-1])
    return Account(attached, name)
