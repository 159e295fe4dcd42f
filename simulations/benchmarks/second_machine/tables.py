"""The tables. A cell asks the study for the trainings that it needs."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from disttrain.process.start import start_cpu
from simulations.benchmarks.second_machine import methods, speeds
from simulations.benchmarks.second_machine.methods import RIVALS, THIN, WIDE, Method
from simulations.benchmarks.second_machine.study import NotMeasured, Study
from simulations.benchmarks.second_machine.tasks import CASES, GROWING, REAL, Case
from simulations.shared.gain import share_with_range
from simulations.shared.tables import markdown

Cell = Callable[[Study, Case], str]
MISSING = "not measured"


class Table(NamedTuple):
    cases: Sequence[Case]
    columns: Mapping[str, Cell]

    def line(self, study: Study, case: Case) -> list[str]:
        return [case.title, *(_if_measured(cell, study, case) for cell in self.columns.values())]

    def text(self, study: Study) -> str:
        """Leaves out the lines and columns of which nothing is measured."""
        lines = [line for case in self.cases if set((line := self.line(study, case))[1:]) != {MISSING}]
        if not lines:
            return MISSING
        columns = [each for each in zip(["task", *self.columns], *lines, strict=True) if set(each[1:]) != {MISSING}]
        heads, *rest = zip(*columns, strict=True)
        return markdown(heads, rest)


def _if_measured(cell: Cell, study: Study, case: Case) -> str:
    try:
        return cell(study, case)
    except NotMeasured:
        return MISSING


def parameters(study: Study, case: Case) -> str:
    return f"{study.outcome(study.tuned(methods.alone(case))).parameters:,}"


def loss(method: Method, study: Study, case: Case) -> str:
    return f"{fmean(study.losses(method(case))):.3f}"


def share(method: Method, study: Study, case: Case) -> str:
    return share_with_range(*(study.losses(each(case)) for each in (methods.alone, methods.ddp, method)))


def plain_rate(study: Study, case: Case) -> str:
    return f"{study.tuned(methods.recipe(case)).lr:g}"


def rate_factor(budget: float, study: Study, case: Case) -> str:
    return f"{study.tuned(methods.auto(case, budget)).lr / study.tuned(methods.recipe(case)).lr:.2g}"


def speed(budget: float, study: Study, case: Case) -> str:
    return f"{speeds.measured(study, methods.auto(case, budget)):.2f}"


def promises(budget: float, study: Study, case: Case) -> str:
    training = study.tuned(methods.auto(case, budget))
    return f"{speeds.promised_by_auto(training):.2f}, {speeds.promised_by_plan(training):.2f}"


def shares_at(budget: float, rivals: Sequence[str] = tuple(RIVALS)) -> dict[str, Cell]:
    rows = {"`auto`": methods.auto} | {name: RIVALS[name] for name in rivals}
    return {name: partial(share, partial(method, budget=budget)) for name, method in rows.items()}


BASELINES: dict[str, Cell] = {
    "trained parameters": parameters,
    "loss alone": partial(loss, methods.alone),
    "DDP": partial(loss, methods.ddp),
}
SPEEDS: dict[str, Cell] = {
    "DDP": lambda study, case: f"{speeds.measured(study, methods.ddp(case)):.2f}",
    "`auto` at 0.03 bits": partial(speed, THIN),
    "promised at 0.03": partial(promises, THIN),
    "`auto` at 1 bit": partial(speed, WIDE),
    "promised at 1": partial(promises, WIDE),
}
RATES: dict[str, Cell] = {
    "best rate of one machine": plain_rate,
    "factor for two at 0.03 bits": partial(rate_factor, THIN),
    "at 1 bit": partial(rate_factor, WIDE),
}
TABLES = {
    "thin": Table(CASES, BASELINES | shares_at(THIN)),
    "wide": Table(CASES, shares_at(WIDE)),
    "speeds": Table(CASES, SPEEDS),
    "rates": Table(CASES, RATES),
    "sizes": Table(GROWING, BASELINES | shares_at(THIN, rivals=())),
    "real": Table([REAL], BASELINES | shares_at(WIDE, rivals=["averaging once"])),
}


def measure(path: Path, tables: list[str], case: Case) -> None:
    """Cases share no training, so each can have a process."""
    start_cpu(threads=1, local_world_size=1)
    for table in (TABLES[name] for name in tables):
        if case in table.cases:
            table.line(Study(path), case)
