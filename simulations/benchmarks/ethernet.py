"""How soon is DDP's final loss reached over a link on which DDP waits? Ours, beside torch's DDP and its hooks.

    sudo python -m simulations.benchmarks.ethernet [--steps 128] [--seeds 3] [--folder FOLDER]

Two real processes train a PLM over 1 Gbit/s. The model is so large, beside a worker's 128 tokens in a step, that DDP waits about
half of the time.

No method's loss depends on the link, so each has two kinds of run: whole ones without a network for the loss, and short ones
under `disttrain emulate` for the time of a step, in which the methods take turns. A method that ends behind DDP needs more steps,
by the slope between DDP's losses with all steps and with half.

Tuning has a seed of its own. DDP gets a search of rates, and PowerSGD one of ranks, and then of rates. The others keep
DDP's rate. Runs that the folder has already are not repeated.
"""

import argparse
import shutil
import subprocess
import sys
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from disttrain.recording.run_folder import read_metrics, read_object
from simulations.shared import gain
from simulations.shared.emulated_runs import EmulatedRun
from simulations.shared.learning_rates import TUNING_SEED, best_rate
from simulations.shared.places import CONFIGS, ROOT
from simulations.shared.tables import markdown

SETTINGS = (
    "model.layers=2 model.width=384 model.heads=6 data.sequence_length=64 optimizer.name=adamw "
    "training.batch_size=4 training.shares=equal launch.threads=1 "
    "training.validate_every=0 checkpoint.every=0 recording.report=false imports=[simulations.benchmarks.torch_hooks]"
)
RANKS = (4, 8, 16)
TIMED_STEPS, TURNS = 14, 3
LINK = "1gbit"
FIRST_RATE = 1e-3
DDP = "name=ddp"
AT_DDPS_RATE = {"torch's DDP": DDP, "its bf16 hook": "name=torch_hook hook=bf16", "`quantized`": "name=quantized"}


class Runs(NamedTuple):
    folder: Path
    steps: int

    def _run(self, command: str, strategy: str, *settings: str) -> Path:
        run = self.folder / "_".join([*command.split(), *strategy.split(), *settings])
        if not (run / "summary.json").exists():
            shutil.rmtree(run, ignore_errors=True)
            verb, *options = command.split()
            of_strategy = [f"strategy.{each}" for each in strategy.split()]
            words = [*SETTINGS.split(), *of_strategy, *settings, f"run.directory={run}"]
            start = [sys.executable, "-m", "disttrain", verb, str(CONFIGS / "quickstart.yaml"), "--workers", "2", *options]
            if (done := subprocess.run([*start, *words], cwd=ROOT, capture_output=True, text=True)).returncode:
                sys.exit(f"{done.stdout}{done.stderr}")
            print(run.name, file=sys.stderr, flush=True)
        return run

    def loss(self, strategy: str, rate: float, seed: int, share_of_steps: float = 1.0) -> float:
        settings = f"optimizer.lr={rate:g}", f"training.seed={seed}", f"training.steps={round(share_of_steps * self.steps)}"
        return float(read_object(self._run("train", strategy, *settings) / "summary.json")["validation_loss"])

    def timed(self, strategy: str, bandwidth: str | None, turn: int = 0) -> EmulatedRun:
        command = "train" if bandwidth is None else f"emulate --bandwidth {bandwidth}"
        run = self._run(command, strategy, f"training.steps={TIMED_STEPS}", f"training.seed={turn}", "recording.log_every=2")
        return EmulatedRun(list(read_metrics(run / "metrics.jsonl")), {}, [])

    def more_steps(self, strategy: str, rate: float, ddp_rate: float, seeds: list[int]) -> float:
        """Returns the steps that reach DDP's final loss, as a multiple of DDP's."""
        given = (strategy, rate, 1.0), (DDP, ddp_rate, 1.0), (DDP, ddp_rate, 0.5)
        ours, ddp, half = (fmean(self.loss(name, lr, seed, share) for seed in seeds) for name, lr, share in given)
        return gain.more_steps(half, ddp, ours)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=128)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--folder", type=Path, default=ROOT / "runs" / "ethernet")
    options = parser.parse_args()
    runs = Runs(options.folder.resolve(), options.steps)
    seeds = list(range(options.seeds))

    rate = best_rate(lambda lr: runs.loss(DDP, lr, TUNING_SEED), FIRST_RATE)
    power_sgd = min(
        (f"name=torch_hook hook=power_sgd rank={rank}" for rank in RANKS),
        key=lambda each: runs.timed(each, LINK).step_seconds * runs.more_steps(each, rate, rate, [TUNING_SEED]),
    )
    methods = {name: (strategy, rate) for name, strategy in AT_DDPS_RATE.items()}
    tuned = power_sgd, best_rate(lambda lr: runs.loss(power_sgd, lr, TUNING_SEED), rate)
    methods[f"torch's PowerSGD hook, {power_sgd.split()[-1]}"] = tuned
    over_links = [(DDP, None), *((strategy, LINK) for strategy, _ in methods.values())]
    turns = [[runs.timed(*each, turn) for each in over_links] for turn in range(1, 1 + TURNS)]
    free, *medians = (sorted(each, key=lambda run: run.step_seconds)[TURNS // 2] for each in zip(*turns, strict=True))
    rows = []
    for (name, (strategy, lr)), timed in zip(methods.items(), medians, strict=True):
        loss, step = fmean(runs.loss(strategy, lr, seed) for seed in seeds), timed.step_seconds
        waiting, steps = timed.exposed_seconds / step, runs.more_steps(strategy, lr, rate, seeds)
        ratio = steps * step / free.step_seconds
        rows.append((name, f"{lr:g}", f"{loss:.3f}", f"{1e3 * step:.0f} ms", f"{waiting:.0%}", f"{ratio:.2f}"))
    print(f"Without the link, a step of DDP takes {1e3 * free.step_seconds:.0f} ms.\n")
    print(markdown(("method", "rate", "loss", "step", "waiting", "time to DDP's loss, over DDP's without a network"), rows))


if __name__ == "__main__":
    main()
