"""Tunes and repeats trainings, and keeps every outcome in a file."""

import fcntl
import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from simulations.benchmarks.second_machine.training import Outcome, Training, train
from simulations.shared.learning_rates import best_rate
from simulations.shared.places import RESULTS

OUTCOMES = RESULTS / "second_machine.jsonl"
SEEDS = (0, 1, 2)
NOISE = 0.01
"""A candidate that is no further behind the best one may beat it at another rate."""


class NotMeasured(Exception):
    """The file lacks a training, and the study may not make it."""


class Study:
    """Makes no training that ``path`` has. Several processes may share that file, which has a line of JSON for each."""

    def __init__(self, path: Path = OUTCOMES, trainer: Callable[[Training], Outcome] | None = train) -> None:
        self._path, self._trainer = path, trainer
        self._known: dict[str, Outcome] = {}

    def outcome(self, training: Training) -> Outcome:
        if training.name not in self._known and self._path.exists():
            for line in map(json.loads, self._path.read_text().splitlines()):
                name = line.pop("training")
                self._known[name] = Outcome(**line)
        if training.name not in self._known:
            self._known[training.name] = self._made(training)
        return self._known[training.name]

    def _made(self, training: Training) -> Outcome:
        if self._trainer is None:
            raise NotMeasured(training.name)
        outcome = self._trainer(training)
        self._path.parent.mkdir(parents=True, exist_ok=True)
        with self._path.open("a") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.write(json.dumps({"training": training.name} | outcome._asdict()) + "\n")
        print(f"{outcome.loss:.4f} {training.name}, {outcome.seconds} s", file=sys.stderr, flush=True)
        return outcome

    def tuned(self, candidates: Sequence[Training]) -> Training:
        """Finds the best rates of the leading candidates. If the winner's has moved, all are compared again, moved alike."""
        if candidates[0].case.tuned_on:
            return self._carried_over(candidates)
        least = min(map(self._loss, candidates))
        leading = {self._at_its_best_rate(each): each for each in candidates if self._loss(each) <= least + NOISE}
        best = min(leading, key=self._loss)
        factor = best.lr / leading[best].lr
        if factor != 1:
            return self.tuned([each._replace(lr=factor * each.lr) for each in candidates])
        return min([best, *self._halfway(best)], key=self._loss)

    def _carried_over(self, candidates: Sequence[Training]) -> Training:
        """Takes the winner of half the width, at half its rate."""
        case = candidates[0].case
        best = self.tuned([each._replace(case=case._replace(task=case.tuned_on, tuned_on="")) for each in candidates])
        return best._replace(case=case, lr=best.lr / 2)

    def _halfway(self, best: Training) -> list[Training]:
        """Where half or twice the rate is about as good, the best one lies between the two."""
        tied = (each for each in (0.5, 2) if self._loss(best._replace(lr=each * best.lr)) <= self._loss(best) + NOISE / 2)
        return [best._replace(lr=float(f"{factor**0.5 * best.lr:.2g}")) for factor in tied]

    def _loss(self, training: Training) -> float:
        return self.outcome(training).loss

    def _at_its_best_rate(self, training: Training) -> Training:
        return training._replace(lr=best_rate(lambda lr: self._loss(training._replace(lr=lr)), training.lr))

    def repeated(self, training: Training) -> list[Outcome]:
        return [self.outcome(training._replace(seed=seed)) for seed in SEEDS]

    def losses(self, candidates: Sequence[Training]) -> list[float]:
        """Returns those of the best candidate, on the seeds that no tuning sees."""
        return [each.loss for each in self.repeated(self.tuned(candidates))]
