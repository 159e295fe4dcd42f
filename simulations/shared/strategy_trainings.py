"""Trainings of a study: a task, a strategy with its settings, a round's length and a seed; its simulation, what it came to."""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from disttrain.cli.comparing.jobs import Failure, Trained
from disttrain.cli.comparing.pools import LocalPool
from disttrain.cli.comparing.runner import Runner
from simulations.shared.trainings import Task, tell, unless_diverged

WITHOUT_ROUNDS = ("ddp", "local")
"""Strategies that have no ``period``."""


@dataclass(frozen=True)
class Method:
    """A strategy and its settings, but for the period."""

    strategy: str
    settings: tuple[str, ...] = ()
    """Such as ``outer_momentum=0.2``, or ``delay={period}``."""

    @property
    def name(self) -> str:
        """Unique, and fit for a folder."""
        return "-".join([self.strategy, *self.settings])

    def having(self, setting: str) -> Method:
        """The same with one setting more."""
        return replace(self, settings=(*self.settings, setting))


@dataclass(frozen=True)
class Training:
    """What tells one training from another."""

    task: Task
    method: Method
    period: int
    """τ; those of :data:`WITHOUT_ROUNDS` have none."""
    lr: float
    """The inner one."""
    seed: int
    steps: int

    @property
    def name(self) -> str:
        """A name for messages and folders."""
        tau = "" if self.method.strategy in WITHOUT_ROUNDS else f"-tau{self.period}"
        return f"{self.task.name}-{self.method.name}{tau}-lr{self.lr:g}-seed{self.seed}-{self.steps}"

    def overrides(self) -> list[str]:
        """Of the task's config."""
        period = [] if self.method.strategy in WITHOUT_ROUNDS else [f"period={self.period}"]
        return [
            *self.task.settings,
            f"strategy.name={self.method.strategy}",
            *(f"strategy.{setting.format(period=self.period)}" for setting in (*period, *self.method.settings)),
            f"optimizer.lr={self.lr}",
            *(f"training.steps={self.steps}", f"training.seed={self.seed}"),
            *("checkpoint.every=0", "launch.threads=1"),
        ]


@dataclass(frozen=True)
class Result:
    """What a training came to."""

    training: Training
    loss: float
    """In validation, of what the strategy exports; infinite if it diverged."""
    wire_bytes: int
    """Sent by a worker."""
    seconds: float
    curve: list[tuple[int, float]]
    """Steps and validation loss."""
    summary: dict[str, Any]
    """All that the simulation's last record and its summary.json say."""


class Trainer:
    """Runs trainings side by side as `disttrain compare` does, and none whose outcome ``folder`` has.

    Args:
        deadline: the seconds since the epoch at which it stops.
        at_once: the number of processes, of one thread each.

    Attributes:
        left_out: the names of the trainings for which there was no time.
    """

    def __init__(self, folder: Path, deadline: float, at_once: int) -> None:
        self.folder, self.left_out, self._at_once = folder, list[str](), at_once
        folder.mkdir(parents=True, exist_ok=True)
        self._pool = LocalPool(folder / "trainings.log", may_use_gpus=False)
        self.runner = Runner(self._pool, folder, deadline - time.time() + time.monotonic())

    def __call__(self, trainings: Sequence[Training]) -> list[Result]:
        """Returns the results of those that have ended in time, in their order."""
        jobs = {each: each.task.job(each.overrides()) for each in trainings}
        names = {job: each.name for each, job in jobs.items()}
        self.runner.run(jobs.values, self._at_once, lambda job: job and tell(names[job], self.runner.outcome(job)))
        outcomes = {each: self.runner.outcome(job) for each, job in jobs.items()}
        self.left_out += [each.name for each, outcome in outcomes.items() if outcome is None]
        return [_result_of(each, outcome) for each, outcome in outcomes.items() if outcome is not None]

    def close(self) -> None:
        self._pool.close()


def _result_of(training: Training, outcome: Trained | Failure) -> Result:
    if (trained := unless_diverged(training.name, outcome)) is None:
        return Result(training, math.inf, 0, 0.0, [], {})
    summary = trained.records[-1] | trained.summary
    return Result(training, trained.loss, summary["wire_bytes"], summary["seconds"], trained.curve, summary)
