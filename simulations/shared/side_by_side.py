"""Trains many strategies at once, as rows of the same tensors. For small models this is several times as fast as one by one.

All of them see the same samples and begin with the same parameters. An optimizer that treats matrices one by one may step them
all together, and Muon does.
"""

from collections.abc import Callable, Collection, Sequence

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.config import RunConfig
from disttrain.core.random import seed_model
from disttrain.optim import OptimizerConfig
from disttrain.simulation.engine import Engine, RowOptimizer
from disttrain.simulation.gradients import Method, WorkerGradients, stacked_batches
from disttrain.simulation.replicas import Replicas, measure
from disttrain.strategies import LocalConfig, StrategyConfig
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import delays_gradients
from disttrain.tasks.data import make_order
from disttrain.worlds import StackedWorld, World

MakesWorld = Callable[[int], World]


def optimizer_of_all(config: OptimizerConfig, modules: Sequence[nn.Module]) -> Optimizer:
    """Builds one optimizer for copies of a model. It is told their output layers, because it would find only the last."""
    heads = [name for group in config.groups(modules[0]) if group["role"] == "head" for name, _ in group["params"]]
    roles = {f"{row}.{name}": "head" for row in range(len(modules)) for name in heads}
    return config.model_copy(update={"roles": config.roles | roles}).build(nn.ModuleList(modules))


class SideBySide:
    """So many ``workers`` under each strategy. All other settings are the config's."""

    def __init__(
        self, config: RunConfig, strategies: Sequence[StrategyConfig], workers: int, world: MakesWorld = StackedWorld
    ) -> None:
        self._config, self._workers = config, workers
        training = config.training
        self.corpus = config.build_corpus()
        seed_model(training.seed)
        module = config.model.build(self.corpus.task)
        self.objective = config.objective.begin(module)
        rows = workers * len(strategies)
        self.replicas = Replicas(module, rows)
        self._optimizer = optimizer_of_all(config.optimizer, [self.replicas.module(row) for row in range(rows)])
        self._peaks = [group["lr"] for group in self._optimizer.param_groups]
        self._gradients = WorkerGradients(self.replicas, self.objective, training.seed, rows, lambda: training.autocast("cpu"))
        self._order = make_order(config.partition, self.corpus.train, workers, training.seed)
        by_rows: dict[int, Method | None] = {1: "loop", 2: None}  # for two, the size of the model decides
        self._gradients.choose(*self._batch(0), method=by_rows.get(rows, "vmap"))
        self.running = [self._begun(each, number, world(workers)) for number, each in enumerate(strategies)]

    def _begun(self, settings: StrategyConfig, number: int, world: World) -> Strategy:
        strategy = settings.build()
        strategy.context.notify = lambda _: None
        strategy.context.total_steps = self._config.training.steps
        own = self.replicas.x[world.size * number : world.size * (number + 1)]
        strategy.begin(own, self.replicas.layout, world, self._config.training.seed)
        strategy.register_optimizer(self._optimizer)
        return strategy

    def compile(self) -> None:
        """Makes the steps of a small model faster, after a minute or two for the first of its kind."""
        self._gradients.method = "loop"
        for row in range(len(self.replicas)):
            self.replicas.module(row).compile(dynamic=False)

    def _batch(self, step: int) -> tuple[Tensor, Tensor]:
        samples = self._order.batch(step, self._config.training.batch_size, torch.arange(self._workers))
        return stacked_batches(self.corpus.train, samples.repeat(len(self.replicas) // self._workers, 1))

    def step(self, step: int) -> None:
        """Makes a step, of which the first has the number 0."""
        self._gradients(*self._batch(step))
        with torch.no_grad():
            self._share(self.replicas.g)
            for group, peak in zip(self._optimizer.param_groups, self._peaks, strict=True):
                group["lr"] = peak * self._config.schedule.multiplier(step, total_updates=self._config.training.steps)
            self._optimizer.step()
            for strategy in self.running:
                strategy.after_step()

    def _share(self, gradients: Tensor) -> None:
        """Averages the gradients ``[N, d]`` of workers that exchange them, clips all, and lands other exchanges that are due."""
        for strategy, own in zip(self.running, gradients.chunk(len(self.running)), strict=True):
            if strategy.gradients_due:
                own.copy_(own.mean(0))
        if (clip_norm := self._config.training.clip_norm) is not None:
            gradients *= (clip_norm / gradients.norm(dim=1)).clamp(max=1)[:, None]
        for strategy in self.running:
            strategy.before_step()

    @torch.no_grad()
    def finish(self) -> list[Tensor]:
        return [strategy.finish().clone() for strategy in self.running]


class OptimizerOfEqualRows(RowOptimizer):
    """Steps the first worker, and gives the others its weights. They would compute the same."""

    def step(self, gradients: Tensor, moves: Tensor, skipping: Collection[int] = ()) -> None:
        super().step(gradients, moves & (torch.arange(len(moves)) == 0))
        self._replicas.x[1:] = self._replicas.x[0]


class OneExchange(SideBySide):
    """The workers of the config's strategy, stepped as `disttrain simulate` does. Gradients that are compressed need this."""

    def __init__(self, config: RunConfig, workers: int) -> None:
        super().__init__(config, [LocalConfig()], workers)
        self.running, training = [config.build_strategy()], config.training
        recipe = config.optimizer.build, config.lr_multiplier, training.clip_norm, training.seed
        self._engine = Engine(self.replicas, self.running[0], StackedWorld(workers), *recipe)
        if self.running[0].replicated and not delays_gradients(self.running[0]):
            self._engine.optimizer = OptimizerOfEqualRows(self.replicas, config.optimizer.build, config.lr_multiplier)

    def step(self, step: int) -> None:
        with self._engine.trying():
            self._gradients(*self._batch(step))
        self._engine.step(self.replicas.g)


def validation_losses(
    config: RunConfig, strategies: Sequence[StrategyConfig], workers: int, world: MakesWorld = StackedWorld
) -> list[float]:
    """Trains workers under each strategy, and returns the validation losses."""
    rows = SideBySide(config, strategies, workers, world)
    for step in range(config.training.steps):
        rows.step(step)
    return [
        measure(config.training, rows.corpus.validation, rows.objective, rows.replicas.load(x))["loss"] for x in rows.finish()
    ]
