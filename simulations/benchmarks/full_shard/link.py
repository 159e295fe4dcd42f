"""How many bits leave the hosts of a full shard, and how soon does it reach plain FSDP2's loss on a slow link? It needs root.

    sudo python -m simulations.benchmarks.full_shard.link bits [--hosts 2 3 4]
    sudo python -m simulations.benchmarks.full_shard.link time [--steps 64] [--seeds 3] [--folder FOLDER]

Emulated hosts of two processes run `fsdp_program.py`, alone and under `disttrain attach`.

For the time, the link is chosen so that torch alone waits four fifths of a step. No loss depends on the link, so whole runs on a
fast one give the losses, and short ones in turns give the steps' times. A method that ends behind torch needs more steps, by the
slope between torch's losses with all steps and with half. Torch gets a search of rates on a seed of its own, and the others keep
its rate. Runs that the folder has already are not repeated.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

from disttrain.tools.emulation.network import Network
from simulations.benchmarks.full_shard.emulated_hosts import FAST, Measured, measure, torchrun, with_hosts
from simulations.shared.gain import more_steps
from simulations.shared.learning_rates import TUNING_SEED, best_rate
from simulations.shared.places import ROOT
from simulations.shared.tables import markdown

PROGRAM = str(Path(__file__).with_name("fsdp_program.py"))
TORCH, QUANTIZED = "torch alone", "`quantized`"
METHODS = {
    TORCH: "",
    "`ddp_cast`": "strategy.name=ddp_cast",
    "`quantized weight_bits=exact`": "strategy.name=quantized strategy.weight_bits=exact",
    QUANTIZED: "strategy.name=quantized",
    "`quantized weight_bits=2`": "strategy.name=quantized strategy.weight_bits=2",
}
SHORT_STEPS, TURNS = 16, 3
FIRST_RATE = 2e-3
WAITING = 0.8


class Runs(NamedTuple):
    network: Network
    folder: Path
    program: Sequence[str] = (PROGRAM,)
    short_steps: int = SHORT_STEPS

    def run(self, method: str, hosts: int = 2, link: str = FAST, **options: float) -> Measured:
        """Runs the program with these ``options``."""
        settings = METHODS[method].split()
        words = [f"--{name}={value:g}" for name, value in options.items()]
        path = self.folder / f"{' '.join([*settings, f'hosts={hosts}', link, *words])}.json"
        if not path.exists():
            attach = [sys.executable, "-m", "disttrain", "attach", *settings] if settings else []
            measured = measure(self.network, hosts, link, [*attach, *torchrun(hosts), *self.program, *words])
            path.write_text(json.dumps(measured))
        return Measured(*json.loads(path.read_text()))

    def loss(self, method: str, steps: int, lr: float, seeds: Sequence[int]) -> float:
        return fmean(printed(self.run(method, steps=steps, lr=lr, seed=seed), "loss") for seed in seeds)

    def timed(self, method: str, link: str, turn: int) -> Measured:
        return self.run(method, link=link, steps=self.short_steps, seed=turn)


def printed(measured: Measured, name: str) -> float:
    [line] = [line for line in measured.lines if line.startswith(name)]
    return float(line.split()[1])


def bits_of(runs: Runs, method: str, hosts: int) -> float:
    """Returns the bits that leave a host for each parameter and step."""
    measured = runs.run(method, hosts, steps=runs.short_steps, rows=1)
    return 8 * measured.step_bytes / printed(measured, "parameters")


def table_of_bits(runs: Runs, hosts: Sequence[int]) -> str:
    lines = [[method, *(f"{bits_of(runs, method, each):.2f}" for each in hosts)] for method in METHODS]
    return markdown(["method", *(f"{each} hosts" for each in hosts)], lines)


def slow_link(runs: Runs) -> str:
    """Takes the link that torch's bytes ask for, and corrects it once by the waiting that they really cause."""
    free = runs.timed(TORCH, FAST, 0)
    wanted_seconds = free.step_seconds * WAITING / (1 - WAITING)
    megabits = round(8 * free.step_bytes / wanted_seconds / 1e6, 1)
    waited_seconds = runs.timed(TORCH, f"{megabits}mbit", 0).step_seconds - free.step_seconds
    return f"{megabits * waited_seconds / wanted_seconds:.1f}mbit"


def table_of_times(runs: Runs, steps: int, seeds: Sequence[int]) -> str:
    link = slow_link(runs)
    cases = [(method, each) for method in (TORCH, QUANTIZED) for each in (FAST, link)]
    turns = [{case: runs.timed(*case, turn).step_seconds for case in cases} for turn in range(1, 1 + TURNS)]
    seconds = {case: median(turn[case] for turn in turns) for case in cases}
    lr = best_rate(lambda rate: runs.loss(TORCH, steps, rate, [TUNING_SEED]), FIRST_RATE)
    half, whole = (runs.loss(TORCH, each, lr, seeds) for each in (steps // 2, steps))
    lines = []
    for method in (TORCH, QUANTIZED):
        loss = runs.loss(method, steps, lr, seeds)
        free, slow = seconds[method, FAST], seconds[method, link]
        sooner = seconds[TORCH, link] / (slow * more_steps(half, whole, loss))
        lines.append([method, f"{loss:.3f}", f"{free:.2f} s", f"{slow:.2f} s", f"{1 - free / slow:.0%}", f"{sooner:.2f}"])
    return markdown(["method", "loss", "step on a fast link", f"on {link}", "waiting", "times as soon at torch's loss"], lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["bits", "time"])
    parser.add_argument("--hosts", type=int, nargs="+", default=[2, 3, 4], help="for the bits; the time is that of two")
    parser.add_argument("--steps", type=int, default=64)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--folder", type=Path, default=ROOT / "runs" / "full_shard")
    options = parser.parse_args()

    def work(network: Network) -> None:
        runs = Runs(network, options.folder)
        if options.what == "bits":
            print(table_of_bits(runs, options.hosts))
        else:
            print(table_of_times(runs, options.steps, range(options.seeds)))

    options.folder.mkdir(parents=True, exist_ok=True)
    return with_hosts(max(options.hosts), work)


if __name__ == "__main__":
    sys.exit(main())
