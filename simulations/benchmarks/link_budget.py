"""What do two machines gain over one, if their link carries a fraction of a bit for each parameter and step?

    python -m simulations.benchmarks.link_budget [shares] [workers] [rivals] [--seeds 3] [--at-once 2]

A small PLM trains for 2,000 steps on simulated workers, with 8 samples for each. The loss does not depend on the link, and times
follow from the bytes that a run has sent. Learning rates and the rivals' settings are tuned on a seed that no table uses.

shares   The share of DDP's gain over one worker that thin_link in 8 fragments keeps, with its defaults and DDP's learning rate.
workers  The same for four workers.
rivals   Other methods over the same link of 0.032 bits, with Muon, for about the time of 2,000 steps. They get the benefit of
         every doubt: DiLoCo sends 4 bits with error feedback, Streaming DiLoCo lands as if it had 8 equal fragments, and PowerSGD
         pays only for as many bits as it would send of SmolLM2-135M's larger matrices. Our `local_sgd` stands for torch's
         post-local SGD, whose warm-up this link cannot afford. PowerSGD is torch's own hook.

Prints tables, and writes results/link_budget.json. Runs that runs/link_budget has already are not repeated.
"""

import argparse
import json
import math
import shutil
import statistics
import subprocess
import sys
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import redirect_stdout
from dataclasses import dataclass, replace
from multiprocessing import get_context
from typing import Any

from disttrain.process.shutdown import stop_with_parent
from simulations.shared.learning_rates import best_rate
from simulations.shared.places import CONFIGS, RESULTS, ROOT
from simulations.shared.tables import markdown
from simulations.shared.trainings import Task, simulate

FOLDER = ROOT / "runs" / "link_budget"
MODEL = ("model.width=48", "model.layers=2", "model.heads=2", "data.sequence_length=32")
PARAMETERS = 65_544
STEPS, SAMPLES, VALIDATION_SAMPLES = 2_000, 8, 2_048
TUNING_SEED = 10
FIRST_RATE = 4e-3
OPTIMIZERS = {
    "adamw": (),
    "muon": ("optimizer.adamw_lr=4e-3",),
    "cosmos": ("optimizer.adamw_lr=4e-3", "optimizer.rank=8"),
}
SIGN_BITS = 1 + 32 / 1024
"""A sign, and its share of a block's scale."""
PERIODS = {32: ("muon", "adamw", "cosmos"), 8: ("muon",), 64: ("muon",)}
BUDGET = SIGN_BITS / 32
POWER_SGD_BITS = 0.093
"""Bits for each parameter of SmolLM2-135M that factors of rank 1 have, with its vectors uncompressed."""


@dataclass(frozen=True)
class Training:
    optimizer: str
    strategy: tuple[str, ...] = ("name=local",)
    workers: int = 1
    samples: int = SAMPLES
    """Of a worker in a step."""
    steps: int = STEPS
    lr: float = 0.0
    seed: int = TUNING_SEED

    @property
    def name(self) -> str:
        return "_".join(map(str, [self.optimizer, *self.strategy, self.workers, self.samples, self.steps, self.lr, self.seed]))

    @property
    def settings(self) -> list[str]:
        batch_size = self.workers * self.samples
        return [
            *(*MODEL, f"optimizer.name={self.optimizer}", f"optimizer.lr={self.lr}", *OPTIMIZERS[self.optimizer]),
            *(f"strategy.{setting}" for setting in self.strategy),
            *(f"training.steps={self.steps}", f"training.seed={self.seed}", f"training.batch_size={batch_size}"),
            *("training.validate_every=0", f"training.validation_batches={VALIDATION_SAMPLES // batch_size}"),
            *("checkpoint.every=0", "launch.threads=1", "recording.log_every=500"),
        ]


def train(training: Training) -> dict[str, float]:
    """Returns the loss, and the bits that a worker has sent for each parameter."""
    folder = FOLDER / training.name
    if not (folder / "ended.json").exists():
        shutil.rmtree(folder, ignore_errors=True)  # a run that was broken off
        folder.mkdir(parents=True)
        run, settings = folder / "run", [*training.settings, f"run.directory={folder / 'run'}"]
        with (folder / "said.txt").open("w") as said, redirect_stdout(said):
            if "name=torch_hook" in training.strategy:  # a simulation has no hooks
                command = [sys.executable, "-m", "disttrain", "train", str(CONFIGS / "quickstart.yaml"), "--workers=2"]
                subprocess.run([*command, "imports=[simulations.benchmarks.torch_hooks]", *settings], check=True, stdout=said)
                summary = json.loads((run / "summary.json").read_text())
            else:
                summary = simulate(Task("plm", "quickstart.yaml", training.workers, "loop", ()), settings, run)
        ended = {"loss": summary.get("validation_loss", math.inf), "bits": 8 * summary.get("wire_bytes", 0) / PARAMETERS}
        (folder / "ended.json").write_text(json.dumps(ended))
        print(f"{training.name}: {ended['loss']:.4f}", file=sys.stderr, flush=True)
    return dict(json.loads((folder / "ended.json").read_text()))


class Study:
    def __init__(self, seeds: int, at_once: int) -> None:
        self._seeds, self._pool = range(seeds), ProcessPoolExecutor(at_once, get_context("spawn"), stop_with_parent)

    def best(self, candidates: Sequence[Training]) -> Training:
        losses = [each["loss"] for each in self._pool.map(train, candidates)]
        return candidates[losses.index(min(losses))]

    def baselines(self, optimizer: str) -> tuple[Training, Training]:
        """One worker alone and DDP, each at its best rate. DDP computes what one worker would with the samples of both."""
        return self.tuned(Training(optimizer)), self.tuned(Training(optimizer, samples=2 * SAMPLES))

    def tuned(self, training: Training) -> Training:
        return replace(training, lr=best_rate(lambda lr: train(replace(training, lr=lr))["loss"], FIRST_RATE))

    def results(self, training: Training) -> list[dict[str, float]]:
        return list(self._pool.map(train, [replace(training, seed=seed) for seed in self._seeds]))

    def losses(self, training: Training) -> list[float]:
        return [each["loss"] for each in self.results(training)]

    def share(self, alone: Training, ddp: Training, period: int) -> dict[str, Any]:
        ours = in_fragments(ddp, period)
        losses = {name: self.losses(each) for name, each in {"alone": alone, "ddp": ddp, "thin_link": ours}.items()}
        each_seed = [share_of_gain(*three) for three in zip(*losses.values(), strict=True)]
        return {
            "optimizer": ddp.optimizer,
            "workers": ours.workers,
            "period": period,
            "rates": [alone.lr, ddp.lr],
            "losses": losses,
            "share": share_of_gain(*map(statistics.mean, losses.values())),
            "range": [min(each_seed), max(each_seed)],
        }


def in_fragments(ddp: Training, period: int) -> Training:
    strategy = ("name=thin_link", f"period={period}", "fragments=8", "reducer=gather")  # as through a hub: one upload for all
    return replace(ddp, strategy=strategy, workers=ddp.samples // SAMPLES, samples=SAMPLES)


def share_of_gain(alone: float, ddp: float, ours: float) -> float:
    return (alone - ours) / (alone - ddp)


def shares(study: Study) -> list[dict[str, Any]]:
    cases = [(optimizer, period) for period, optimizers in PERIODS.items() for optimizer in optimizers]
    return print_shares([study.share(*study.baselines(optimizer), period) for optimizer, period in cases])


def workers(study: Study) -> list[dict[str, Any]]:
    alone, ddp = study.baselines("muon")
    return print_shares([study.share(alone, replace(ddp, samples=4 * SAMPLES), 32)])


def print_shares(rows: list[dict[str, Any]]) -> list[dict[str, Any]]:
    lines = [
        [
            *(row["optimizer"], str(row["workers"]), f"{SIGN_BITS / row['period']:.3f}"),
            *(f"{statistics.mean(losses):.3f}" for losses in row["losses"].values()),
            "{:.2f} ({:.2f} to {:.2f})".format(row["share"], *row["range"]),
        ]
        for row in rows
    ]
    print(markdown(["optimizer", "workers", "bits", "alone", "ddp", "thin_link", "share (worst and best seed)"], lines), "\n")
    return rows


# --- rivals --------------------------------------------------------------------------------------------------------------

Time = Callable[[Training, float], float]
"""Returns the time of a training that has sent so many bits for each parameter, in steps of one worker."""


def waiting(training: Training, bits: float) -> float:
    return training.steps + bits / BUDGET


def overlapped(training: Training, bits: float) -> float:
    """The link is busy from the first fragment on. Workers wait for what is still to be sent after their last step."""
    period = next(int(each.removeprefix("period=")) for each in training.strategy if each.startswith("period="))
    return max(training.steps, period / 8 + bits / BUDGET)


def low_rank(training: Training, bits: float) -> float:
    """Half of a pass overlaps with the exchange."""
    return training.steps * (training.samples / SAMPLES + POWER_SGD_BITS / BUDGET - 0.5)


def candidates(ddp: Training) -> dict[str, tuple[Time, list[Training]]]:
    """Each method's settings. All take about the time of 2,000 steps."""

    def pair(steps: int, *strategy: str, passes: int = 1) -> Training:
        return replace(ddp, strategy=strategy, workers=2, samples=passes * SAMPLES, steps=steps)

    nibbles = "compressor.name=low_bit"
    diloco = [
        pair(steps, "name=diloco", nibbles, f"period={period}", f"outer_lr={lr}", f"outer_momentum={momentum}")
        for period, steps in ((128, 1024), (400, 1600))
        for lr, momentum in ((1.0, 0.0), (0.7, 0.6))
    ]
    streaming = [
        pair(1920, "name=streaming_diloco", nibbles, "period=128", "delay=16", f"outer_lr={lr}", f"outer_momentum={momentum}")
        for lr, momentum in ((1.0, 0.0), (1.4, 0.0), (0.7, 0.6))
    ]
    power_sgd = [pair(steps, "name=torch_hook", "rank=1", passes=passes) for passes, steps in ((1, 590), (4, 313))]
    return {
        "`thin_link`, 8 fragments": (overlapped, [in_fragments(ddp, 32)]),
        "Streaming DiLoCo": (overlapped, streaming),
        "DiLoCo": (waiting, diloco),
        "torch's PowerSGD": (low_rank, power_sgd),
        "post-local SGD": (waiting, [pair(1000, "name=local_sgd", "period=1000")]),
    }


def rivals(study: Study) -> list[dict[str, Any]]:
    """A method's speed is the time that one worker needs for its loss, over its own time."""
    alone, ddp = study.baselines("muon")
    curve = {steps: statistics.mean(study.losses(replace(alone, steps=steps))) for steps in (STEPS // 2, STEPS, 2 * STEPS)}
    rows = []
    unconnected: dict[str, tuple[Time, list[Training]]] = {
        "one machine alone": (waiting, [alone]),
        "DDP without a network": (waiting, [ddp]),
    }
    for method, (time_of, among) in (unconnected | candidates(ddp)).items():
        best = study.best(among) if len(among) > 1 else among[0]
        results = study.results(best)
        loss, time = statistics.mean(each["loss"] for each in results), time_of(best, results[0]["bits"])
        speed = steps_alone(curve, loss) / time
        losses = [each["loss"] for each in results]
        rows.append({"method": method, "settings": best.name, "losses": losses, "loss": loss, "time": time, "speed": speed})
    lines = [[row["method"], f"{row['time']:,.0f}", f"{row['loss']:.3f}", f"{row['speed']:.2f}", row["settings"]] for row in rows]
    print(markdown(["method", "time, in steps", "loss", "speed", "settings"], lines), "\n")
    return rows


def steps_alone(curve: dict[int, float], loss: float) -> float:
    """Interpolates the steps that one worker needs for a loss, over their logarithm."""
    other = 2 * STEPS if loss < curve[STEPS] else STEPS // 2
    return float(STEPS * (other / STEPS) ** ((curve[STEPS] - loss) / (curve[STEPS] - curve[other])))


TABLES = {"shares": shares, "workers": workers, "rivals": rivals}


def main() -> None:
    """Trains, prints and writes."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("tables", nargs="*", default=list(TABLES), metavar="table")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--at-once", type=int, default=2, help="trainings, of one thread each")
    options = parser.parse_args()
    if unknown := set(options.tables) - TABLES.keys():
        parser.error(f"there is no table {min(unknown)}: take {', '.join(TABLES)}")
    study, path = Study(options.seeds, options.at_once), RESULTS / "link_budget.json"
    for table in options.tables:
        rows = TABLES[table](study)
        earlier = json.loads(path.read_text()) if path.exists() else {}
        path.write_text(json.dumps(earlier | {table: rows}, indent=1) + "\n")


if __name__ == "__main__":
    main()
