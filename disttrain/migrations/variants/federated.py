"""Retired settings of federated runs."""

import math
from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from typing import Any, Literal

import torch
from pydantic import Field
from torch import Tensor

from disttrain.core import random
from disttrain.federated.curriculum import Eligible, Ordered, eligible
from disttrain.federated.work import Reply, Vectors, Work

SCORES = "scores"
RISE: dict[str, Callable[[float], float]] = {
    "quadratic": lambda way: way * way,
    "root": math.sqrt,
    "step": lambda way: 0.0,
    "exponential": lambda way: math.expm1(10 * way) / math.expm1(10),
    "logarithmic": lambda way: min(1.0, max(0.0, 1 + math.log(way + math.exp(-10)) / 10)),
}


def with_shape(base: Any) -> Any:
    class Config(base):
        shape: Literal["quadratic", "root", "step", "exponential", "logarithmic"]

        def share(self, round: int, rounds: int) -> float:
            way = self.until * (rounds - 1)
            return 1.0 if round >= way - 1e-9 else self.start + (1 - self.start) * RISE[self.shape](round / way)

    return Config


def with_uniform_weighting(base: Any) -> Any:
    class Config(base):
        weighting: Literal["uniform"]

        def client(self, message: Vectors, state: Vectors, work: Work) -> Any:
            return super().client(message, state, replace(work, plan=replace(work.plan, by_samples=False)))

    return Config


class _DrawingWork(Work):
    """Work whose large batches are drawn with replacement."""

    @classmethod
    def of(cls, work: Work) -> "_DrawingWork":
        return cls(*(getattr(work, field.name) for field in fields(work)))

    def among(self, which: Tensor) -> Work:
        return self.of(super().among(which))

    def large_gradient(self, y: Tensor, size: int | None = None) -> Tensor:
        size = self.plan.config.large_batch  # type: ignore[attr-defined]
        losses, gradients = self.problem.gradients(y, self.clients, random.bits(self._keys(random.Stream.LARGE_BATCH), size))
        self.note(evaluations=size, loss_sums=losses.double(), losses=1)
        return gradients


@dataclass(frozen=True)
class DrawingClients:
    inner: Any

    def client_numbers(self, sizes: Tensor) -> Vectors:
        return self.inner.client_numbers(sizes)

    def client(self, message: Vectors, state: Vectors, work: Work) -> tuple[Reply, Vectors]:
        return self.inner.client(message, state, _DrawingWork.of(work))


def with_large_batch(base: Any) -> Any:
    class Config(base):
        large_batch: int = Field(ge=1)

        def check_settings(self) -> None:
            super().check_settings()
            if not self.algorithm.large_batches:
                raise ValueError(f"large_batch would be ignored: algorithm.name={self.algorithm.name} has no large batches")

        def build(self, expert: Tensor | None = None) -> Any:
            return DrawingClients(super().build(expert))

    return Config


class _Watched(Eligible):
    """Remembers the parameters at which the last gradients were computed."""

    def gradients(self, y: Tensor, clients: Tensor, draws: Tensor | None) -> tuple[Tensor, Tensor]:
        self.last = y
        return super().gradients(y, clients, draws)


class LocallyOrdered(Ordered):
    """Orders a client's samples by their losses under its own model, as it was at the end of its last round."""

    def client_numbers(self, sizes: Tensor) -> Vectors:
        return {**super().client_numbers(sizes), SCORES: torch.full((len(sizes), int(sizes.max())), torch.inf)}

    def _in_order(self, message: Vectors, work: Work) -> Work:
        return work  # client() has done it

    def client(self, message: Vectors, state: Vectors, work: Work) -> tuple[Reply, Vectors]:
        known = state[SCORES].clone()
        others = {name: rows for name, rows in state.items() if name != SCORES}
        config = work.plan.config
        counts = torch.tensor(
            [self.ordering.pacing.count(int(n), work.plan.round, config.rounds, config.batch_size) for n in work.sizes]
        )
        partly = counts < work.sizes
        if not partly.any():
            reply, new = super().client(message, others, work)
            return reply, {**new, SCORES: known}
        unknown = partly & known[:, 0].isinf()
        if unknown.any():
            _put(known, unknown, work.among(unknown).losses(message["x"][unknown]))
        rows = partly.nonzero()[:, 0].tolist()
        positions = [eligible(self.ordering.first, known[row, : work.sizes[row]], int(counts[row])) for row in rows]
        problem = _Watched(work.problem, work.clients[partly], positions)
        reply, new = super().client(message, others, replace(work, problem=problem))
        _put(known, partly, work.among(partly).losses(problem.last[partly]))
        return reply, {**new, SCORES: known}


def _put(known: Tensor, which: Tensor, scores: list[Tensor]) -> None:
    for row, each in zip(which.nonzero()[:, 0].tolist(), scores, strict=True):
        known[row, : len(each)] = each


def with_score(base: Any) -> Any:
    class Config(base):
        score: Literal["local"]

        def check_settings(self) -> None:
            if self.expert is not None:
                raise ValueError(f"expert={self.expert} would be ignored with score=local")

    return Config


def with_local_scores(base: Any) -> Any:
    class Config(base):
        def build(self, expert: Tensor | None = None) -> Any:
            return LocallyOrdered(**vars(super().build(expert)))

    return Config
