"""Decides which trainings the rows of a comparison need, given those that have ended.

Each row searches its learning rate on a seed of its own, and then trains at the best rate on the config's seed. So the table's
loss has not been chosen among several, and every row has two seeds, whose difference shows the noise.
"""

import math
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from disttrain.cli.comparing.jobs import Failure, Job, Measured, PredictionJob, Trained, TrainingJob
from disttrain.cli.comparing.rates import factors_to_try, with_rate_factor
from disttrain.cli.comparing.rows import DDP, ComparedRow
from disttrain.cli.comparing.runner import Runner
from disttrain.cli.planning.choice import ForecastInputs, Worker, built_in_like, fitted
from disttrain.config import RunConfig, amended, dump
from disttrain.core.errors import UserError
from disttrain.strategies import AutoConfig, CO2Config
from disttrain.strategies.auto.timeline import Link

SEARCH_SEED = 1000
"""The search's seed is the config's plus this."""
VALIDATIONS = 8
"""The points of a row's curve."""


@dataclass(frozen=True)
class Conditions:
    """The settings that all rows of a comparison share."""

    own: RunConfig
    """The user's config."""
    workers: int
    link: Link
    step_seconds: float | None
    """The time of a step that the user has given."""
    device: str
    steps: int
    searches: bool
    seeds: int

    @property
    def threads(self) -> int:
        """The threads of one training. They change its last bits, so they do not depend on the machine."""
        return self.own.launch.threads or 1

    def brief_config(self, row: ComparedRow) -> RunConfig:
        """Returns a row's config for a simulation on this device. Raises a UserError if the row is refused."""
        config = row.brief_config(self.own, self.workers, self.steps)
        device = self.device if config.federated is None else "cpu"
        launch = config.launch.model_copy(update={"threads": self.threads, "device": device})
        return config.model_copy(update={"launch": launch})


def refusal(error: UserError) -> Failure:
    return Failure(status="refused", reason="; ".join(re.sub("(?m)^(command line|default): ", "", str(error)).splitlines()))


class RowTrainings:
    """The trainings of one row. The constructor raises a UserError if the row is refused."""

    def __init__(self, row: ComparedRow, conditions: Conditions, measured: Measured, runner: Runner) -> None:
        self.row, self.measured, self._conditions, self._runner = row, measured, conditions, runner
        self.workers = row.workers(conditions.workers)
        self.step_seconds = conditions.step_seconds or measured.worker_seconds or math.nan
        self.full_config = row.full_config(conditions.own, conditions.workers)
        self.config = self._with_what_a_run_would_measure(conditions.brief_config(row))
        self._trainings: dict[tuple[float, int, bool], TrainingJob] = {}

    def _with_what_a_run_would_measure(self, config: RunConfig) -> RunConfig:
        """Tells ``auto`` the link and the time of a step, and ``co2`` its period. A simulation cannot measure these."""
        if isinstance(co2 := fitted(config.strategy, self._situation(config)), CO2Config):
            if co2.period > config.training.steps and co2 != config.strategy:
                raise UserError(f"on this link its rounds grow to {co2.period} steps: give --steps several times as many")
            return amended(config, [f"strategy.period={co2.period}"])
        if not isinstance(auto := config.strategy, AutoConfig):
            return config
        link = self._conditions.link
        told = [f"strategy.link={round(link.bits_per_second)}", f"strategy.latency={link.latency_seconds:.6f}s"] * (not auto.link)
        return amended(config, [*told, *[f"strategy.step_time={max(self.step_seconds, 1e-6):.6f}s"] * (not auto.step_time)])

    def _situation(self, config: RunConfig) -> ForecastInputs:
        conditions, measured = self._conditions, self.measured
        is_timed_here = conditions.step_seconds is None and conditions.device == "cpu"
        is_here = is_timed_here or conditions.own.launch.device == "cpu"
        return ForecastInputs(
            measured.layout,
            (Worker(self.step_seconds, conditions.link),) * self.workers,
            built_in_like(config.optimizer, config.strategy),
            config.training.steps,
            is_here=is_here,
            entry_bytes=measured.entry_bytes,
            is_sharded=self.full_config.is_sharded,
            has_gpus=not is_here,
            passes=conditions.own.training.gradient_accumulation,
        )

    @property
    def validation(self) -> tuple[int, int]:
        """The size and the number of the batches on which the user's config validates."""
        training, samples = self._conditions.own.training, self.measured.validation_samples
        size = min(training.batch_size, samples)
        return size, min(training.validation_batches, samples // size)

    @property
    def validated_samples(self) -> int:
        """The samples on which this row is validated. They differ from the user's if its batches cannot make up their number."""
        if self.config.federated is not None:
            return math.prod(self.validation)
        training, samples = self.config_at(1.0).training, self.measured.validation_samples
        size = min(training.batch_size, samples)
        return size * min(training.validation_batches, samples // size)

    def config_at(self, factor: float, seed: int = 0, has_curve: bool = True) -> RunConfig:
        """Returns the config of a training, with the rates multiplied by ``factor``, and ``seed`` added to the config's."""
        config = with_rate_factor(self.config, factor)
        length = config.training.steps if config.federated is None else config.federated.rounds
        every = -(-length // VALIDATIONS) if has_curve else length
        training = {"seed": (config.training.seed + seed) % 2**63, "validate_every": every}
        if config.federated is None:  # a smaller batch validates on the same samples
            training["validation_batches"] = -(-math.prod(self.validation) // config.training.batch_size)
        recording = config.recording.model_copy(update={"log_every": every})
        return config.model_copy(update={"training": config.training.model_copy(update=training), "recording": recording})

    def _training_of(self, config: RunConfig) -> TrainingJob:
        validation = None if config.federated is None else self.validation
        return TrainingJob(dump(config), self.workers, self.measured.fingerprint, validation)

    def _training(self, factor: float, seed: int, has_curve: bool) -> TrainingJob:
        if (key := (factor, seed, has_curve)) not in self._trainings:
            self._trainings[key] = self._training_of(self.config_at(*key))
        return self._trainings[key]

    # --- the search --------------------------------------------------------------------------------------------------

    def _tried(self, factor: float) -> TrainingJob:
        return self._training(factor, SEARCH_SEED, has_curve=False)

    def _loss_at(self, factor: float) -> float | None:
        outcome = self._runner.outcome(self._tried(factor))
        return outcome.loss if isinstance(outcome, Trained) else None if outcome is None else math.inf

    @property
    def search(self) -> dict[float, TrainingJob]:
        """The trainings on the search's seed by their factor, as far as it is known which are needed."""
        first = self._runner.outcome(self._tried(1.0))
        is_hopeless = isinstance(first, Failure) and first.status != "diverged"
        factors = factors_to_try(self._loss_at) if self._conditions.searches and not is_hopeless else [1.0]
        return {factor: self._tried(factor) for factor in factors}

    @property
    def factor(self) -> float | Failure | None:
        """The best factor of the rates; the reason if no rate works; None while the search goes on."""
        if not self._conditions.searches:
            return 1.0
        outcomes = {factor: self._runner.outcome(job) for factor, job in self.search.items()}
        if None in outcomes.values():
            return None
        losses = {factor: each.loss for factor, each in outcomes.items() if isinstance(each, Trained)}
        last = outcomes[min(outcomes)]
        return last if isinstance(last, Failure) and not losses else min(losses, key=losses.__getitem__)

    # --- the table's trainings ---------------------------------------------------------------------------------------

    @property
    def finals(self) -> list[TrainingJob]:
        """The trainings at the best rate, one for each of the table's seeds; none before that rate is known."""
        factor, seeds = self.factor, range(self._conditions.seeds)
        return [self._training(factor, seed, has_curve=not seed) for seed in seeds] if isinstance(factor, float) else []

    @property
    def half(self) -> TrainingJob | None:
        """For ``ddp``, a training of half the steps. It shows how fast the loss falls with more steps."""
        if self.row.name != DDP or self.config.training.steps < 2 or not isinstance(factor := self.factor, float):
            return None
        config = self.config_at(factor, has_curve=False)
        training = config.training.model_copy(update={"steps": config.training.steps // 2})
        return self._training_of(config.model_copy(update={"training": training}))

    @cached_property
    def prediction(self) -> PredictionJob | None:
        """The job that predicts the row's time; None for a federated row, whose time follows from its counts."""
        return None if self.config.federated else PredictionJob(dump(self.config), self._situation(self.config))

    def jobs(self) -> list[Job[Any]]:
        jobs: list[Job[Any] | None] = [*self.finals, self.half, self.prediction, *self.search.values()]
        return [job for job in jobs if job is not None]


class Study:
    """The trainings of all rows.

    Attributes:
        trainings: those of each row that can be trained, by its name.
        refused: the reason for each other row.
    """

    def __init__(
        self, rows: Sequence[ComparedRow], conditions: Conditions, measured: Mapping[str, Measured | Failure], runner: Runner
    ) -> None:
        self.rows, self.conditions, self.runner = rows, conditions, runner
        self.trainings: dict[str, RowTrainings] = {}
        self.refused: dict[str, Failure] = {}
        for row in rows:
            if isinstance(sizes := measured[row.name], Failure):
                self.refused[row.name] = sizes
                continue
            try:
                self.trainings[row.name] = RowTrainings(row, conditions, sizes, runner)
            except UserError as error:
                self.refused[row.name] = refusal(error)

    def refuse(self, name: str, reason: str) -> None:
        del self.trainings[name]
        self.refused[name] = Failure(status="refused", reason=reason)

    def jobs(self) -> Iterator[Job[Any]]:
        """Yields the jobs row by row, so that a comparison that is cut short has whole rows."""
        for each in self.trainings.values():
            yield from each.jobs()

    @property
    def is_complete(self) -> bool:
        return all(self.runner.outcome(job) is not None for job in self.jobs())

    @property
    def has_failures(self) -> bool:
        """Whether a job has failed for a reason that may pass, such as a lack of memory."""
        return any(getattr(self.runner.outcome(job), "status", "") == "failed" for job in self.jobs())
