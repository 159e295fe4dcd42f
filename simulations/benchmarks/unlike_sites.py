"""Measures what a broken site costs the others, and what sites with very different amounts of data reach.

    python -m simulations.benchmarks.unlike_sites broken     # real processes and a hub
    python -m simulations.benchmarks.unlike_sites sizes      # likewise
    python -m simulations.benchmarks.unlike_sites healthy    # simulated

All train a tiny language model on source code, with AdamW and a warm-up, under thin_link in 8 fragments. Unlike auto,
they do not set refines_steps.
broken: the first of 2, 4 or 8 sites has NaN in its weights, or 1,000 times the learning rate, or adds noise to its weights from a
third of the run on. The table has the others' held-out loss, minus that of a run without this site.
sizes: sites with 2,000, 200 and 8 sequences, against one process with all of them.
healthy: the guards judge the payloads of simulated runs in which nothing is wrong. The table has the factor by which the worst
single delta would have had to be longer to be left out.
"""

import argparse
import contextlib
import io
import logging
import math
import multiprocessing
import sys
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from functools import cache
from pathlib import Path
from statistics import mean
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
import torch._dynamo  # optimizers import it: once here, and not in every site

import disttrain
from disttrain.config import RunConfig, load_config
from disttrain.core.norms import scale_of
from disttrain.elastic_runs.driver.member import SiteDiverged
from disttrain.hub.protocol import guards, rules
from disttrain.hub.protocol.messages import Contribution, Progress
from disttrain.hub.protocol.notices import Notices
from disttrain.hub.protocol.run_state import new_spec
from disttrain.hub.store.joining import OwnHub, new_line
from disttrain.recording.run_folder import RunFolder
from disttrain.simulation.replicas import measure
from disttrain.simulation.run import Simulation
from disttrain.strategies.local_updates.engine import LocalUpdates
from disttrain.strategies.validity import LEEWAY_OF_SGD
from disttrain.tasks.data import Corpus
from disttrain.worlds.messages import Header, Message, length_of
from disttrain.worlds.process.shutdown import StopRequest
from disttrain.worlds.world import World
from simulations.benchmarks.uneven_workers import LEARNING, RATES, VALIDATION
from simulations.shared.tables import markdown

STEPS, BATCH_SIZE = 200, 4
FAULTS = ("NaN", "rate", "noise")
SIZES = (2000, 200, 8)
RATE = 3e-3
DIGITS = ("model={name: mlp}", "data={name: digits}", "objective.name=classification")
HEALTHY = {
    "AdamW, 4 workers": (4, ("optimizer.lr=0.01",)),
    "Muon, 2 workers": (2, ("optimizer.name=muon", f"optimizer.lr={RATES['muon']}")),
    "rounds of 64 steps": (2, ("optimizer.lr=0.01", "strategy.period=64")),
    "shares of 1 : 11": (2, ("optimizer.lr=0.01", "training.shares=[1, 11]")),
    "a pace of 1 : 8": (2, ("optimizer.lr=0.01", "training.pace=[1, 8]")),
    "digits, 2 classes for each worker, AdamW": (4, (*DIGITS, "partition.name=shards", "optimizer.lr=0.01")),
    "digits, likewise, SGD": (4, (*DIGITS, "partition.name=shards", "optimizer.name=sgd", "optimizer.lr=0.1")),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("table", choices=("broken", "sizes", "healthy"))
    parser.add_argument("--seeds", type=int, default=2)
    options = parser.parse_args()
    torch.set_num_threads(1)
    logging.getLogger("disttrain").setLevel(logging.ERROR)
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        Path("config.yaml").write_text(LEARNING)
        if options.table == "healthy":
            print(healthy_table())
            return
        corpus()  # before the sites are forked
        print((broken_table if options.table == "broken" else sizes_table)(range(options.seeds)))


@cache
def config() -> RunConfig:
    return load_config("config.yaml", [f"training.steps={STEPS}"]).config


@cache
def corpus() -> Corpus:
    return config().build_corpus()


# --- real sites ------------------------------------------------------------------------------------------------------


class Site(NamedTuple):
    """``rows`` are its sequences, and ``draws`` seeds their order. With ``tells``, it says how many it has."""

    rows: Sequence[int]
    draws: int
    fault: str = ""
    batch_size: int = BATCH_SIZE
    tells: bool = True


class Result(NamedTuple):
    loss: float
    recoveries: int


def train(site: Site, seed: int, line: str | None = None, number: int = 0, num_sites: int = 1) -> Result | None:
    """Returns None if the site had to end. Without a ``line``, it trains alone and without a strategy."""
    torch.manual_seed(seed)
    model, objective = config().model.build_for(corpus().task, torch.device("cpu")), config().objective
    optimizer = torch.optim.AdamW(model.parameters(), lr=RATE * (1000 if site.fault == "rate" else 1))
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, config().lr_multiplier or (lambda _: 1.0))
    options: dict[str, Any] = {"steps": STEPS, "fragments": 8, "pace": "equal"}
    if line is not None:
        options |= {"join": line, "scheduler": scheduler, "site_name": f"site{number}"}
        options["samples"] = len(site.rows) if site.tells else None
    _wait_for(number - 1)
    exchange = disttrain.attach(model, optimizer, "thin_link", **options)
    if line is not None and not number:
        exchange.training.membership.site.start()  # so that the others can enter before its first step
    Path(f"entered{number}").touch()
    _wait_for(num_sites - 1)
    rows, generator = torch.tensor(site.rows), torch.Generator().manual_seed(1000 * seed + site.draws)
    order = torch.cat(
        [rows[torch.randperm(len(rows), generator=generator)] for _ in range(STEPS * site.batch_size // len(rows) + 1)]
    )
    with contextlib.suppress(SiteDiverged):
        while exchange.step < STEPS and not exchange.should_stop:
            objective(model, *corpus().train.batch(order[exchange.step * site.batch_size :][: site.batch_size])).backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            _harm(model, site.fault, exchange.step)
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
        exchange.finish()
        return Result(measure(VALIDATION, corpus().validation, objective, model)["loss"], exchange.summary().get("recoveries", 0))
    return None


def _wait_for(number: int) -> None:
    while number >= 0 and not Path(f"entered{number}").exists():
        time.sleep(0.01)


@torch.no_grad()
def _harm(model: torch.nn.Module, fault: str, step: int) -> None:
    for parameter in model.parameters():
        if fault == "NaN" and step % 4 == 0:
            parameter.view(-1)[0] = math.nan
        elif fault == "noise" and step >= STEPS // 3:
            parameter.add_(torch.randn_like(parameter), alpha=0.3)


def run(sites: Sequence[Site], seed: int, alone: bool = False) -> float:
    """Returns the healthy sites' loss. All of them must have the same, and no guard may have left one out."""
    for sign in Path().glob("entered*"):
        sign.unlink()
    with ProcessPoolExecutor(len(sites), multiprocessing.get_context("fork")) as processes:
        processes.submit(int).result()  # forks them all before the hub has threads
        with OwnHub("127.0.0.1", Path("hub")) as hub:
            line = None if alone else new_line(hub.address).text()
            results = [processes.submit(train, site, seed, line, number, len(sites)) for number, site in enumerate(sites)]
            (healthy,) = {result.result() for result, site in zip(results, sites, strict=True) if not site.fault}
    assert healthy is not None
    assert healthy.recoveries == 0
    print(f"seed {seed}, {len(sites)} sites {sites[0].fault}: {healthy.loss:.4f}", file=sys.stderr, flush=True)
    return healthy.loss


def _cell(differences: Sequence[float]) -> str:
    return f"{mean(differences):+.3f} ({min(differences):+.3f} to {max(differences):+.3f})"


def broken_table(seeds: Sequence[int]) -> str:
    everything, rows = range(len(corpus().train)), []
    for size in (2, 4, 8):
        healthy = [Site(everything, draws) for draws in range(1, size)]
        without = {seed: run(healthy, seed) for seed in seeds}
        more = [[run([Site(everything, 0, fault), *healthy], seed) - without[seed] for seed in seeds] for fault in FAULTS]
        rows.append([str(size), f"{mean(without.values()):.3f}", *map(_cell, more)])
    return markdown(["sites", "loss without the broken one", *FAULTS], rows)


def sizes_table(seeds: Sequence[int]) -> str:
    found: dict[str, list[float]] = {}
    for seed in seeds:
        pooled = torch.randperm(len(corpus().train), generator=torch.Generator().manual_seed(seed))[: sum(SIZES)]
        sites = [Site(part.tolist(), draws) for draws, part in enumerate(pooled.split(SIZES))]
        losses = {
            "one process on the pooled rows": run([Site(pooled.tolist(), 0)], seed, alone=True),
            "three sites": run(sites, seed),
            "three sites that count equally": run([site._replace(tells=False) for site in sites], seed),
            "one process with three times the batch": run(
                [Site(pooled.tolist(), 0, batch_size=3 * BATCH_SIZE)], seed, alone=True
            ),
        }
        for name, loss in losses.items():
            found.setdefault(name, []).append(loss)
    first = next(iter(found.values()))
    rows = [[name, f"{mean(each):.3f}", _cell([a - b for a, b in zip(each, first, strict=True)])] for name, each in found.items()]
    return markdown(["run", "held-out loss", "minus the first row"], rows)


# --- simulated ones --------------------------------------------------------------------------------------------------


def healthy_table() -> str:
    rows = [[name, *judged(workers, settings)] for name, (workers, settings) in HEALTHY.items()]
    return markdown(["run", "deltas", "left out", "least margin"], rows)


def judged(workers: int, settings: Sequence[str]) -> list[str]:
    """Simulates a run, and lets the guards judge each of its exchanges as the closer of a round would."""
    spec, average, exchange = new_spec(workers), LocalUpdates.average, World.exchange_update
    leeway = LEEWAY_OF_SGD if "optimizer.name=sgd" in settings else 1.0
    records, margins, now = [rules.first_record(spec)], [], {}

    def noting(strategy: LocalUpdates, lane: World, header: Header, delta: torch.Tensor) -> Any:
        fragment = strategy.fragments[header.fragment]
        anchor, work = fragment.of(strategy.anchor), strategy.work if "training.pace" in str(settings) else None
        scale = now.setdefault(fragment.number, scale_of(length_of(anchor), anchor.numel()))
        steps = min(strategy.steps, strategy.period)
        now["guard"] = guards.Guard(fragment.number, scale, lambda norm: norm, leeway)
        now["spans"] = [steps] * workers if work is None else [round(steps * float(each / work.max())) for each in work]
        return average(strategy, lane, header, delta)

    def judging(world: World, message: Message) -> Any:
        norms = dict(enumerate(map(message.norm_of, message.payloads())))
        parts = [Contribution(worker=n, step=0, size=0, progress=Progress(span=span)) for n, span in enumerate(now["spans"])]
        margins.extend(_margin(now["guard"], records[-1], parts, norms, worker) for worker in norms)
        records.append(
            rules.next_record(spec, records[-1], Notices(), parts, 0, 0, *guards.judge(now["guard"], records[-1], parts, norms))
        )
        return exchange(world, message)

    own = ["strategy.name=thin_link", "strategy.fragments=8", "strategy.reducer=gather", "training.batch_size=12", *settings]
    with tempfile.TemporaryDirectory() as name, contextlib.redirect_stdout(io.StringIO()):
        folder = RunFolder(Path(name) / "run")
        folder.claim(resume=False)
        with patch.object(LocalUpdates, "average", noting), patch.object(World, "exchange_update", judging):
            Simulation(load_config("config.yaml", own), workers, folder, StopRequest(), "loop").run()
    return [f"{len(margins):,}", str(sum(len(each.refused) for each in records)), f"{min(margins):.1f}"]


def _margin(guard: guards.Guard, previous: Any, parts: Sequence[Contribution], norms: Any, worker: int) -> float:
    """Returns the factor, within 20 %, up to which one delta could be longer and still count."""
    factor = 1.0
    while factor < 30 and not guards.judge(guard, previous, parts, norms | {worker: 1.2 * factor * norms[worker]}).refused:
        factor *= 1.2
    return factor


if __name__ == "__main__":
    main()
