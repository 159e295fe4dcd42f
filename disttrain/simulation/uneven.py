"""Simulated workers with unequal shares or numbers of steps, as ``training.shares`` and ``training.pace`` give them.

A simulation measures no speeds, so ``auto`` means equal here.
"""

from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from disttrain.config import RunConfig
from disttrain.data import Dataset, Order
from disttrain.data.base import Task
from disttrain.data.shares import Deal
from disttrain.driver.step_counts import Plan
from disttrain.errors import users_mistakes
from disttrain.objectives.base import Objective
from disttrain.objectives.logits import units_in
from disttrain.recording.output import RunFolder
from disttrain.recording.shares import write_shares
from disttrain.simulation.gradients import WorkerGradients
from disttrain.strategies.base import Strategy
from disttrain.training.dealing import deal_of, given_pace, given_shares, least_in_a_pass, share_facts, weigh_gradients
from disttrain.training.passes import passes_of, weigher


class UnevenRows:
    """Does for all rows what ``training/dealer.py`` and the driver's pace do for one process. The strategy has begun."""

    def __init__(
        self, config: RunConfig, module: nn.Module, strategy: Strategy, order: Order, dataset: Dataset, objective: Objective
    ) -> None:
        self._training, self.strategy, self._order, self._dataset = config.training, strategy, order, dataset
        self._workers = range(strategy.world.size)
        self._shares = given_shares(config, module, strategy.world)
        self._least = least_in_a_pass(config, module, strategy.world.size)
        self._weigh = weigher(objective, dataset)
        self._sizes: list[float] | None = None
        with users_mistakes("training."):
            self._plan = Plan(given_pace(config))
            self._plan.check(strategy)
        self.is_ever = bool(self._shares.changes or self._plan.record)

    def record(self, folder: RunFolder) -> None:
        write_shares(folder, self._shares.changes, self._plan.record)

    def prepare(self, steps_made: int) -> Deal:
        """Returns the deal of the next step, and tells the strategy by how much each worker counts in it."""
        step, strategy, plan = steps_made + 1, self.strategy, self._plan
        if not self.is_ever:
            return self._shares.at(step)
        deal = deal_of(step, self._shares, plan, strategy, self._workers).without_gaps()
        is_weighed = strategy.gradients_due and not deal.is_even
        self._sizes = [self._weigh(each) for each in self._indices(steps_made, deal)] if is_weighed else None
        weigh_gradients(strategy, self._sizes)
        usual = self._shares.at(step)
        work = [usual.of(worker) * plan.rate(worker, step) for worker in self._workers]
        strategy.work = torch.tensor(work, dtype=torch.float64) if self._shares.changes or plan.is_uneven(step) else None
        return deal

    def compute(self, steps_made: int, deal: Deal, gradients: WorkerGradients, task: Task) -> tuple[Tensor, Tensor, int]:
        """Writes all gradients. Returns the workers' losses ``[N]``, by how much each counts ``[N]``, and the step's tokens."""
        everybodys = self._indices(steps_made, deal)
        sizes = torch.tensor(self._sizes or [len(each) for each in everybodys], dtype=torch.float32)
        weights = sizes / (sizes.mean() if self._sizes else deal.slot)
        if self.strategy.forward_only:
            inputs, targets = zip(*map(self._dataset.batch, everybodys), strict=True)
            losses = self.strategy.probe(partial(gradients.losses, inputs, targets))
            return losses, weights, sum(units_in(task, each) for each in targets)
        size, weigh = deal.slot // self._training.gradient_accumulation, None if deal.is_even else self._weigh
        each_loss, tokens = [], 0
        for worker, indices in enumerate(everybodys):
            passes = [(*self._dataset.batch(each.indices), each.divisor) for each in passes_of(indices, size, weigh, self._least)]
            each_loss.append(gradients.of_passes(worker, passes))
            tokens += sum(units_in(task, each[1]) for each in passes)
        return torch.stack(each_loss), weights, tokens

    def _indices(self, steps_made: int, deal: Deal) -> list[Tensor]:
        slots = self._order.batch(steps_made, self._training.batch_size, self.strategy.world.ids)
        return [deal.indices(worker, slots.__getitem__) for worker in self._workers]

    def facts(self, steps_made: int) -> dict[str, Any]:
        pace = {"pace": dict(self._plan.record)} if self._plan.record else {}
        return share_facts(self._shares, steps_made, self._workers if self.is_ever else ()) | pace
