"""How many bits leave a host under DeepSpeed's ZeRO, and how soon do four bits reach its loss on a slow link? It needs root.

    sudo env PYTHONPATH=.venv-deepspeed/0.20.4 python -m simulations.benchmarks.full_shard.zero_link bits
    sudo env PYTHONPATH=.venv-deepspeed/0.20.4 python -m simulations.benchmarks.full_shard.zero_link time [--stages 2 3]

Two emulated hosts of two processes run `deepspeed_program.py`, alone and under `disttrain attach`. The method is that of
`link.py`. Alone, the stages differ only by rounding, so they share the search of rates and the losses.

Of ZeRO++, only the second partition of the weights (hpZ) runs on CPUs. Its quantizers are CUDA kernels. The whole of it is
estimated by its bytes, as if quantizing took no time and did not change the loss.
"""

import argparse
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median

from disttrain.tools.emulation.network import Network
from simulations.benchmarks.full_shard.emulated_hosts import FAST, with_hosts
from simulations.benchmarks.full_shard.link import QUANTIZED, TORCH, Runs, bits_of, slow_link
from simulations.shared.gain import more_steps
from simulations.shared.learning_rates import TUNING_SEED, best_rate
from simulations.shared.places import ROOT
from simulations.shared.tables import markdown

HOSTS = PER_HOST = 2
ALONE = TORCH
"""To `link.py`, this is the program without disttrain."""
SHORT_STEPS, TURNS = 8, 3
FIRST_RATE = 1e-3
BITS_OF_ZERO_PLUS_PLUS = 8 * (HOSTS * PER_HOST - 1) / (HOSTS * PER_HOST) + 4 * (HOSTS - 1) / HOSTS
"""One gather in 8 bits around a ring of all processes, and the host's sums in 4 bits to their owners; without the scales."""


def runs_of(network: Network, folder: Path, stage: int, hpz: int = 1) -> Runs:
    program = ("-m", "simulations.benchmarks.full_shard.deepspeed_program", f"--stage={stage}", f"--hpz={hpz}")
    own = folder / f"stage={stage} hpz={hpz}"
    own.mkdir(parents=True, exist_ok=True)
    return Runs(network, own, program, SHORT_STEPS)


def table_of_bits(network: Network, folder: Path, stages: Sequence[int]) -> str:
    lines = []
    for stage in stages:
        alone, ours = (bits_of(runs_of(network, folder, stage), method, HOSTS) for method in (ALONE, QUANTIZED))
        lines.append([f"ZeRO-{stage}", f"{alone:.2f}", f"{ours:.2f}", f"1/{alone / ours:.1f}"])
    lines.append(["ZeRO-3 with hpZ", f"{bits_of(runs_of(network, folder, 3, PER_HOST), ALONE, HOSTS):.2f}", "", ""])
    lines.append(["ZeRO++, by arithmetic", f"{BITS_OF_ZERO_PLUS_PLUS:.2f}", "", ""])
    return markdown(["bits for each parameter and step", "DeepSpeed alone", QUANTIZED, "share"], lines)


def table_of_times(network: Network, folder: Path, stages: Sequence[int], steps: int, seeds: Sequence[int]) -> str:
    first = runs_of(network, folder, stages[0])
    lr = best_rate(lambda rate: first.loss(ALONE, steps, rate, [TUNING_SEED]), FIRST_RATE)
    half, whole = (first.loss(ALONE, each, lr, seeds) for each in (steps // 2, steps))
    lines = []
    for stage in stages:
        runs = runs_of(network, folder, stage)
        link = slow_link(runs)
        loss = runs.loss(QUANTIZED, steps, lr, seeds)
        rows = list(timed_rows(runs, runs_of(network, folder, 3, PER_HOST) if stage == 3 else None, link))
        for name, free, slow in rows:
            its_loss = loss if name == QUANTIZED else whole
            sooner = rows[0][2] / (slow * more_steps(half, whole, its_loss))
            seconds = [f"{free:.2f} s", f"{slow:.2f} s", f"{1 - free / slow:.0%}"]
            lines.append([f"ZeRO-{stage} on {link}", name, f"{its_loss:.3f}", *seconds, f"{sooner:.2f}"])
    return markdown(["", "method", "loss", "step on a fast link", "on the slow one", "waiting", "times as soon"], lines)


def timed_rows(runs: Runs, with_hpz: Runs | None, link: str) -> Iterator[tuple[str, float, float]]:
    """Yields each method's name, and its steps on a fast link and on the slow one. DeepSpeed alone comes first."""
    methods = {"DeepSpeed alone": (runs, ALONE), QUANTIZED: (runs, QUANTIZED)}
    if with_hpz is not None:
        methods["hpZ"] = (with_hpz, ALONE)
    turns = [
        {
            (name, each): its.timed(method, each, turn).step_seconds
            for name, (its, method) in methods.items()
            for each in (FAST, link)
        }
        for turn in range(1, 1 + TURNS)
    ]
    rows = [(name, *(median(turn[name, each] for turn in turns) for each in (FAST, link))) for name in methods]
    yield from rows
    if with_hpz is not None:
        _, free, slow = rows[0]
        yield "ZeRO++, by its bytes", free, free + (slow - free) * BITS_OF_ZERO_PLUS_PLUS / bits_of(runs, ALONE, HOSTS)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("what", choices=["bits", "time"])
    parser.add_argument(
        "--stages", type=int, nargs="+", choices=(1, 2, 3), help="default: all for the bits, and 2 and 3 for the time"
    )
    parser.add_argument("--steps", type=int, default=48)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--folder", type=Path, default=ROOT / "runs" / "zero")
    options = parser.parse_args()

    def work(network: Network) -> None:
        if options.what == "bits":
            print(table_of_bits(network, options.folder, options.stages or (1, 2, 3)))
        else:
            print(table_of_times(network, options.folder, options.stages or (2, 3), options.steps, range(options.seeds)))

    return with_hosts(HOSTS, work)


if __name__ == "__main__":
    sys.exit(main())
