"""How many times as fast as one machine a method reaches its loss, and what disttrain promises."""

from collections.abc import Sequence
from statistics import fmean

from disttrain.planning.choice import Situation, Worker, forecast_of_auto
from disttrain.planning.prediction import Link
from disttrain.strategies.auto.strategy import FIRST_STEPS, Auto
from simulations.benchmarks.second_machine import methods
from simulations.benchmarks.second_machine.study import Study
from simulations.benchmarks.second_machine.training import STEP_SECONDS, Training
from simulations.shared.side_by_side import SideBySide


def measured(study: Study, candidates: Sequence[Training]) -> float:
    """One machine also makes twice the steps, and its loss is interpolated over their logarithm. Last exchanges count here."""
    alone = study.tuned(methods.alone(candidates[0].case))
    ours = study.repeated(study.tuned(candidates))
    once, twice = (study.repeated(alone._replace(steps=times * alone.steps)) for times in (1, 2))
    usual, lower, reached = (fmean(each.loss for each in outcomes) for outcomes in (once, twice, ours))
    return float(2 ** ((usual - reached) / (usual - lower))) / (1 + fmean(each.ending for each in ours) / alone.steps)


def _after_its_choice(training: Training) -> Auto:
    config = training.config()
    rows = SideBySide(config, [config.strategy], training.workers)
    for step in range(FIRST_STEPS):
        rows.step(step)
    (strategy,) = rows.running
    assert isinstance(strategy, Auto)
    return strategy


def promised_by_auto(training: Training) -> float:
    return _after_its_choice(training).worth.speedup


def promised_by_plan(training: Training) -> float:
    layout = _after_its_choice(training).layout
    worker = Worker(STEP_SECONDS, Link(training.budget * layout.numel / STEP_SECONDS, measured=False))
    return forecast_of_auto(Situation(layout, (worker,) * training.workers, training.case.optimizer, training.steps)).speedup
