"""Does auto keep workers computing at any budget? Runs it over emulated links, with emulated steps and real exchanges.

    sudo python -m simulations.checks.check_auto [--budgets 0.005 0.03 0.13 32] [--change 0.5]

A budget is in bits for each parameter and step. Prints what auto has chosen, and the share of the time that worker 0 computed,
from the choice to the last record but one. With --change, the bandwidth is multiplied by that after two rounds, and the last
rounds count. All budgets together take about two minutes, and nothing else should run meanwhile.
"""

import argparse
import itertools
import math
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from disttrain.cli.emulation.network import LEAST
from disttrain.core.quantities import format_bit_rate
from disttrain.recording.run_folder import read_metrics
from disttrain.tasks.data.base import TokenTask
from disttrain.tasks.models.base import num_trainable
from disttrain.tasks.models.plm import PlmConfig
from simulations.shared.emulated_runs import EMULATE, verdict

CONFIG = """
model: {name: plm, layers: 4, heads: 4}
data: {name: python_source, sequence_length: 32, max_bytes: 400kB, validation_ratio: 0.2}
optimizer: {name: sgd, lr: 0.1}
strategy: {name: auto}
training: {batch_size: 8, validate_every: 0, validation_batches: 1}
checkpoint: {every: 0}
recording: {report: false, log_every: 4}
"""
STEP_SECONDS = 0.1
LEAST_STEPS = 100
LEAST_COMPUTING = 0.95


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--budgets", type=float, nargs="+", default=[0.005, 0.03, 0.13, 32])
    parser.add_argument("--change", type=float, help="a factor for the bandwidth, in mid-run")
    options = parser.parse_args()
    shares = []
    for budget in options.budgets:
        with tempfile.TemporaryDirectory() as folder:
            shares.append(computing(Path(folder), budget, options.change))
    verdict(
        min(shares) >= LEAST_COMPUTING, f"workers compute at least {min(shares):.1%} of the time (goal: {LEAST_COMPUTING:.0%})"
    )


def computing(folder: Path, budget: float, change: float | None) -> float:
    """Makes a run, prints it, and returns the share of the time without waiting."""
    width = next(each for each in itertools.count(64, 16) if bits_of(budget * min(1, change or 1), each) >= LEAST)
    bandwidth, period = format_bit_rate(bits_of(budget, width)), max(8, math.ceil(1.3 / budget))
    steps, first, events = max(LEAST_STEPS, 3 * period // 2), 8, []
    if change is not None:
        later = format_bit_rate(bits_of(budget * change, width))
        (folder / "events.yaml").write_text(f"- {{at: {2 * period * STEP_SECONDS:.1f}s, bandwidth: {later}}}")
        longer = math.ceil(period / min(1, change))
        first, events = 6 * period, ["--events", str(folder / "events.yaml")]
        steps = first + max(LEAST_STEPS, 2 * longer)
    (folder / "config.yaml").write_text(CONFIG)
    options = ["--workers", "2", "--bandwidth", bandwidth, "--step-time", f"{STEP_SECONDS}s", f"model.width={width}", *events]
    command = [*EMULATE, str(folder / "config.yaml"), *options, f"training.steps={steps}", f"run.directory={folder / 'run'}"]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{' '.join(command)}\n{done.stdout}{done.stderr}ended with code {done.returncode}")
    start, *_, end, _ = (record for record in read_metrics(folder / "run" / "metrics.jsonl") if record["step"] >= first)
    share = float(1 - (end["exposed_seconds"] - start["exposed_seconds"]) / (end["seconds"] - start["seconds"]))
    print(f"budget {budget:g} ({bandwidth}): {share:.1%} computing in steps {start['step']} to {end['step']}")
    print(*(f"  {line}" for line in done.stdout.splitlines() if ": auto " in line), sep="\n", flush=True)
    return share


def bits_of(budget: float, width: int) -> int:
    """Returns the bits per second that give a model this budget. It is as small as can be, to need little of the processor."""
    parameters = num_trainable(PlmConfig(width=width, layers=4, heads=4).outline(lambda: TokenTask(256, 32)))
    return round(budget * parameters / STEP_SECONDS / 1000) * 1000


if __name__ == "__main__":
    if os.geteuid() != 0:
        sys.exit("check_auto.py: needs root, as `disttrain emulate` does")
    main()
