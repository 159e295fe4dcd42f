"""Is `disttrain plan` right? Compares its predicted time of a step with that of the same run over emulated links.

    sudo python -m simulations.checks.check_plan [--workers 2 4] [--bandwidths 1mbit 10mbit 100mbit]
        [--strategies ddp thin_link …]

Prints every case, and the median and the worst error. With --folder, runs are kept there and not made again. All cases take about
ten minutes.

Compute is emulated too, so that there may be more workers than cores. But what a strategy itself computes is real, such as
compression. On one machine workers share the cores for it, as they would not on hosts of their own. The prediction allows for
that: with four workers on two cores, this time counts twice.
"""

import argparse
import math
import os
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from disttrain.cli.planning.choice import ForecastInputs, Worker, forecast, rehearsal_of
from disttrain.cli.planning.trial import Trial
from disttrain.config import dump, load_config
from disttrain.core.quantities import parse_bit_rate
from disttrain.recording.run_folder import read_metrics
from disttrain.strategies import StrategyConfig
from disttrain.strategies.auto.timeline import Link
from disttrain.worlds.process.start import available_cores, start_cpu
from disttrain.worlds.world import CPU
from simulations.shared.emulated_runs import EMULATE, EmulatedRun, verdict

# 0.44 MB of gradients.
CONFIG = """
model: {name: plm, width: 64, layers: 2, heads: 2}
data: {name: python_source, sequence_length: 32, max_bytes: 400kB, validation_ratio: 0.2}
optimizer: {name: sgd, lr: 0.1}
training: {batch_size: 8, validate_every: 0, validation_batches: 1}
checkpoint: {every: 0}
recording: {report: false}
launch: {threads: 1, backend: gloo, interface: eth0, emulated_step_time: 50ms}
"""
STRATEGIES = {
    "ddp": [],
    "ddp_cast": [],
    "compressed": [],
    "local_sgd": ["strategy.period=8"],
    "streaming_diloco": ["strategy.period=9"],
    "co2": ["strategy.period=8", "strategy.warmup_rounds=0"],
    "thin_link": [],
    "dpsgd": [],
}
RECORDS, RECORD_SECONDS = 7, 0.5
"""A run's records, of which the first and the last are not counted, and how long one lasts at least."""
MEDIAN, WORST = 0.08, 0.2


def main() -> None:
    """Predicts, emulates and compares."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=int, nargs="+", default=[2, 4])
    parser.add_argument("--bandwidths", nargs="+", default=["1mbit", "10mbit", "100mbit"])
    parser.add_argument("--strategies", nargs="+", default=list(STRATEGIES), choices=list(STRATEGIES))
    parser.add_argument("--folder", type=Path, help="where runs are kept; default: a temporary folder")
    options = parser.parse_args()
    start_cpu(threads=1, local_world_size=1)
    errors = []
    print(f"{'workers':>7} {'link':>8}  {'strategy':<17} {'predicted':>11} {'emulated':>11} {'error':>6}")
    with tempfile.TemporaryDirectory() as temporary:
        for workers in options.workers:
            for bandwidth in options.bandwidths:
                folder = (options.folder or Path(temporary)).resolve() / f"{workers}-{bandwidth}"
                errors += compare(folder, workers, bandwidth, options.strategies)
    median, worst = statistics.median(errors), max(errors)
    passed = median <= MEDIAN and worst <= WORST
    verdict(passed, f"error: median {median:.1%} (at most {MEDIAN:.0%}), worst {worst:.1%} (at most {WORST:.0%})")


def compare(folder: Path, workers: int, bandwidth: str, strategies: Sequence[str]) -> list[float]:
    """Prints the strategies' times of a step over one link; returns the predictions' errors."""
    folder.mkdir(parents=True, exist_ok=True)
    base, link = folder / "base.yaml", Link(parse_bit_rate(bandwidth), measured=False)
    base.write_text(CONFIG)
    trial = Trial(load_config(base).config, workers, CPU)
    compute, predicted, new = trial.median_seconds(), {}, []
    for strategy in strategies:
        settings = [f"strategy.name={strategy}", *STRATEGIES[strategy]]
        config = load_config(base, settings).config.strategy
        predicted[strategy] = predict(config, workers, compute, trial, link)
        period = config.build().period
        every = period * math.ceil(RECORD_SECONDS / period / predicted[strategy])
        settings += [f"training.steps={RECORDS * every}", f"recording.log_every={every}", f"run.directory={folder / strategy}"]
        if not (folder / strategy / "summary.json").exists():
            new.append(folder / f"{strategy}.yaml")
            new[-1].write_text(dump(load_config(base, settings).config))
    if new:
        emulate(folder, workers, bandwidth, new)
    return [show(workers, bandwidth, folder / strategy, seconds) for strategy, seconds in predicted.items()]


def predict(config: StrategyConfig, workers: int, compute: float, trial: Trial, link: Link) -> float:
    """Returns the seconds of a step, on this machine."""
    layout = trial.attached.strategy.layout
    waiting_for_cores = rehearsal_of(config, layout, workers).own_seconds * max(0.0, workers / available_cores() - 1)
    return forecast(
        config, ForecastInputs(layout, (Worker(compute + waiting_for_cores, link),) * workers, is_here=True)
    ).step_seconds


def emulate(folder: Path, workers: int, bandwidth: str, configs: Sequence[Path]) -> None:
    """Trains the configs one after another over the same links."""
    script, options = Path(__file__).with_name("in_turn.py"), ["--workers", str(workers), "--bandwidth", bandwidth]
    command = [*EMULATE, str(script), *options, *map(str, configs), f"run.directory={folder / 'emulation'}"]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{' '.join(command)}\n{done.stdout}{done.stderr}ended with code {done.returncode}")


def show(workers: int, bandwidth: str, run: Path, predicted: float) -> float:
    """Prints a case; returns the prediction's error."""
    emulated = EmulatedRun(list(read_metrics(run / "metrics.jsonl")), {}, []).step_seconds
    error = abs(predicted / emulated - 1)
    print(f"{workers:>7} {bandwidth:>8}  {run.name:<17} {predicted * 1e3:>8,.1f} ms {emulated * 1e3:>8,.1f} ms {error:>6.1%}",
          flush=True)  # fmt: skip
    return error


if __name__ == "__main__":
    if os.geteuid() != 0:
        sys.exit("check_plan.py: needs root, as `disttrain emulate` does")
    main()
