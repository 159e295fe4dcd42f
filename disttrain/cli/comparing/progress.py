"""Tells how far a comparison is: a line for each training that has ended, and one a minute while none does."""

import time
from typing import Any

from disttrain.cli.comparing.jobs import Failure, Job, Trained, TrainingJob
from disttrain.cli.comparing.rates import rate_of
from disttrain.cli.comparing.sizing import trainings_left
from disttrain.cli.comparing.study import Study
from disttrain.core.formatting import readable_seconds
from disttrain.core.log import logger

LONGEST_SILENCE_SECONDS = 60.0


class ProgressLines:
    """Logs the progress of a study. It corrects the estimate of the remaining time by the trainings that have ended."""

    def __init__(self, study: Study, at_once: int) -> None:
        self._study, self._at_once = study, at_once
        self._began = self._last_line = time.monotonic()
        self._ended = 0
        self._first_estimate = trainings_left(study)[1]

    def report(self, job: Job[Any] | None) -> None:
        """Takes a job that has just ended, or None while all are running."""
        if isinstance(job, TrainingJob):
            self._ended += 1
            outcome = self._study.runner.outcome(job)
            result = f"loss {outcome.loss:.4f}" if isinstance(outcome, Trained) else outcome.status if outcome else ""
            reason = f": {outcome.reason}" if isinstance(outcome, Failure) and outcome.status != "diverged" else ""
            self._log(f"{self._title(job)}: {result}{reason}")
        elif time.monotonic() > self._last_line + LONGEST_SILENCE_SECONDS:
            running = [self._title(each) for each in self._study.runner.running if isinstance(each, TrainingJob)]
            self._log(f"still training {'; '.join(running[:3])}{' and others' * (len(running) > 3)}")

    def _title(self, job: TrainingJob) -> str:
        for name, row in self._study.trainings.items():
            if job in row.finals or job == row.half:
                return name + ", half as long" * (job == row.half)
            for factor in (factor for factor, each in row.search.items() if each == job):
                trying = f"trying the rate {rate_of(row.config) * factor:.3g}"
                return f"{name}, {trying if self._study.conditions.searches else 'with another seed'}"
        return "a row that has failed"

    def _log(self, text: str) -> None:
        now = self._last_line = time.monotonic()
        number, seconds = trainings_left(self._study)
        under_way = sum(now - began for began in self._study.runner.running.values())
        if self._ended >= 3 * self._at_once and seconds < self._first_estimate:
            seconds *= ((now - self._began) * self._at_once - under_way) / (self._first_estimate - seconds)
        left = f", about {readable_seconds(max(1.0, seconds - under_way) / min(self._at_once, number))} left" if number else ""
        logger.info(f"{text} ({self._ended} of {self._ended + number} trainings{left})")
