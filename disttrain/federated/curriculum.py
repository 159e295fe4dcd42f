"""Curriculum learning: local steps draw from a client's easiest samples first, or its hardest, and later from all.

"When Do Curricula Work in Federated Learning?" (arXiv 2212.12712). It wraps any algorithm whose clients take local steps::

    score    every sample of a client that is asked: its loss under the model that was just sent, or under an expert's
    order    by score: easy ones first (curriculum), hard ones first (anti-curriculum); or at random, with the same pacing
    draw     samples of local steps from the first ⌈share(t) · n_i⌉ of these, a batch at least

Scoring takes a forward pass over the client's data, which is counted. A client that can draw all of its samples is not scored. It
takes bitwise the steps that it would take without an order. Clients, too, can be asked in such an order: by their mean loss under
the global model, which each client adds to its reply.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import ClassVar, Literal, TypeAlias

import torch
from pydantic import Field
from torch import Tensor

from disttrain.core import random
from disttrain.core.component import ComponentConfig, Config, Registry
from disttrain.federated.participation import UniformConfig, participations
from disttrain.federated.work import AlgorithmConfig, Part, Problem, Reply, Vectors, Work

First: TypeAlias = Literal["easy", "hard", "random"]
ROUNDING = 1e-9
"""A tolerance for floating-point products, so that 0.2 · 15 is rounded up to 3, and not to 4."""
LOSS = "loss"
"""The key of a client's last mean loss, in its reply and its state. The loss is infinite until the server has received one."""


class PacingConfig(Config):
    """The share of samples, or clients, that can be drawn in a round. It rises linearly, until all can be drawn."""

    start: float = Field(0.2, gt=0, le=1)
    """The share that is available in the first round. 1: everything."""
    until: float = Field(0.8, gt=0, le=1)
    """The share of the run after which everything is available."""

    def share(self, round: int, rounds: int) -> float:
        """Returns the available share, in (0, 1], for a round counted from 0."""
        ramp_rounds = self.until * (rounds - 1)
        return 1.0 if round >= ramp_rounds - ROUNDING else self.start + (1 - self.start) * (round / ramp_rounds)

    def count(self, n: int, round: int, rounds: int, least: int = 1) -> int:
        """Returns how many of ``n`` are available, rounded up; at least ``least``, unless ``n`` is smaller."""
        return min(n, max(least, math.ceil(self.share(round, rounds) * n - ROUNDING)))


# --- the order of samples ----------------------------------------------------------------------------------------------


class OrderingConfig(ComponentConfig):
    """Base of all orders in which a client's samples come."""


orderings = Registry(OrderingConfig, "ordering")


@orderings.register
class NoOrderingConfig(OrderingConfig):
    """Local steps draw from all of the client's samples."""

    name: Literal["none"] = "none"
    pacing: ClassVar = PacingConfig(start=1.0)
    first: ClassVar[First] = "random"


@orderings.register
class RandomOrderingConfig(OrderingConfig):
    """A random part of the samples comes first, as a comparison for a curriculum."""

    name: Literal["random"] = "random"
    pacing: PacingConfig = PacingConfig()
    """How soon all samples can be drawn."""
    first: ClassVar[First] = "random"


@orderings.register
class EasyFirstConfig(RandomOrderingConfig):
    """Easy samples first (arXiv 2212.12712)."""

    name: Literal["curriculum"] = "curriculum"  # type: ignore[assignment]
    expert: str | None = Field(None, min_length=1)
    """A trained model whose loss says what is easy: its run folder or safetensors file. null: the model that was just sent."""
    first: ClassVar[First] = "easy"


@orderings.register
class HardFirstConfig(EasyFirstConfig):
    """Hard samples first: the reverse of a curriculum, with the same pacing (arXiv 2212.12712)."""

    name: Literal["anti_curriculum"] = "anti_curriculum"  # type: ignore[assignment]
    first: ClassVar[First] = "hard"


SampleOrder: TypeAlias = NoOrderingConfig | RandomOrderingConfig


@dataclass(frozen=True)
class Ordered:
    """Wraps an algorithm's clients, so that they draw their samples in an order, or report their losses, or both."""

    algorithm: AlgorithmConfig
    ordering: SampleOrder
    reports: PacingConfig | None = None  # clients report their mean loss while its share is below 1; None: they do not
    expert: Tensor | None = None  # [d], the model that scores samples; None: the one that was just sent

    def client_numbers(self, sizes: Tensor) -> Vectors:
        losses = {} if self.reports is None else {LOSS: torch.full((len(sizes), 1), torch.inf)}
        return {**self.algorithm.client_numbers(sizes), **losses}

    def client(self, message: Vectors, state: Vectors, work: Work) -> tuple[Reply, Vectors]:
        own = {name: rows for name, rows in state.items() if name != LOSS}
        reply, new = self.algorithm.client(message, own, self._in_order(message, work))
        if self.reports is None:
            return reply, new
        if self.reports.share(work.plan.round, work.plan.config.rounds) == 1:
            return reply, {**new, LOSS: state[LOSS]}
        losses = torch.stack([each.mean() for each in work.losses(message["x"])])[:, None].to(state[LOSS].dtype)
        work.note(bytes_up=losses.element_size())  # a number, not part of the model: it is sent without noise
        return {**reply, LOSS: Part(losses, torch.ones(len(work), dtype=torch.float64))}, {**new, LOSS: losses}

    def _in_order(self, message: Vectors, work: Work) -> Work:
        pacing, plan, config = self.ordering.pacing, work.plan, work.plan.config
        counts = torch.tensor([pacing.count(int(n), plan.round, config.rounds, config.batch_size) for n in work.sizes])
        partly = counts < work.sizes
        if not partly.any():
            return work
        some = work.among(partly)
        if self.ordering.first == "random":
            keys = random.key(plan.seed, random.Stream.CURRICULUM, 0, some.clients)
            scores = [random.bits(own, int(n)) for own, n in zip(keys, some.sizes, strict=True)]
        else:
            scores = some.losses(message["x"][partly] if self.expert is None else self.expert.expand(len(some), -1))
        positions = [eligible(self.ordering.first, *each) for each in zip(scores, counts[partly].tolist(), strict=True)]
        return replace(work, problem=Eligible(work.problem, some.clients, positions))


class Eligible:
    """Wraps a :class:`~disttrain.federated.work.Problem`, so that some ``clients [L]`` draw from a subset of their samples.

    ``positions`` has each such client's subset, int64 ``[m_i]``. All other clients draw from all of their samples.
    """

    def __init__(self, problem: Problem, clients: Tensor, positions: Sequence[Tensor]) -> None:
        self.problem, self.clients, self.sizes = problem, clients, problem.sizes
        self._counts = torch.tensor([len(each) for each in positions])
        self._table = torch.nn.utils.rnn.pad_sequence(list(positions), batch_first=True)

    def gradients(self, y: Tensor, clients: Tensor, draws: Tensor | None) -> tuple[Tensor, Tensor]:
        """Maps each draw to one of the client's eligible positions, and calls the problem. The draws can still seed dropout."""
        assert draws is not None, "checked: no large batches"
        same = clients[:, None] == self.clients
        partly, rows = same.any(-1, keepdim=True), same.int().argmax(-1)
        half, n = draws >> 1, self.sizes[clients, None]  # halved, so that the sum below cannot overflow
        positions = self._table[rows].gather(1, half % self._counts[rows, None])
        return self.problem.gradients(y, clients, torch.where(partly, half - half % n + positions, draws))

    def sample_losses(self, y: Tensor, clients: Tensor) -> list[Tensor]:
        return self.problem.sample_losses(y, clients)


def eligible(first: First, scores: Tensor, count: int) -> Tensor:
    """Returns the positions of the ``count`` samples that come ``first`` by ``scores [n]``: int64 ``[count]``, ascending."""
    ranked = scores.argsort(stable=True)
    return (ranked.flip(0) if first == "hard" else ranked)[:count].sort().values


# --- the order of clients ----------------------------------------------------------------------------------------------


@participations.register
class EasyClientsConfig(UniformConfig):
    """Clients whose data the model finds easiest come first."""

    name: Literal["curriculum"] = "curriculum"  # type: ignore[assignment]
    pacing: PacingConfig = PacingConfig()
    """How soon all clients can be asked."""
    first: ClassVar[First] = "easy"

    def among(self, losses: Tensor, count: int, round: int, rounds: int) -> Tensor:
        """Returns the clients from which a cohort of ``count`` is drawn, by their last known ``losses [n]``: booleans ``[n]``.

        Clients without a known loss (inf) come before all others, for as many rounds as it takes to ask everybody once. Later,
        clients that still have none, such as those that are always late, can be asked in addition to the ranked ones.
        """
        unknown, number = losses.isinf(), self.pacing.count(len(losses), round, rounds, count)
        if number == len(losses):
            return torch.ones_like(unknown)
        if round * count < len(losses):
            number = max(0, count - int(unknown.sum()))
        ranked = (-losses if self.first == "hard" else losses).masked_fill(unknown, torch.inf).argsort(stable=True)
        chosen = unknown.clone()
        chosen[ranked[:number]] = True
        return chosen


@participations.register
class HardClientsConfig(EasyClientsConfig):
    """Clients whose data the model finds hardest come first."""

    name: Literal["anti_curriculum"] = "anti_curriculum"  # type: ignore[assignment]
    first: ClassVar[First] = "hard"
