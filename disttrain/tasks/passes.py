"""Divides a worker's samples of a step into passes, and weighs their losses. Real and simulated workers do that alike."""

from collections.abc import Callable, Sequence
from itertools import groupby
from typing import NamedTuple

from torch import Tensor

from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import ForwardOnly, rounds_of
from disttrain.tasks.data import Dataset
from disttrain.tasks.objectives.base import NextToken, Objective

Weigh = Callable[[Tensor], float]
"""Takes the indices of samples, and returns the number of terms, such as tokens, over which their loss is the mean."""


class Pass(NamedTuple):
    indices: Tensor
    divisor: float
    """The step's loss is the sum of the passes' losses, each divided by this."""


def weigher(objective: Objective, dataset: Dataset) -> Weigh:
    """Returns the objective's :data:`Weigh`, which is ``len`` itself if all samples have the same weight."""
    if type(objective).weight is Objective.weight:
        return len
    if isinstance(objective, NextToken) and type(objective).weight is NextToken.weight:
        return len if objective.mean_over == "answers" or dataset.scores_all else dataset.num_scored
    return lambda indices: objective.weight(dataset.batch(indices)[1])


def batch_groups(strategy: Strategy, workers: Sequence[int]) -> list[list[int]]:
    """Groups the workers that share a batch in the next step. A worker that makes a local step is alone."""
    rounds = rounds_of(strategy)
    if not (strategy.gradients_due or isinstance(strategy, ForwardOnly)):
        return [[worker] for worker in workers]
    if not rounds.gradient_lanes:
        return [list(workers)]
    return [list(group) for _, group in groupby(workers, lambda worker: worker // rounds.group_size)]


def loss_factors(parts: Sequence[Tensor], weigh: Weigh) -> list[float]:
    """Returns a factor for the mean loss of each worker's part of a batch, given the indices of its samples.

    A strategy weighs workers by their samples. With these factors, its mean is the one over all tokens of the batch.
    """
    if weigh is len or len(parts) == 1:
        return [1.0] * len(parts)
    weights = [weigh(part) if len(part) else 0 for part in parts]
    samples, total = sum(map(len, parts)), sum(weights)
    return [weight * samples / (len(part) * total) if weight else 1.0 for part, weight in zip(parts, weights, strict=True)]


def passes_of(indices: Tensor, size: int, weigh: Weigh, least: int = 1, factor: float = 1.0) -> list[Pass]:
    """Cuts a worker's samples into passes of at most ``size``, unless some would then have fewer than ``least``.

    The step's loss is that of all samples in one pass, times ``factor``.
    """
    if not len(indices):
        return []
    parts = indices.tensor_split(max(1, min(-(-len(indices) // size), len(indices) // least)))
    weights = [weigh(part) for part in parts] if len(parts) > 1 else [1]
    return [Pass(parts[number], divisor / factor) for number, divisor in _divisors(weights)]


def _divisors(weights: Sequence[float]) -> list[tuple[int, float]]:
    """Returns the index and divisor of each part with a weight above 0. The mean loss of any other part would be NaN."""
    total = sum(weights)
    return [(number, total / weight) for number, weight in enumerate(weights) if weight] or [(0, 1.0)]
