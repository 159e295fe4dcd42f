"""Measures what shares by speed give to workers of different speeds.

    python -m simulations.benchmarks.uneven_workers speed      # real processes that sleep; 3 minutes
    python -m simulations.benchmarks.uneven_workers loss       # simulated; 18 minutes of one core
    python -m simulations.benchmarks.uneven_workers weights    # simulated; 2 minutes

speed: the samples per second in a run's last third, over the sum of the workers' own. Nothing but the speeds is set.
loss: a tiny language model under thin_link in 8 fragments, without the refines_steps of auto. It is compared with equal workers
with the same tokens, and with the fastest worker alone. That one makes the same steps with its own share, and so takes the same
time. With skips, as under a Trainer, every worker has that batch, and slower ones train in fewer steps. All have the best rate
of a worker alone.
weights: deltas that count by samples, by their square root, or equally, on a seed that the other tables do not use.
Settings on the command line go to all runs with several workers.
"""

import argparse
import contextlib
import io
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from functools import cache
from itertools import product
from pathlib import Path
from statistics import mean
from unittest.mock import patch

from disttrain.config import load_config
from disttrain.config.schema import TrainingConfig
from disttrain.driver.balance.allocation import divide
from disttrain.driver.balance.balancer import Balancer
from disttrain.recording.run_folder import RunFolder, read_metrics, read_object
from disttrain.simulation.replicas import measure
from disttrain.simulation.run import Simulation
from disttrain.worlds.process.shutdown import StopRequest
from simulations.shared.tables import markdown

SLEEPING = """
model: {name: mlp, hidden: [16]}
data: {name: digits}
objective: {name: classification}
training: {steps: 120, batch_size: 48, validate_every: 0}
checkpoint: {every: 0}
recording: {log_every: 8, report: false}
launch: {threads: 1}
"""
LEARNING = """
model: {name: plm, width: 48, layers: 2, heads: 2}
data: {name: python_source, sequence_length: 64, max_bytes: 2MB}
schedule: {name: wsd, warmup_ratio: 0.05, decay_ratio: 0.3}
training: {steps: 300, validate_every: 0, validation_batches: 1}
recording: {log_every: 100, report: false}
launch: {threads: 1}
"""
BATCH_SIZE = 12
VALIDATION = TrainingConfig(batch_size=48, validation_batches=10)
"""The same samples for all runs, whatever their batch."""
RATES = {"adamw": 1e-2, "muon": 2e-2}
"""The best for one worker with 11 samples, in factors of 2, on the tuning seed."""
FRAGMENTS = "strategy.fragments=8"
CASES = {"speed": ("1,3", "1,2,4"), "loss": ("1,3", "1,2,4", "1,10"), "weights": ("1,3",)}
TUNING_SEED = 100
POWERS = {"samples": 1.0, "square root": 0.5, "equal": 0.0}

Speeds = tuple[int, ...]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("table", choices=("speed", "loss", "weights"))
    parser.add_argument("settings", nargs="*", metavar="a.b=c")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--speeds", action="append", help="such as 1,2,4, in place of the table's own; may be repeated")
    parser.add_argument("--only", choices=RATES, help="one optimizer, so that two processes can share the work")
    parser.add_argument("--step-seconds", type=float, default=0.2, help="of an ideal step; a busy machine needs longer ones")
    options = parser.parse_intermixed_args()
    settings = tuple(options.settings)
    cases = [tuple(map(int, each.split(","))) for each in options.speeds or CASES[options.table]]
    optimizers = [options.only] if options.only else list(RATES)
    if options.table == "loss":
        print(loss_table(cases, optimizers, range(options.seeds), settings))
    elif options.table == "weights":
        print(weights_table(cases, optimizers, settings))
    else:
        print(speed_table(cases, options.step_seconds, settings))


def named(speeds: Sequence[object]) -> str:
    return " : ".join(map(str, speeds))


# --- speed -----------------------------------------------------------------------------------------------------------


def speed_table(cases: Sequence[Speeds], step_seconds: float, settings: Sequence[str]) -> str:
    rows = [speed_row(speeds, strategy, step_seconds, settings) for speeds in cases for strategy in ("ddp", "thin_link")]
    return markdown(["speeds", "strategy", "shares", "from step", "of the sum of speeds", "equal shares could reach"], rows)


def speed_row(speeds: Speeds, strategy: str, step_seconds: float, settings: Sequence[str]) -> list[str]:
    seconds_at_speed_1 = step_seconds * mean(speeds)  # for an equal share
    emulated = [f"launch.emulated_step_time={seconds_at_speed_1}", f"launch.emulated_speeds={list(speeds)}"]
    with tempfile.TemporaryDirectory() as name:
        config, folder = Path(name) / "config.yaml", RunFolder(Path(name) / "run")
        config.write_text(SLEEPING)
        command = [sys.executable, "-m", "disttrain", "train", str(config), "--workers", str(len(speeds)), *emulated]
        own = [f"strategy.name={strategy}", f"run.directory={folder.path}", *settings]
        subprocess.run([*command, *own], check=True, stdout=subprocess.DEVNULL)
        records = list(read_metrics(folder.metrics))[:-1]  # the last one has the merge
        step, shares = read_object(folder.shares).get("shares", [["never", ["equal"]]])[-1]
    first, last = records[2 * len(records) // 3], records[-1]
    ratio = step_seconds * (last["step"] - first["step"]) / (last["seconds"] - first["seconds"])
    return [named(speeds), f"`{strategy}`", named(shares), str(step), f"{ratio:.3f}", f"{min(speeds) / mean(speeds):.2f}"]


# --- loss ------------------------------------------------------------------------------------------------------------


def shares_of(speeds: Speeds) -> Speeds:
    return tuple(divide(BATCH_SIZE, [1 / speed for speed in speeds]))


@cache
def loss_of(shares: Speeds, optimizer: str, seed: int, settings: tuple[str, ...] = (), power: float = 1.0) -> float:
    """Returns the validation loss of workers with these samples in a step, whose deltas count by a ``power`` of them."""
    prepare = Balancer.prepare
    own = [f"training.batch_size={sum(shares)}", f"training.seed={seed}", f"optimizer.name={optimizer}"]
    own.append(f"optimizer.lr={RATES[optimizer]}")
    own += ["strategy.name=thin_link", f"training.shares={list(shares)}"] if len(shares) > 1 else []

    def weighed(balancer: Balancer) -> None:
        prepare(balancer)
        if (work := balancer._strategy.work) is not None:
            work **= power

    with tempfile.TemporaryDirectory() as name, patch.object(Balancer, "prepare", weighed):
        config, folder = Path(name) / "config.yaml", RunFolder(Path(name) / "run")
        config.write_text(LEARNING)
        folder.claim(resume=False)
        with contextlib.redirect_stdout(io.StringIO()):
            run = Simulation(load_config(config, [*own, *settings]), len(shares), folder, StopRequest(), "loop")
            run.run()
        loss = measure(VALIDATION, run.corpus.validation, run.objective, run.result())["loss"]
    print(f"{optimizer}, seed {seed}, shares {named(shares)} {' '.join(settings)}: {loss:.4f}", file=sys.stderr, flush=True)
    return loss


def loss_table(cases: Sequence[Speeds], optimizers: Sequence[str], seeds: Sequence[int], settings: tuple[str, ...]) -> str:
    heads = ["speeds", "optimizer", "shares − equal workers", "shares − alone", "skipped steps − alone", "one fragment − alone"]
    return markdown(heads, [loss_row(speeds, optimizer, seeds, settings) for speeds in cases for optimizer in optimizers])


def loss_row(speeds: Speeds, optimizer: str, seeds: Sequence[int], settings: tuple[str, ...]) -> list[str]:
    def losses(shares: Speeds, *settings: str) -> list[float]:
        return [loss_of(shares, optimizer, seed, settings) for seed in seeds]

    shares = shares_of(speeds)
    alone, ours = losses((max(shares),)), losses(shares, FRAGMENTS, *settings)
    equal = losses(shares_of((1,) * len(speeds)), FRAGMENTS, *settings)
    skipping = losses((max(shares),) * len(speeds), FRAGMENTS, f"training.pace={list(speeds)}", *settings)
    whole = losses(shares, *settings)
    return [named(speeds), optimizer, gap(ours, equal), *(gap(each, alone) for each in (ours, skipping, whole))]


def gap(ours: Sequence[float], theirs: Sequence[float]) -> str:
    """The mean difference, and in brackets that of the worst seed."""
    gaps = [one - other for one, other in zip(ours, theirs, strict=True)]
    return f"{mean(gaps):+.3f} ({max(gaps):+.3f})"


def weights_table(cases: Sequence[Speeds], optimizers: Sequence[str], settings: tuple[str, ...]) -> str:
    rows = []
    for optimizer, speeds in product(optimizers, cases):
        losses = (loss_of(shares_of(speeds), optimizer, TUNING_SEED, (FRAGMENTS, *settings), each) for each in POWERS.values())
        rows.append([optimizer, named(speeds), *(f"{loss:.3f}" for loss in losses)])
    return markdown(["optimizer", "speeds", *POWERS], rows)


if __name__ == "__main__":
    main()
