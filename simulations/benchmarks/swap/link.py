"""How soon does `disttrain attach optimizer.name=cosmos` reach the final loss of a plain FSDP2 program? It needs root.

    sudo python -m simulations.benchmarks.swap.link

Two emulated hosts of one process each run `program.py`, whose learning rate is searched on a seed of its own. The link is chosen
so that FSDP2 alone waits for four fifths of a step. Its losses come from whole runs on a fast link, and its step from a short
one, because its bytes are the same in every step. Ours are whole runs on the slow link, and COSMOS has a schedule of fewer steps.
The steps to the program's loss follow by the slope between its losses with all steps and with half. Runs that the folder has
already are not repeated.
"""

import argparse
import json
import sys
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

from disttrain.cli.emulation.network import Network
from simulations.benchmarks.full_shard.emulated_hosts import FAST, Measured, measure, torchrun, with_hosts
from simulations.benchmarks.full_shard.link import bits_of, printed, slow_link
from simulations.benchmarks.swap.losses import FEWER_STEPS, SEEDS, STEPS
from simulations.shared.gain import more_steps
from simulations.shared.learning_rates import TUNING_SEED, best_rate
from simulations.shared.places import ROOT
from simulations.shared.tables import markdown

PROGRAM = ("-m", "simulations.benchmarks.swap.program")
HOSTS = 2
WAITING = 0.8
SHORT_STEPS = 30
FIRST_RATE = 2e-3
SETTING = "optimizer.name=cosmos"


class Runs(NamedTuple):
    network: Network
    folder: Path

    def run(self, steps: int, lr: float, seed: int, link: str = FAST, setting: str = "") -> Measured:
        words = [f"--steps={steps}", f"--lr={lr:g}", f"--seed={seed}"]
        path = self.folder / f"{' '.join([setting or 'alone', link, *words])}.json"
        if not path.exists():
            attach = [sys.executable, "-m", "disttrain", "attach", setting] if setting else []
            path.write_text(json.dumps(measure(self.network, HOSTS, link, [*attach, *torchrun(HOSTS, 1), *PROGRAM, *words])))
        return Measured(*json.loads(path.read_text()))


def mean_loss(runs: list[Measured]) -> float:
    return fmean(printed(each, "loss") for each in runs)


def rows(runs: Runs) -> Iterator[list[str]]:
    lr = best_rate(lambda lr: printed(runs.run(STEPS, lr, TUNING_SEED), "loss"), FIRST_RATE)
    whole = mean_loss([runs.run(STEPS, lr, seed) for seed in SEEDS])
    half = mean_loss([runs.run(STEPS // 2, lr, seed) for seed in SEEDS])
    free = runs.run(SHORT_STEPS, lr, TUNING_SEED)
    link = slow_link(lambda link: runs.run(SHORT_STEPS, lr, TUNING_SEED, link), free, WAITING)
    slow = runs.run(SHORT_STEPS, lr, SEEDS[0], link)

    def row(method: str, bits: float, steps: int, loss: float, seconds: float) -> list[str]:
        sooner = STEPS * slow.step_seconds / (steps * seconds * more_steps(half, whole, loss))
        times = [f"{seconds:.3f} s", f"{1 - free.step_seconds / seconds:.0%}", f"{sooner:.1f}"]
        return [method, f"{bits:.1f}", str(steps), f"{loss:.3f}", *times]

    yield row(f"FSDP2 at {lr:g}, on {link}", bits_of(slow), STEPS, whole, slow.step_seconds)
    ours = [runs.run(FEWER_STEPS, lr, seed, link, SETTING) for seed in SEEDS]
    seconds = median(each.step_seconds for each in ours)
    yield row(f"`{SETTING}`", fmean(map(bits_of, ours)), FEWER_STEPS, mean_loss(ours), seconds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--folder", type=Path, default=ROOT / "runs" / "swap")
    folder = parser.parse_args().folder
    folder.mkdir(parents=True, exist_ok=True)
    heads = ["method", "bits for each parameter", "steps", "loss", "step", "beyond plain computing", "times as soon at its loss"]
    return with_hosts(HOSTS, lambda network: print(markdown(heads, list(rows(Runs(network, folder))))))


if __name__ == "__main__":
    sys.exit(main())
