"""Computes the gradients of simulated workers whose batches differ: in their scored tokens, or by shares and pace."""

from collections.abc import Sequence

import torch
from torch import Tensor

from disttrain.config.schema import TrainingConfig
from disttrain.driver.balance.balancer import Balancer
from disttrain.simulation.gradients import WorkerGradients
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import ForwardOnly
from disttrain.tasks.data import Corpus, Order
from disttrain.tasks.objectives.base import Objective
from disttrain.tasks.objectives.logits import units_in
from disttrain.tasks.passes import batch_groups, loss_factors, passes_of, weigher


class UnevenRows:
    """Cuts a step's samples into the workers' shares. Such batches cannot be stacked, so workers are computed one by one."""

    def __init__(
        self, training: TrainingConfig, strategy: Strategy, balancer: Balancer, order: Order, corpus: Corpus, objective: Objective
    ) -> None:
        self._training, self._strategy, self._balancer, self._order = training, strategy, balancer, order
        self._dataset, self._task = corpus.train, corpus.task
        self._weigh = weigher(objective, corpus.train)

    def factors(self, all_indices: Sequence[Tensor]) -> list[float]:
        """Returns the factor for each worker's loss, by which every token of a batch counts alike."""
        groups = batch_groups(self._strategy, range(len(all_indices)))
        return [factor for group in groups for factor in loss_factors([all_indices[worker] for worker in group], self._weigh)]

    def divisors(self, slots: Tensor, passes: int) -> tuple[Sequence[float | Tensor], Tensor]:
        """Returns the divisor of each pass's losses, a number or ``[N]``, and the workers' factors ``[N]``, for equal shares.

        ``slots`` are the workers' samples ``[N, b]``. A pass without a scored token has an infinite divisor.
        """
        if self._weigh is len:
            return [passes] * passes, torch.ones(len(slots))
        factors = torch.tensor(self.factors(slots.unbind()), dtype=torch.float64)
        weights = torch.tensor([list(map(self._weigh, part)) for part in slots.chunk(passes, dim=1)], dtype=torch.float64)
        divisors = (weights.sum(0) / weights / factors).where(weights > 0, torch.inf)
        return divisors.float().unbind(), factors.float()

    def compute(self, gradients: WorkerGradients) -> tuple[Tensor, Tensor, int]:
        """Writes all gradients. Returns the workers' weighted losses ``[N]``, their weights ``[N]``, and the step's tokens."""
        balancer, row, world = self._balancer, self._balancer.row, self._strategy.world
        slots = self._order.batch(balancer.step, self._training.batch_size, world.ids)
        all_indices = [row.indices(worker, slots.__getitem__) for worker in range(world.size)]
        factors = self.factors(all_indices)
        shares = torch.tensor([len(each) / row.slot for each in all_indices])
        if isinstance(self._strategy, ForwardOnly):
            inputs, targets = zip(*map(self._dataset.batch, all_indices), strict=True)
            losses = self._strategy.probe(lambda: gradients.losses(inputs, targets, torch.tensor(factors)))
            return losses.cpu() * shares, shares * torch.tensor(factors), sum(units_in(self._task, each) for each in targets)
        size = row.slot // self._training.gradient_accumulation
        each_loss, tokens = [], 0
        for worker, indices in enumerate(all_indices):
            parts = passes_of(indices, size, self._weigh, balancer.rules.least, factors[worker])
            passes = [(*self._dataset.batch(each.indices), each.divisor) for each in parts]
            each_loss.append(gradients.of_passes(worker, passes))
            tokens += sum(units_in(self._task, each[1]) for each in passes)
        return torch.stack(each_loss).cpu() * shares, shares * torch.tensor(factors), tokens
