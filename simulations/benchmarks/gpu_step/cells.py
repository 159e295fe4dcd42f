"""The six clusters in which the table of models compares a strategy with torch.

steps = measure_cells(Case("resnet50", strategy="quantized"), ["2x1@10", "pcie@28"])
steps["2x1@10"].seconds, steps["2x1@10"].launches, steps["pcie@28"].bits
"""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from simulations.benchmarks.gpu_step.case import Case
from simulations.benchmarks.gpu_step.client import LINKS, measure, measure_on_buses
from simulations.benchmarks.gpu_step.results import Result, Times
from simulations.shared.places import ROOT


class Cell(NamedTuple):
    """A cluster. Its ``speed`` is that of Ethernet in Gbit/s, or for a single host that of its bus in GB/s."""

    hosts: int
    gpus: int
    speed: float

    @property
    def cluster(self) -> str:
        return "PCIe" if self.hosts == 1 else f"{self.hosts} × {self.gpus}"

    @property
    def title(self) -> str:
        return f"{self.cluster}, {self.speed:g} {'GB/s' if self.hosts == 1 else 'Gbit/s'}"


CELLS = {
    "2x8@10": Cell(2, 8, 10),
    "2x8@25": Cell(2, 8, 25),
    "2x1@1": Cell(2, 1, 1),
    "2x1@10": Cell(2, 1, 10),
    "pcie@1.5": Cell(1, 8, 1.5),
    "pcie@28": Cell(1, 8, 28),
}


class Step(NamedTuple):
    """The ``result`` of a case in one cell, and its modelled ``times`` there."""

    result: Result
    times: Times

    @property
    def seconds(self) -> float:
        return self.times.step_seconds

    @property
    def launches(self) -> int:
        """The launches of the exchange."""
        return self.result.counts.launches["exchange"]

    @property
    def bits(self) -> float:
        """The bits for each parameter on the slow link, divided by the copies of the model that an all-reduce sends there."""
        case = self.result.case
        senders = case.hosts if case.hosts > 1 else case.gpus
        copies = 2 * (senders - 1) / senders
        parameters = self.result.memory.parameters * (case.gpus if case.sharded else 1)
        return 8 * self.result.counts.bytes_by(between_hosts=case.hosts > 1) / (copies * parameters * case.period)


def measure_cells(case: Case, names: Iterable[str] = CELLS, checkout: Path | str = ROOT) -> dict[str, Step]:
    """Returns the step of a case in each named cell, which replaces its cluster. Cells of one cluster share a training."""
    speeds_by_cluster = defaultdict[tuple[int, int], dict[str, float]](dict)
    for name in names:
        if name not in CELLS:
            raise ValueError(f"there is no cell {name}: take some of {', '.join(CELLS)}")
        hosts, gpus, speed = CELLS[name]
        speeds_by_cluster[hosts, gpus][name] = speed
    steps: dict[str, Step] = {}
    for (hosts, gpus), speeds in speeds_by_cluster.items():
        in_the_cluster = replace(case, hosts=hosts, gpus=gpus)
        steps.update(zip(speeds, _at_speeds(in_the_cluster, list(speeds.values()), checkout), strict=True))
    return steps


def _at_speeds(case: Case, speeds: list[float], checkout: Path | str) -> list[Step]:
    if case.hosts == 1:
        any_link = LINKS[0]
        return [Step(each, each.times[any_link]) for each in measure_on_buses(case, speeds, any_link, checkout)]
    result = measure(case, map(int, speeds), checkout)
    return [Step(result, times) for times in result.times.values()]
