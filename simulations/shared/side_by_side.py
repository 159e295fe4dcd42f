"""Trains many strategies at once, as rows of the same tensors. For small models this is several times as fast as one by one.

All of them see the same samples and begin with the same parameters. An optimizer that treats matrices one by one may step them
all together, and Muon does.
"""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from disttrain.config import RunConfig
from disttrain.data import make_order
from disttrain.random import seed_model
from disttrain.simulation.gradients import WorkerGradients
from disttrain.simulation.replicas import Replicas, measure
from disttrain.strategies import StrategyConfig
from disttrain.strategies.base import Strategy
from disttrain.worlds import StackedWorld, World


def validation_losses(
    config: RunConfig, strategies: Sequence[StrategyConfig], workers: int, world: Callable[[int], World] = StackedWorld
) -> list[float]:
    """Trains workers under each strategy, and returns the validation losses. All other settings are the config's."""
    training, corpus = config.training, config.data.build(config.training.seed)
    seed_model(training.seed)
    module = config.model.build(corpus.task)
    objective = config.objective.begin(module)
    replicas = Replicas(module, workers * len(strategies))
    optimizer = config.optimizer.build(nn.ModuleList(replicas.module(row) for row in range(len(replicas))))
    peaks = [group["lr"] for group in optimizer.param_groups]
    gradients = WorkerGradients(replicas, objective, training.seed, len(replicas), lambda: training.autocast("cpu"))
    order = make_order(config.partition, corpus.train, workers, training.seed)
    running = [begun(config, strategy, replicas, number, world(workers)) for number, strategy in enumerate(strategies)]
    for strategy in running:
        strategy.follow(optimizer)
    for step in range(training.steps):
        samples = order.batch(step, training.batch_size, torch.arange(workers))
        batch = [part.unflatten(0, samples.shape).repeat(len(strategies), 1, 1) for part in corpus.train.batch(samples.flatten())]
        if step == 0:
            gradients.choose(*batch, method="vmap" if len(replicas) > 1 else "loop")
        gradients(*batch)
        with torch.no_grad():
            share(running, replicas.g, training.clip_norm)
            for group, peak in zip(optimizer.param_groups, peaks, strict=True):
                group["lr"] = peak * config.schedule.multiplier(step, total_updates=training.steps)
            optimizer.step()
            for strategy in running:
                strategy.after_step()
    with torch.no_grad():
        results = [strategy.finish().clone() for strategy in running]
    return [measure(training, corpus.validation, objective, replicas.load(each))["loss"] for each in results]


def begun(config: RunConfig, settings: StrategyConfig, replicas: Replicas, number: int, world: World) -> Strategy:
    """Returns a strategy for its own rows."""
    strategy = settings.build()
    strategy.total_steps = config.training.steps
    own = replicas.x[world.size * number : world.size * (number + 1)]
    strategy.begin(own, replicas.layout, world, config.training.seed)
    return strategy


def share(running: Sequence[Strategy], gradients: Tensor, clip_norm: float | None) -> None:
    """Averages the gradients ``[N, d]`` of workers that exchange them, clips all, and lands other exchanges that are due."""
    for strategy, own in zip(running, gradients.chunk(len(running)), strict=True):
        if strategy.gradients_due:
            own.copy_(own.mean(0))
    if clip_norm is not None:
        gradients *= (clip_norm / gradients.norm(dim=1)).clamp(max=1)[:, None]
    for strategy in running:
        strategy.before_step()
