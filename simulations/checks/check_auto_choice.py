"""Does auto take its fastest way on GPUs? Divides the modelled step of its choice by that of its best way.

    python -m simulations.checks.check_auto_choice [--models resnet50 bert-base] [--cells 2x1@10 pcie@28] [--delay]

The benchmark ``gpu_step`` traces each way. The choice is auto's first one, before it has measured any compressing. Each way has
the benchmark's milliseconds, and in brackets those that auto expects. Where the link is so slow that auto makes rounds, the row
has the way that auto ranks first.
"""

import argparse
from collections.abc import Sequence

import torch

from disttrain.core.parameters import lay_out
from disttrain.strategies.auto import gpu_costs
from disttrain.strategies.auto.compressing import Senders
from disttrain.strategies.auto.decision import way_to_begin
from disttrain.strategies.auto.gradients import Gradients, allowed_ways
from disttrain.strategies.auto.step_time import StepModel, best_way, speedups_of
from disttrain.strategies.auto.timeline import Link
from simulations.benchmarks.gpu_step import CELLS, Case, measure_cells
from simulations.shared.architectures import ARCHITECTURES
from simulations.shared.emulated_runs import verdict

WORST = 1.1
WAYS: dict[Gradients, tuple[str, str, dict[str, int]]] = {
    Gradients.EXACT: ("exact", "ddp", {}),
    Gradients.CAST: ("16 bits", "ddp_cast", {}),
    Gradients.FOUR_BITS: ("4 bits", "quantized", {}),
    Gradients.TWO_BITS: ("2 bits", "quantized", {"bits": 2}),
    Gradients.LATE: ("late", "quantized", {"bits": 2, "delay": 1}),
}
"""Each way's title, strategy and settings."""


def as_auto_sees(name: str, cell: str) -> tuple[StepModel, Link]:
    """Returns auto's model of a step, and the link that a probe would find."""
    shapes = ARCHITECTURES[name].shapes
    layout = lay_out([(f"{number}.weight", torch.empty(shape, device="meta")) for number, shape in enumerate(shapes)])
    hosts, gpus, speed = CELLS[cell]
    if hosts == 1:
        return StepModel(layout, 4, Senders(gpus)), Link(8e9 * speed, gpu_costs.NCCL_SECONDS)
    link = Link(8 * gpu_costs.ETHERNET_BYTES_PER_SECOND[int(speed)], gpu_costs.ETHERNET_HOP_SECONDS)
    return StepModel(layout, 4, Senders(hosts, gpus)), link


def print_rows(name: str, cells: Sequence[str], ways: Sequence[Gradients]) -> list[float]:
    """Prints a model's row for each cell, and returns their ratios."""
    traced = {}
    for way in ways:
        _, strategy, settings = WAYS[way]
        traced[way] = measure_cells(Case(name, strategy=strategy, settings=settings), cells)
    ratios = []
    for cell in cells:
        model, link = as_auto_sees(name, cell)
        expected = {way: model.time(way, link, ARCHITECTURES[name].step_seconds) for way in ways}
        chosen = best_way(speedups_of(expected, model.senders.number))
        ratios.append(traced[chosen][cell].seconds / min(traced[way][cell].seconds for way in ways))
        times = " | ".join(f"{1e3 * traced[way][cell].seconds:.0f} ({1e3 * expected[way].total:.0f})" for way in ways)
        note = ", but makes rounds" if way_to_begin(model, link, expected) is None else ""
        print(f"| {name} | {CELLS[cell].title} | {times} | {WAYS[chosen][0]}{note} | {ratios[-1]:.2f} |", flush=True)
    return ratios


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", default=list(ARCHITECTURES), choices=list(ARCHITECTURES))
    parser.add_argument("--cells", nargs="+", default=list(CELLS), choices=list(CELLS))
    parser.add_argument("--delay", action="store_true", help="also allow the delay, as auto does in a loop that it knows")
    options = parser.parse_args()
    ways = allowed_ways(may_compress=True, may_delay=options.delay)
    print(f"| model | cluster | {' | '.join(WAYS[way][0] for way in ways)} | auto | ÷ the best |\n|{' --- |' * (4 + len(ways))}")
    worst = max(max(print_rows(name, options.cells, ways)) for name in options.models)
    verdict(worst <= WORST, f"auto's modelled step ÷ its best way's: worst {worst:.2f} (at most {WORST})")


if __name__ == "__main__":
    main()
