"""How many times as fast as one machine a method reaches its loss, and what disttrain promises."""

from statistics import fmean

from disttrain.cli.comparing.results import share_of_gain
from disttrain.cli.planning.choice import ForecastInputs, Worker, forecast_of_auto
from disttrain.strategies.auto.choice import FIRST_STEPS
from disttrain.strategies.auto.speedup import Speedup
from disttrain.strategies.auto.strategy import Auto
from disttrain.strategies.auto.timeline import Link
from simulations.benchmarks.second_machine import methods
from simulations.benchmarks.second_machine.study import Study
from simulations.benchmarks.second_machine.tasks import Case
from simulations.benchmarks.second_machine.training import STEP_SECONDS, Training
from simulations.shared.side_by_side import SideBySide


def share_of_a_doubling(study: Study, training: Training) -> float:
    """What it gains over one machine, as a share of what that machine gains by twice the steps."""
    alone = study.tuned(methods.alone(training.case))
    compared = alone, alone._replace(steps=2 * alone.steps), training
    return share_of_gain(*(fmean(outcome.loss for outcome in study.repeated(each)) for each in compared))


def measured(study: Study, training: Training) -> float:
    """The loss of one machine is interpolated over the logarithm of its steps. The last exchanges count here."""
    ending = fmean(each.ending for each in study.repeated(training))
    return float(2 ** share_of_a_doubling(study, training)) / (1 + ending / training.steps)


def auto_at(study: Study, case: Case, budget: float) -> Training:
    """A link that is thinner than those of the tuning gets the rate of the nearest."""
    return study.tuned(methods.auto(case, max(budget, methods.THIN)))._replace(budget=budget)


def _after_its_choice(training: Training) -> Auto:
    config = training.config()
    rows = SideBySide(config, [config.strategy], training.workers)
    for step in range(FIRST_STEPS):
        rows.step(step)
    (strategy,) = rows.running
    assert isinstance(strategy, Auto)
    return strategy


def promised(training: Training) -> tuple[Speedup, Speedup]:
    """Returns what ``auto`` says after its first steps, and what ``plan`` says."""
    strategy = _after_its_choice(training)
    worker = Worker(STEP_SECONDS, Link(training.budget * strategy.layout.numel / STEP_SECONDS, measured=False))
    planned = forecast_of_auto(
        ForecastInputs(strategy.layout, (worker,) * training.workers, training.case.optimizer, training.steps)
    )
    assert planned.worth is not None
    return strategy.worth, planned.worth
