"""What do outages cost two sites that train on through them?

    python -m simulations.benchmarks.outages [quarter] [lengths] [--seeds 3] [--at-once 2]

The task and the rates are those of `link_budget`, whose results have the losses of one machine alone and of DDP. The sites run
`thin_link` in 8 fragments with `waits=false`, as rows of one process. Either the hub is away, so that no round closes, or the
second site is cut off, and the first goes on closing rounds.

quarter  The share of DDP's gain in 2,000 steps, with four outages of 125 steps: two of each kind.
lengths  One outage of the hub, between 500 steps before and 500 after it. AdamW, and one seed.
"""

import argparse
import json
import statistics
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import replace
from multiprocessing import get_context
from typing import Literal, NamedTuple

from disttrain.config import load_config
from disttrain.process.shutdown import stop_with_parent
from disttrain.process.start import start_cpu
from disttrain.random import seed_model
from disttrain.recording.timeline import Head, Timeline
from disttrain.simulation.coordinated_world import Closed
from disttrain.simulation.late_rows import LateRows
from disttrain.simulation.replicas import measure
from simulations.benchmarks.link_budget import Training, share_of_gain
from simulations.shared.places import CONFIGS, RESULTS
from simulations.shared.tables import markdown

STRATEGY = ("name=thin_link", "period=8", "fragments=8", "waits=false")
LENGTHS, AROUND = (0, 1000, 2000, 4000), 500


class Outage(NamedTuple):
    kind: Literal["hub", "cut"]
    """In the second, rounds close without the last site."""
    after: int
    steps: int


QUARTER = (Outage("hub", 250, 125), Outage("cut", 700, 125), Outage("hub", 1150, 125), Outage("cut", 1600, 125))


def timelines_with(outages: Sequence[Outage], sites: int) -> tuple[list[Timeline], set[int]]:
    """Returns each site's timeline, and the ticks whose rounds lack the last site."""
    timelines = [Timeline(Head(worker=site, site=site, founders=sites)) for site in range(sites)]
    late, without = 0, set[int]()
    for kind, after, steps in outages:
        first = after - late + 1
        if kind == "hub":
            late += steps
            for timeline in timelines:
                timeline.ticks.change(first, late=late)
            continue
        without |= set(range(first - 1, first + steps))
        for replayed in range(steps + 1):
            timelines[-1].ticks.change(first + replayed, late=late + steps - replayed)
    return timelines, without


def loss_of(training: Training, outages: Sequence[Outage]) -> float:
    start_cpu(threads=1, local_world_size=1)
    config = load_config(CONFIGS / "quickstart.yaml", training.settings).config
    corpus = config.build_corpus()
    seed_model(training.seed)
    module = config.model.build(corpus.task)
    objective = config.objective.begin(module)
    timelines, without = timelines_with(outages, training.workers)
    rows = LateRows(
        config, module, corpus, objective, timelines, lambda tick, _: Closed(range(training.workers - (tick in without)))
    )
    while min(rows.steps) < training.steps:
        rows.tick()
    loss = measure(config.training, corpus.validation, objective, rows.replicas.load(rows.finish()))["loss"]
    print(f"{training.name}, outages {[each.steps for each in outages]}: {loss:.4f}", file=sys.stderr, flush=True)
    return loss


def pair(optimizer: str) -> tuple[Training, dict[str, list[float]]]:
    """Returns two sites at DDP's rate, and the losses of the baselines by seed."""
    row = next(
        each for each in json.loads((RESULTS / "link_budget.json").read_text())["shares"] if each["optimizer"] == optimizer
    )
    return Training(optimizer, STRATEGY, workers=2, lr=row["rates"][1]), row["losses"]


def quarter(pool: ProcessPoolExecutor, seeds: int) -> str:
    lines = []
    for optimizer in ("adamw", "muon"):
        ours, baselines = pair(optimizer)
        alone, ddp = (statistics.mean(baselines[name][:seeds]) for name in ("alone", "ddp"))
        runs = [[pool.submit(loss_of, replace(ours, seed=seed), outages) for seed in range(seeds)] for outages in ((), QUARTER)]
        shares = [share_of_gain(alone, ddp, statistics.mean(run.result() for run in each)) for each in runs]
        lines.append([optimizer, *(f"{share:.2f}" for share in shares), f"{shares[1] / shares[0]:.2f}"])
    return markdown(["optimizer", "no outage", "with outages", "ratio"], lines)


def lengths(pool: ProcessPoolExecutor, seeds: int) -> str:
    ours = replace(pair("adamw")[0], seed=0)
    trainings = [replace(ours, steps=2 * AROUND + steps) for steps in LENGTHS]
    outages = [[Outage("hub", AROUND, steps)] for steps in LENGTHS]
    together = pool.map(loss_of, trainings, outages)
    alone = pool.map(loss_of, [replace(each, workers=1) for each in trainings], outages)  # with its own outer steps, too
    lines = [[f"{steps:,}", f"{two:.3f}", f"{one:.3f}"] for steps, two, one in zip(LENGTHS, together, alone, strict=True)]
    return markdown(["steps in the outage", "loss of two sites", "of one site in the same time"], lines)


TABLES = {"quarter": quarter, "lengths": lengths}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="*", default=list(TABLES), metavar="table")
    parser.add_argument("--seeds", type=int, choices=(1, 2, 3), default=3)
    parser.add_argument("--at-once", type=int, default=2, help="trainings, of one thread each")
    options = parser.parse_args()
    if unknown := set(options.tables) - TABLES.keys():
        parser.error(f"there is no table {min(unknown)}: take {', '.join(TABLES)}")
    with ProcessPoolExecutor(options.at_once, get_context("spawn"), stop_with_parent) as pool:
        for table in options.tables:
            print(TABLES[table](pool, options.seeds), "\n", flush=True)


if __name__ == "__main__":
    main()
