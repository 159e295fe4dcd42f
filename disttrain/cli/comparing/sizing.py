"""Measures what a comparison's trainings need, and fits them to the machines and the budget."""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from disttrain.cli.comparing.jobs import Failure, Measured, MeasurementJob, TrainingJob
from disttrain.cli.comparing.rates import rates_of
from disttrain.cli.comparing.rows import DDP, ComparedRow, read_row, steps_of
from disttrain.cli.comparing.runner import Runner
from disttrain.cli.comparing.study import VALIDATIONS, Conditions, RowTrainings, Study, refusal
from disttrain.config import RunConfig, amended, dump
from disttrain.core.errors import UserError
from disttrain.core.formatting import readable_bytes
from disttrain.federated import FederatedConfig
from disttrain.strategies.thin_link.defaults import FEWEST_STEPS_TO_REFINE
from disttrain.training.federated.clients.site_data import PIECE
from disttrain.worlds.process.ray_cluster import Cluster
from disttrain.worlds.process.start import threads_asked_for

USUAL_STEPS = FEWEST_STEPS_TO_REFINE
"""The steps of a training, unless the config has fewer. From this length on, ``auto`` does what it does in a long run."""
FEWEST_STEPS, STEPS_AT_A_TIME = 64, 16
"""A budget shortens the trainings to no fewer steps than these, and by so many at a time."""
USUAL_SEARCH = 4
"""The trainings that a search takes on average."""
PLANNED_SHARE = 0.8
"""The share of a budget that is planned for. The rest is for the start, and for errors of the estimate."""
PROCESS_BYTES = 700_000_000
"""The memory of a process that has imported its libraries."""


class NotMeasured(Exception):
    """The command was stopped, or its budget has ended, before all steps were timed."""


class DoesNotTrain(Exception):
    """The user's config has failed in its first steps, with an error that is no mistake in its settings."""


def measure_rows(rows: Sequence[ComparedRow], conditions: Conditions, runner: Runner) -> dict[str, Measured | Failure]:
    """Times the steps of each row, by its name. Rows that differ only in strategy and rates share a measurement.

    Raises a UserError or :class:`DoesNotTrain` if not even ``ddp`` can be simulated, and :class:`NotMeasured` if the runner
    stops.
    """
    by_kind: dict[str, Measured | Failure] = {}
    by_name: dict[str, Measured | Failure] = {}
    for row in rows:
        try:
            config = _for_timing(row, conditions)
        except UserError as error:
            by_name[row.name] = refusal(error)
        else:
            kind = config.model_dump_json(exclude={"optimizer": set(rates_of(config.optimizer)), "schedule": True})
            if kind not in by_kind:
                by_kind[kind] = _measure(config, conditions, runner)
            by_name[row.name] = by_kind[kind]
        if row is rows[0] and isinstance(failure := by_name[row.name], Failure):
            raise UserError(failure.reason) if failure.status == "refused" else DoesNotTrain(failure.reason)
    return by_name


def _for_timing(row: ComparedRow, conditions: Conditions) -> RunConfig:
    """Returns the config of all workers under ``ddp``, with the row's model and optimizer."""
    config = conditions.brief_config(read_row(DDP) if row.algorithm else replace(row, is_alone=False))
    constant = ["training.steps=1000", "training.validation_batches=1"]  # so that the measurement holds for any length
    return amended(config, ["strategy={name: ddp}", "training.pace=auto", *constant])


def _measure(config: RunConfig, conditions: Conditions, runner: Runner) -> Measured | Failure:
    """Measures anew, to find out whether data or weights have changed.

    If not, the earlier times stay, because trainings depend on them. Only times that other programs have disturbed are replaced.
    """
    threads = conditions.own.launch.threads or threads_asked_for()
    job = MeasurementJob(dump(config), conditions.workers, conditions.step_seconds is None, threads)
    earlier, now = runner.outcome(job), runner.run_again(job)
    if now is None:
        raise NotMeasured
    if not isinstance(earlier, Measured) or not isinstance(now, Measured) or earlier.fingerprint != now.fingerprint:
        return now
    kept = now if earlier.warnings and not now.warnings else earlier.model_copy(update={"available_bytes": now.available_bytes})
    runner.keep(job, kept)
    return kept


def jobs_at_once(machines: Cluster, conditions: Conditions, measured: Sequence[Measured], is_one_machine: bool) -> int:
    """Returns the number of trainings that run side by side: one for each GPU, or as many as cores and memory allow."""
    by_cores = max(1, machines.cpus // conditions.threads)
    if conditions.device == "cuda":
        return min(machines.gpus, by_cores)
    by_memory = min(each.available_bytes // (each.memory_bytes + PROCESS_BYTES) for each in measured)
    return max(1, min(by_cores, by_memory)) if is_one_machine else by_cores


def samples_ratio(row: RowTrainings) -> float:
    """Returns at most how many times as many samples a row reads as its steps suggest. Only large batches make it exceed 1."""
    section = row.config.federated
    if section is None or not section.algorithm.large_batches:
        return 1.0
    algorithm, in_steps = section.algorithm, section.local_steps * section.batch_size
    large = min(_large_batch(section) or math.inf, row.measured.train_samples / section.clients)
    if getattr(algorithm, "variant", "") == "corrected":  # an anchor also takes a second gradient in each step
        return 1 + float(getattr(algorithm, "probability", 1)) * (1 + large / in_steps)
    return 1 + large / in_steps


def _large_batch(section: FederatedConfig | None) -> int | None:
    """Returns the size of a row's large batches; None if they are all of a client's data."""
    algorithm: Any = section and section.algorithm
    size = algorithm.anchor_samples(section) if hasattr(algorithm, "anchor_samples") else getattr(algorithm, "large_batch", None)
    return size if isinstance(size, int) else None


def leave_out_costly_rows(study: Study) -> None:
    """Refuses the federated rows that would not fit into memory, and the usual one where the others have a GPU."""
    for name, each in list(study.trainings.items()):
        measured, ratio = each.measured, samples_ratio(each)
        needed = measured.sample_bytes * min(PIECE, measured.train_samples // each.workers)
        large = "its large batches are all of a client's data"
        takes_all = _large_batch(each.config.federated) is None
        if each.config.launch.device != study.conditions.device and not each.row.is_chosen:
            study.refuse(name, f"federated clients are simulated on the CPU, which is slower. --row {name} trains it anyway")
        elif ratio > 1 and takes_all and needed > measured.available_bytes:
            study.refuse(name, f"{large}, and need {readable_bytes(needed)} of memory")


def seconds_of_training(row: RowTrainings, everybody: int, validations: int = 1) -> float:
    """Estimates the time of one of a row's trainings."""
    measured = row.measured
    steps = steps_of(row.config) * measured.simulated_seconds * row.workers / everybody * samples_ratio(row)
    return measured.setup_seconds + steps + validations * row.validation[1] * measured.validation_seconds


def trainings_left(study: Study) -> tuple[int, float]:
    """Estimates how many trainings have not ended yet, and the seconds that they take one after another."""
    conditions, number, seconds = study.conditions, 0, 0.0
    for row in study.trainings.values():
        left = sum(isinstance(job, TrainingJob) and study.runner.outcome(job) is None for job in row.jobs())
        if row.factor is None:
            left += max(0, USUAL_SEARCH - len(row.search)) + conditions.seeds + (row.row.name == DDP)
        lacks_curve = row.factor is None or any(study.runner.outcome(job) is None for job in row.finals[:1])
        plain, with_curve = (seconds_of_training(row, conditions.workers, each) for each in (1, VALIDATIONS))
        number += left
        seconds += left * plain + lacks_curve * (with_curve - plain)
    return number, seconds


def shorter_conditions(conditions: Conditions, may_shorten: bool) -> list[Conditions]:
    """Returns the conditions that a budget may lead to, the best first: fewer steps with the search, and then without it."""
    lengths = [conditions.steps]
    if may_shorten:
        below = math.ceil(conditions.steps / STEPS_AT_A_TIME - 1) * STEPS_AT_A_TIME
        lengths += range(below, FEWEST_STEPS - 1, -STEPS_AT_A_TIME)
    searches = dict.fromkeys([conditions.searches, False])
    return [replace(conditions, steps=steps, searches=each) for each in searches for steps in lengths]


def whole_seconds(study: Study, conditions: Conditions) -> float:
    """Estimates the seconds that all of a study's trainings would take one after another, under other ``conditions``.

    Trainings that have ended count too, so that a command that continues another chooses the same conditions.
    """
    seconds, ratio = 0.0, conditions.steps / study.conditions.steps
    for row in study.trainings.values():
        trainings = (USUAL_SEARCH if conditions.searches else 1) + conditions.seeds + (row.row.name == DDP) / 2
        plain, with_curve = (seconds_of_training(row, conditions.workers, each) for each in (1, VALIDATIONS))
        steps = seconds_of_training(row, conditions.workers, 0) - row.measured.setup_seconds
        seconds += trainings * (plain - steps * (1 - ratio)) + with_curve - plain
    return seconds


def within_budget(study: Study, budget: float, at_once: int, may_shorten: bool) -> Conditions:
    """Returns the best conditions under which a study fits into ``budget`` seconds, or else the shortest."""
    candidates = shorter_conditions(study.conditions, may_shorten)
    return next((each for each in candidates if whole_seconds(study, each) / at_once <= PLANNED_SHARE * budget), candidates[-1])
