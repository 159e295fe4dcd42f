"""``disttrain compare``: times a step, says how long the comparison will take, trains its rows, and shows the result."""

import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from disttrain.cli.comparing import sizing
from disttrain.cli.comparing.folder import OUTCOMES, comparison_folder
from disttrain.cli.comparing.jobs import Failure, Measured, TrainingJob
from disttrain.cli.comparing.notes import LOG
from disttrain.cli.comparing.output import ComparisonOutput
from disttrain.cli.comparing.pools import pool_on
from disttrain.cli.comparing.progress import ProgressLines
from disttrain.cli.comparing.rows import DDP, ComparedRow, not_simulated, rows_for
from disttrain.cli.comparing.runner import Runner
from disttrain.cli.comparing.study import Conditions, Study
from disttrain.cli.planning.command import link_of, option, positive_seconds, step_seconds_of
from disttrain.config import LoadedConfig
from disttrain.core.errors import UserError
from disttrain.core.following_defaults import notices_of
from disttrain.core.formatting import readable_seconds
from disttrain.core.log import logger, write_line
from disttrain.recording.display import Display
from disttrain.strategies.auto.announcements import budget_text
from disttrain.worlds.process.ray_cluster import Cluster
from disttrain.worlds.process.shutdown import DONE, FAILED, STOPPED, StopRequest

ENDING_SECONDS = 4.0
"""The part of a budget that is kept for ending the processes and drawing the page."""
WITHOUT_SEARCH = ". --keep-rate omits the search of rates, and takes less than half the time"


@dataclass(frozen=True)
class CompareOptions:
    """The options of the command, as they were given."""

    workers: int
    link: str | None = None
    latency: str | None = None
    step_time: str | None = None
    rows: Sequence[str] = ()
    steps: int | None = None
    keeps_rate: bool = False
    seeds: int = 1
    budget: str | None = None
    jobs: int | None = None
    ray: str | None = None
    output: Path | None = None
    as_json: bool = False


def compare(loaded: LoadedConfig, options: CompareOptions, began: float) -> int:
    """Runs the command, and returns its exit code. A budget counts from the ``time.monotonic()`` at which it ``began``."""
    own = loaded.config
    links, link_origin = link_of(own.strategy, options.link, options.latency, options.workers)
    step_seconds = step_seconds_of(own.strategy, options.step_time)
    budget = math.inf if options.budget is None else option("--budget", options.budget, positive_seconds)
    rows = rows_for(options.rows, own)
    own.check_world(options.workers)
    loaded.print_notices()
    if options.ray in (None, "local"):  # on a cluster, this machine need not have the model or the data
        own = own.pinned()
    stop_request = StopRequest("stopping; the trainings that have ended are kept").listen()
    modules = [os.getcwd(), str(loaded.path.absolute().parent)]
    with (
        comparison_folder(options.output, f"{own.run.name}-compare") as folder,
        pool_on(
            options.ray,
            folder / LOG,
            own.launch.device != "cpu",
            own.launch.threads or 1,
            modules,
            own.launch.timeout,
        ) as pool,
    ):
        if own.launch.device == "cuda" and not pool.machines.gpus:
            raise UserError(f"launch.device=cuda, but {pool.machines.place} has no GPU: set it to cpu, and give --step-time")
        device, steps = "cuda" if pool.machines.gpus else "cpu", options.steps or min(own.training.steps, sizing.USUAL_STEPS)
        conditions = Conditions(
            own, options.workers, min(links), step_seconds, device, steps, not options.keeps_rate, options.seeds
        )
        runner = Runner(pool, folder / OUTCOMES, began + budget - ENDING_SECONDS, stop_request)
        logger.info("loading the model and the data, and timing a few steps")
        try:
            measured = sizing.measure_rows(rows, conditions, runner)
        except sizing.DoesNotTrain as error:
            logger.error(f"the config does not train: {error}. See {folder / LOG}")
            return FAILED
        except sizing.NotMeasured:
            if stop_request:
                return STOPPED
            raise UserError(f"--budget {options.budget} has ended before a step was timed: give it more") from None
        sizes = [each for each in measured.values() if isinstance(each, Measured)]
        at_once = options.jobs or sizing.jobs_at_once(pool.machines, conditions, sizes, options.ray in (None, "local"))
        study = _study(rows, conditions, measured, runner)
        if (shorter := sizing.within_budget(study, budget, at_once, may_shorten=options.steps is None)) != conditions:
            study = _study(rows, shorter, measured, runner)
        setting = _setting(study, link_origin)
        display = Display(0, speaks=not options.as_json)
        display.announce(setting)
        _announce_work(study, conditions, budget, at_once, pool.machines, folder)
        runner.run(study.jobs, at_once, ProgressLines(study, at_once).report)
        pool.close()
        output = ComparisonOutput(study, folder, loaded.path, setting)
        output.write()
    output.show(display)
    if options.as_json:
        write_line(output.as_json())
    if not study.is_complete:
        _say_how_to_continue(study, conditions, was_stopped=bool(stop_request))
    return STOPPED if stop_request and not study.is_complete else DONE


def _study(
    rows: Sequence[ComparedRow], conditions: Conditions, measured: Mapping[str, Measured | Failure], runner: Runner
) -> Study:
    study = Study(rows, conditions, measured, runner)
    if DDP in study.refused:
        raise UserError(study.refused[DDP].reason)
    sizing.leave_out_costly_rows(study)
    return study


def _setting(study: Study, link_origin: str) -> dict[str, str]:
    """Returns the lines that say what is compared."""
    conditions, ddp = study.conditions, study.trainings[DDP]
    measured, threads = ddp.measured, f"; threads: {ddp.measured.worker_threads}" * (conditions.device == "cpu")
    origin = "as given, for every optimizer" if conditions.step_seconds else f"measured on {conditions.device}{threads}"
    bits = budget_text(conditions.link.bits_per_second, ddp.step_seconds, sum(math.prod(shape) for _, shape in measured.shapes))
    rates = "at the best rate of a short search" if conditions.searches else "without a search for rates"
    seeds = f", on {conditions.seeds} seeds" * (conditions.seeds > 1)
    unsimulated = ", ".join(not_simulated(conditions.own))
    return {
        "model": measured.description,
        "compute": f"{ddp.step_seconds * 1e3:,.1f} ms a step, {origin}",
        "link": f"{conditions.link}, {link_origin}: {bits}",
        "training": f"{conditions.steps:,} steps of {conditions.workers} simulated workers, {rates}{seeds}",
        "note": f"the trainings go without your {unsimulated}; the winner's config keeps that" * bool(unsimulated),
    }


def _announce_work(study: Study, asked: Conditions, budget: float, at_once: int, machines: Cluster, folder: Path) -> None:
    for warning in dict.fromkeys(each for row in study.trainings.values() for each in row.measured.warnings):
        logger.warning(warning)
    for name, row in study.trainings.items():
        if row.row.settings:
            for notice in notices_of(row.full_config.strategy, "strategy"):
                logger.info(f"note: in the row {name}, {notice}")
    for name, failure in study.refused.items():
        logger.info(f"the row {name} is left out: {failure.reason}")
    chosen = study.conditions
    cuts = [f"trainings have {chosen.steps:,} steps in place of {asked.steps:,}"] * (chosen.steps != asked.steps)
    cuts += ["rates are not searched"] * (chosen.searches != asked.searches)
    if cuts:
        logger.info(f"to fit the budget, {' and '.join(cuts)}")
    if known := len({job for job in study.jobs() if isinstance(job, TrainingJob) and study.runner.outcome(job) is not None}):
        reused = f"{known} training{'s' * (known > 1)} of {folder}"
        logger.info(f"reusing {reused}. If your code or your machine has changed since, remove that folder first")
    number, seconds = sizing.trainings_left(study)
    if not number:
        return
    seconds /= min(at_once, number)
    limit = "" if math.isfinite(budget) else "; --budget sets a limit"
    logger.info(
        f"about {number} trainings, {at_once} at a time on {machines.place}, will take about {readable_seconds(seconds)}{limit}"
    )
    left = max(0.0, study.runner.seconds_left)
    if sizing.seconds_of_training(study.trainings[DDP], chosen.workers) > left:
        logger.warning("one training takes longer than the rest of the budget: raise --budget, or lower --steps")
    elif seconds > left:
        logger.warning(
            f"only {readable_seconds(left)} of the budget are left, so it will end before the last rows; "
            f"the same command then continues with them{WITHOUT_SEARCH * chosen.searches}"
        )


def _say_how_to_continue(study: Study, asked: Conditions, was_stopped: bool) -> None:
    chosen = study.conditions
    options = f" --steps {chosen.steps}" + " --keep-rate" * (not chosen.searches)
    to_keep = f". If you change the budget, add{options}" * (chosen != asked or not was_stopped)
    cause, sooner = ("stopped", "") if was_stopped else ("the budget has ended", WITHOUT_SEARCH * chosen.searches)
    logger.info(f"{cause}; to continue, give the same command again{to_keep}{sooner}")
