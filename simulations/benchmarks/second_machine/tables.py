"""The tables. A cell asks the study for the trainings that it needs."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from disttrain.worlds.process.start import start_cpu
from simulations.benchmarks.second_machine import methods, speeds
from simulations.benchmarks.second_machine.methods import LAYERS, QUANTIZED, THIN, THINNEST, WIDE, WITH_ERROR_FEEDBACK, Method
from simulations.benchmarks.second_machine.study import NotMeasured, Study
from simulations.benchmarks.second_machine.tasks import (
    AT_DEFAULTS,
    BATCHES,
    CASES,
    FINE_TUNING_OF_EIGHT,
    GROWING,
    OF_EIGHT,
    REAL,
    Case,
)
from simulations.benchmarks.second_machine.training import Training, train
from simulations.shared.gain import more_steps, share_with_range, with_scale
from simulations.shared.tables import markdown

Cell = Callable[[Study, Case], str]
MISSING = "not measured"


class Table(NamedTuple):
    cases: Sequence[Case]
    columns: Mapping[str, Cell]
    is_transposed: bool = False

    def line(self, study: Study, case: Case) -> list[str]:
        return [case.title, *(_if_measured(cell, study, case) for cell in self.columns.values())]

    def text(self, study: Study) -> str:
        """Leaves out the lines and columns of which nothing is measured."""
        lines = [line for case in self.cases if set((line := self.line(study, case))[1:]) != {MISSING}]
        if not lines:
            return MISSING
        columns = [each for each in zip(["task", *self.columns], *lines, strict=True) if set(each[1:]) != {MISSING}]
        heads, *rest = columns if self.is_transposed else zip(*columns, strict=True)
        return markdown(with_scale(heads), rest)


def _if_measured(cell: Cell, study: Study, case: Case) -> str:
    try:
        return cell(study, case)
    except NotMeasured:
        return MISSING


def parameters(study: Study, case: Case) -> str:
    return f"{study.repeated(study.tuned(methods.alone(case)))[0].parameters:,}"


def loss(method: Method, study: Study, case: Case) -> str:
    return f"{fmean(study.losses(method(case))):.3f}"


def share(method: Method, study: Study, case: Case) -> str:
    return share_with_range(*(study.losses(each(case)) for each in (methods.alone, methods.ddp, method)))


def plain_rate(study: Study, case: Case) -> str:
    return f"{study.tuned(methods.recipe(case)).lr:g}"


def rate_factor(budget: float, study: Study, case: Case) -> str:
    return f"{study.tuned(methods.auto(case, budget)).lr / study.tuned(methods.recipe(case)).lr:.2g}"


def speed(budget: float, study: Study, case: Case) -> str:
    training = speeds.auto_at(study, case, budget)
    measured, (by_auto, by_plan) = speeds.measured(study, training), speeds.promised(training)
    guess = "" if by_auto.is_measured else "a guess: "
    promises = dict.fromkeys(f"{each.speedup:.2f}" for each in (by_auto, by_plan))  # they should be equal
    return f"{measured:.2f} ({guess}{', '.join(promises)})"


def share_of_gradients(strategy: str, workers: int, study: Study, case: Case, tunes: bool = False) -> str:
    """The strategy has the rate that is best for DDP, or, if it ``tunes``, begins its search there."""
    alone, ddp = (study.tuned(methods.plain(case, machines)) for machines in (1, workers))
    ours = ddp._replace(strategy=strategy, workers=workers)
    compared = alone, ddp, study.tuned([ours]) if tunes else ours
    return share_with_range(*([each.loss for each in study.repeated(training)] for training in compared))


def of_gradients(strategies: Mapping[str, str], workers: int = 2, tunes: bool = False) -> dict[str, Cell]:
    baselines = {"loss of one worker": 1, "loss of DDP": workers}
    return {
        **{head: partial(loss, partial(methods.plain, machines=machines)) for head, machines in baselines.items()},
        **{f"quality, {name}": partial(share_of_gradients, each, workers, tunes=tunes) for name, each in strategies.items()},
    }


def share_at_defaults(strategy: str, study: Study, case: Case) -> str:
    """The strategy's rate is not tuned, and those of the baselines are."""
    alone, ddp = (study.tuned(methods.plain(case, machines)) for machines in (1, 2))
    compared = alone, ddp, ddp._replace(strategy=strategy, workers=2, lr=AT_DEFAULTS[case])
    return share_with_range(*([each.loss for each in study.repeated(training)] for training in compared))


def steps_to_ddps_loss(strategy: str, study: Study, case: Case) -> str:
    """With large batches, a second worker gains so little that a share of its gain would be noise."""
    ddp = study.tuned(methods.plain(case, machines=2))
    compared = ddp._replace(steps=ddp.steps // 2), ddp, ddp._replace(strategy=strategy, workers=2)
    losses = [[each.loss for each in study.repeated(training)] for training in compared]
    by_seed = [more_steps(*three) for three in zip(*losses, strict=True)]
    return f"{more_steps(*map(fmean, losses)):.2f} ({min(by_seed):.2f} to {max(by_seed):.2f})"


def at(budget: float) -> str:
    return f"at {budget:g} bit{'s' * (budget != 1)}"


def shares(name: str, method: Callable[..., list[Training]], *budgets: float) -> dict[str, Cell]:
    return {f"quality, {name} {at(budget)}": partial(share, partial(method, budget=budget)) for budget in budgets}


BASELINES: dict[str, Cell] = {
    "trained parameters": parameters,
    "loss of one worker": partial(loss, methods.alone),
    "loss of DDP": partial(loss, methods.ddp),
}
ONCE: dict[str, Cell] = {"quality, averaging once": partial(share, methods.averaging_once)}
SPEEDS: dict[str, Cell] = {
    "speed-up, DDP": lambda study, case: f"{speeds.measured(study, study.tuned(methods.ddp(case))):.2f}",
    **{f"speed-up, `auto` {at(budget)}": partial(speed, budget) for budget in (WIDE, THIN, THINNEST)},
}
RATES: dict[str, Cell] = {
    "best rate of one machine": plain_rate,
    **{f"factor {at(budget)}": partial(rate_factor, budget) for budget in (THIN, WIDE)},
}
STEPS_TO_DDPS_LOSS: dict[str, Cell] = {
    "loss of DDP": partial(loss, partial(methods.plain, machines=2)),
    **{f"steps to that loss ÷ DDP's, {name}": partial(steps_to_ddps_loss, each) for name, each in QUANTIZED.items()},
}
OF_DEFAULTS = {f"quality, {name}": partial(share_at_defaults, each) for name, each in methods.DEFAULTS.items()}
TABLES = {
    "defaults": Table(list(AT_DEFAULTS), of_gradients({}) | OF_DEFAULTS, is_transposed=True),
    "shares": Table(CASES, BASELINES | shares("`auto`", methods.auto, THIN, WIDE) | ONCE),
    "speeds": Table(CASES, SPEEDS),
    "rates": Table(CASES, RATES),
    "sizes": Table(GROWING, BASELINES | shares("`auto`", methods.auto, THIN)),
    "real": Table([REAL], BASELINES | shares("`auto`", methods.auto, WIDE) | ONCE),
    "quantized": Table(CASES, of_gradients(QUANTIZED)),
    "sixteen": Table([OF_EIGHT, FINE_TUNING_OF_EIGHT], of_gradients(QUANTIZED, workers=16)),
    "batches": Table(BATCHES, STEPS_TO_DDPS_LOSS),
    "feedback": Table([CASES[0], *CASES[3:]], of_gradients(WITH_ERROR_FEEDBACK)),
    "ef21": Table(CASES[:1], of_gradients({"`ef21`": "name=ef21"})),
    "layers": Table([OF_EIGHT, CASES[0]], of_gradients(LAYERS, tunes=True)),
    "layers_of_eight": Table([OF_EIGHT, FINE_TUNING_OF_EIGHT], of_gradients(LAYERS, workers=8, tunes=True)),
}


def measure(path: Path, tables: list[str], compiles: bool, case: Case) -> None:
    """Cases share few trainings, so each can have a process."""
    start_cpu(threads=1, local_world_size=1)
    for table in (TABLES[name] for name in tables):
        if case in table.cases:
            table.line(Study(path, partial(train, compiles=compiles)), case)
