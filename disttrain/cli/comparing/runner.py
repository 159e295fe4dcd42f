"""Runs jobs side by side until all are done or the time is up, and keeps their outcomes, so that none is run twice."""

import hashlib
import math
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, cast

from pydantic import BaseModel, ValidationError

from disttrain.cli.comparing.jobs import Failure, Job, R
from disttrain.cli.comparing.pools import Pool
from disttrain.core.versions import COMPARISON
from disttrain.recording.run_folder import read_object, to_json, write_atomically
from disttrain.worlds.process.shutdown import StopRequest

POLL_SECONDS = 0.2


@cache
def _file_name(job: Job[Any]) -> str:
    return f"{type(job).__name__.removesuffix('Job').lower()}-{hashlib.sha256(ascii(job).encode()).hexdigest()[:24]}.json"


class Outcomes:
    """The outcomes of jobs. Each result and each divergence has a file in ``folder``.

    Other failures are forgotten with this object, because their cause may be gone by the next call of the command.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._outcomes: dict[Job[Any], BaseModel | None] = {}

    def outcome(self, job: Job[R]) -> R | Failure | None:
        """Returns a job's result or failure; None if it has not been run."""
        if job not in self._outcomes:
            self._outcomes[job] = self._read(job)
        return cast("R | Failure | None", self._outcomes[job])

    def _read(self, job: Job[Any]) -> BaseModel | None:
        path = self._folder / _file_name(job)
        stored = COMPARISON.upgraded(read_object(path), path)
        with suppress(ValidationError):  # a job whose file is missing or damaged is run again
            return Failure.model_validate(stored) if "status" in stored else job.result_type.model_validate(stored)
        return None

    def keep(self, job: Job[Any], outcome: BaseModel) -> None:
        self._outcomes[job] = outcome
        if not isinstance(outcome, Failure) or outcome.status == "diverged":
            write_atomically(self._folder / _file_name(job), to_json(COMPARISON.stamp | outcome.model_dump()) + "\n")


class Runner(Outcomes):
    """Runs the jobs whose outcome is not known in a pool.

    Args:
        deadline: the value of ``time.monotonic()`` at which :meth:`run` returns, even if jobs are not done.
        stop_request: makes :meth:`run` return at once, too.
    """

    def __init__(self, pool: Pool, folder: Path, deadline: float = math.inf, stop_request: StopRequest | None = None) -> None:
        super().__init__(folder)
        self._pool, self._deadline, self._stop_request = pool, deadline, stop_request
        self.running: dict[Job[Any], float] = {}
        """The jobs that have been started and have not ended, with the time of their start."""

    @property
    def seconds_left(self) -> float:
        return self._deadline - time.monotonic()

    @property
    def must_stop(self) -> bool:
        return bool(self._stop_request) or self.seconds_left <= 0

    def run_again(self, job: Job[R]) -> R | Failure | None:
        """Runs one job, even if its outcome is known. Returns None if it was stopped."""
        self._outcomes[job] = None
        self.run(lambda: [job], 1)
        return self.outcome(job)

    def run(
        self, wanted: Callable[[], Iterable[Job[Any]]], at_once: int, report: Callable[[Job[Any] | None], None] = lambda job: None
    ) -> None:
        """Runs the ``wanted`` jobs in their order. It asks for them anew after each outcome, on which they may depend.

        ``report`` gets each job that has ended, and None a few times a second in between.
        """
        while not self.must_stop and (missing := [job for job in dict.fromkeys(wanted()) if self.outcome(job) is None]):
            for job in [job for job in missing if job not in self.running][: max(0, at_once - len(self.running))]:
                self.running[job] = time.monotonic()
                self._pool.start(job)
            while not (ended := self._pool.finished(POLL_SECONDS)) and not self.must_stop:
                report(None)
            for job, outcome in ended:
                self.keep(job, outcome)
                del self.running[job]
                report(job)
