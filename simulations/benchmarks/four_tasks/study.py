"""Tunes and repeats trainings, and keeps every outcome in a file."""

import json
import math
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from simulations.benchmarks.four_tasks.training import DDP, Outcome, Task, Training
from simulations.shared.learning_rates import best_rate
from simulations.shared.places import RESULTS

OUTCOMES = RESULTS / "four_tasks.jsonl"
SEEDS = (0, 1, 2)


class NotMeasured(Exception):
    """The file lacks a training, and the study may not make it."""


class Study:
    """Makes no training that ``path`` has, and none at all without ``train``. The file has a line of JSON for each."""

    def __init__(self, path: Path = OUTCOMES, train: Callable[[Training], Outcome] | None = None) -> None:
        self._path = path
        self._train = train
        lines = path.read_text().splitlines() if path.exists() else []
        self._scores: dict[str, float] = {each["training"]: each["score"] for each in map(json.loads, lines)}

    def scores(self, task: Task, method: str, seeds: Sequence[int] = SEEDS) -> list[float]:
        """Returns a method's scores at its rate, on the seeds that no tuning sees."""
        rate = self.rate(task, method)
        return [self.score(Training(task, method, rate, seed)) for seed in seeds]

    def rate(self, task: Task, method: str) -> float:
        """Searches in factors of 2, and then tries √2 on both sides of the best. ``quantized`` keeps DDP's rate."""
        if method.startswith("quantized"):
            return self.rate(task, DDP)

        def loss_at(rate: float) -> float:
            score = self.score(Training(task, method, rate))
            if not math.isfinite(score):
                return math.inf
            return -score if task.has_reward else score

        coarse = best_rate(loss_at, task.first_rate)
        halfway = [float(f"{coarse * factor**0.5:.2g}") for factor in (0.5, 2)]
        return min(coarse, *halfway, key=loss_at)

    def score(self, training: Training) -> float:
        if training.name not in self._scores:
            self._scores[training.name] = self._made(training).score
        return self._scores[training.name]

    def _made(self, training: Training) -> Outcome:
        if self._train is None:
            raise NotMeasured(training.name)
        outcome = self._train(training)
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("a") as file:
            file.write(json.dumps({"training": training.name} | outcome._asdict()) + "\n")
        print(f"{outcome.score:.4f} {training.name}, {outcome.seconds} s", file=sys.stderr, flush=True)
        return outcome
