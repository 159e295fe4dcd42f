"""How many bits leave the hosts of a full shard, and how soon does a fine-tuning reach its loss on a slow link? It needs root.

    sudo env PYTHONPATH=.venv-deepspeed/0.20.4 python -m simulations.benchmarks.full_shard.link bits [--hosts 2 3 4]
    sudo env PYTHONPATH=.venv-deepspeed/0.20.4 python -m simulations.benchmarks.full_shard.link time [--libraries FSDP2 ZeRO-3]

Emulated hosts of two processes run `fsdp_program.py` or `deepspeed_program.py`, alone and under `disttrain attach`. Both
fine-tune the model of `pretraining.py` at a usual rate, which is not tuned.

For the time, the link is chosen so that the library alone waits for 95 % of a step. Its losses come from whole runs on a fast
link, and its step from short ones, because its bytes are the same in every step. Ours are not, so we make whole runs on the slow
link. A method that ends behind the library needs more steps, by the slope between the library's losses with all steps and with
half. Runs that the folder has already are not repeated.

The quantizers of ZeRO++ are CUDA kernels. So it is estimated by its bytes, as if they took no time and did not change the loss.
"""

import argparse
import json
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import NamedTuple

from disttrain.cli.emulation.network import Network
from simulations.benchmarks.full_shard.emulated_hosts import FAST, Measured, measure, torchrun, with_hosts
from simulations.benchmarks.full_shard.pretraining import pretrained
from simulations.shared.gain import more_steps
from simulations.shared.places import ROOT
from simulations.shared.tables import markdown

FSDP = ("-m", "simulations.benchmarks.full_shard.fsdp_program")
DEEPSPEED = ("-m", "simulations.benchmarks.full_shard.deepspeed_program")
LIBRARIES = {"FSDP2": FSDP, "ZeRO-2": (*DEEPSPEED, "--stage=2"), "ZeRO-3": (*DEEPSPEED, "--stage=3")}
ALONE, QUANTIZED = "alone", "`quantized`"
METHODS = {ALONE: "", "`ddp_cast`": "strategy.name=ddp_cast", QUANTIZED: "strategy.name=quantized"}
HOSTS = PER_HOST = 2
SHORT_STEPS = 6
WAITING = 0.95
BITS_OF_ZERO_PLUS_PLUS = 8 * (HOSTS * PER_HOST - 1) / (HOSTS * PER_HOST) + 4 * (HOSTS - 1) / HOSTS
"""One gather in 8 bits around a ring of all processes, and the host's sums in 4 bits to their owners; without the scales."""


class Runs(NamedTuple):
    network: Network
    folder: Path
    library: str

    def run(self, method: str, steps: int, link: str = FAST, seed: int = 0, hosts: int = HOSTS) -> Measured:
        settings = METHODS[method].split()
        words = [f"--steps={steps}", f"--seed={seed}"]
        path = self.folder / f"{' '.join([self.library, *settings, f'hosts={hosts}', link, *words])}.json"
        if not path.exists():
            attach = [sys.executable, "-m", "disttrain", "attach", *settings] if settings else []
            program = [*LIBRARIES[self.library], str(pretrained(self.folder)), *words]
            path.write_text(json.dumps(measure(self.network, hosts, link, [*attach, *torchrun(hosts, PER_HOST), *program])))
        return Measured(*json.loads(path.read_text()))


def printed(measured: Measured, name: str) -> float:
    [line] = [line for line in measured.lines if line.startswith(name)]
    return float(line.split()[1])


def bits_of(measured: Measured) -> float:
    """Returns the bits that leave a host for each parameter and step."""
    return 8 * measured.step_bytes / printed(measured, "parameters")


def rows_of_bits(runs: Runs, hosts: Sequence[int], steps: int) -> Iterator[list[str]]:
    for method in METHODS:
        yield [runs.library, method, *(f"{bits_of(runs.run(method, steps, hosts=each)):.2f}" for each in hosts)]


def slow_link(on_link: Callable[[str], Measured], free: Measured, waiting: float) -> str:
    """Takes the link that a program's bytes ask for, and corrects it once by the waiting that they really cause."""
    wanted_seconds = free.step_seconds * waiting / (1 - waiting)
    megabits = round(8 * free.step_bytes / wanted_seconds / 1e6, 2)
    waited_seconds = on_link(f"{megabits}mbit").step_seconds - free.step_seconds
    return f"{megabits * waited_seconds / wanted_seconds:.2f}mbit"


def rows_of_times(runs: Runs, steps: int, seeds: Sequence[int]) -> Iterator[list[str]]:
    alone = [runs.run(ALONE, steps, seed=seed) for seed in seeds]
    free = sorted(alone, key=lambda each: each.step_seconds)[len(alone) // 2]
    link = slow_link(lambda link: runs.run(ALONE, SHORT_STEPS, link), free, WAITING)
    slow_seconds = runs.run(ALONE, SHORT_STEPS, link, seed=1).step_seconds
    whole = fmean(printed(each, "loss") for each in alone)
    half = fmean(printed(runs.run(ALONE, steps // 2, seed=seed), "loss") for seed in seeds)

    def row(method: str, bits: float, loss: float, seconds: float) -> list[str]:
        sooner = slow_seconds / (seconds * more_steps(half, whole, loss))
        times = [f"{seconds:.2f} s", f"{1 - free.step_seconds / seconds:.0%}", f"{sooner:.1f}"]
        return [f"{runs.library} on {link}", method, f"{bits:.2f}", f"{loss:.4f}", *times]

    yield row(ALONE, bits_of(free), whole, slow_seconds)
    ours = [runs.run(QUANTIZED, steps, link, seed) for seed in seeds]
    loss = fmean(printed(each, "loss") for each in ours)
    yield row(QUANTIZED, fmean(map(bits_of, ours)), loss, median(each.step_seconds for each in ours))
    if runs.library == "ZeRO-3":
        waiting = (slow_seconds - free.step_seconds) * BITS_OF_ZERO_PLUS_PLUS / bits_of(free)
        yield row("ZeRO++, by its bytes", BITS_OF_ZERO_PLUS_PLUS, whole, free.step_seconds + waiting)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["bits", "time"])
    parser.add_argument("--libraries", nargs="+", choices=LIBRARIES, default=["FSDP2", "ZeRO-3"])
    parser.add_argument("--hosts", type=int, nargs="+", default=[HOSTS], help="for the bits; the time is that of two")
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--folder", type=Path, default=ROOT / "runs" / "full_shard")
    options = parser.parse_args()

    def work(network: Network) -> None:
        all_runs = [Runs(network, options.folder, library) for library in options.libraries]
        if options.what == "bits":
            heads = [f"bits on {each} hosts" for each in options.hosts]
            rows = [row for runs in all_runs for row in rows_of_bits(runs, options.hosts, options.steps)]
        else:
            heads = ["bits for each parameter", "loss", "step", "not computing", "times as soon at the library's loss"]
            rows = [row for runs in all_runs for row in rows_of_times(runs, options.steps, range(options.seeds))]
        print(markdown(["library", "method", *heads], rows))

    options.folder.mkdir(parents=True, exist_ok=True)
    return with_hosts(max(HOSTS, *options.hosts), work)


if __name__ == "__main__":
    sys.exit(main())
