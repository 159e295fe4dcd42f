"""Are the times of `disttrain compare` right? Runs each of its rows in real processes over emulated links.

    sudo python -m simulations.checks.check_compare [--bandwidths 100mbit 20mbit] [--steps 64] [--sleep 100ms] [a.b=c ...]

Two workers of one thread each train a PLM that is 64 wide, or what the settings make of the quickstart. The measured time leaves
out the start of the processes, validations and checkpoints. Nothing else should run meanwhile. The federated row is left out,
because `emulate` runs no server.

The predictions are for a host for each worker, but the cores of one machine may slow each other. With --sleep, forward and
backward sleep for that time, so that this hardly matters. Optimizers and strategies still compute.
"""

import argparse
import os
import tempfile
from pathlib import Path
from typing import Any

from disttrain.cli.planning.trial import Trial
from disttrain.config import amended, dump, load_config
from disttrain.recording.run_folder import read_metrics
from disttrain.worlds.process.start import start_cpu
from disttrain.worlds.world import CPU
from simulations.checks.check_plan import emulate
from simulations.shared.comparisons import compare
from simulations.shared.emulated_runs import verdict
from simulations.shared.places import CONFIGS

SETTINGS = ("model.width=64", "launch.threads=1", "launch.device=cpu")
WORST = 0.15


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bandwidths", nargs="+", default=["100mbit", "20mbit"])
    parser.add_argument("--steps", type=int, default=64)
    parser.add_argument("--sleep", metavar="TIME", help="emulate forward and backward by sleeping")
    parser.add_argument("--folder", type=Path, help="where runs are kept; default: a temporary folder")
    parser.add_argument("settings", nargs="*", metavar="setting")
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("it needs root, as `disttrain emulate` does")
    settings = list({each.partition("=")[0]: each for each in (*SETTINGS, *options.settings)}.values())
    sleeping = [f"launch.emulated_step_time={options.sleep}"] * bool(options.sleep)
    step_time = ["--step-time", f"{step_seconds([*settings, *sleeping]):.4f}s"] if sleeping else []
    errors = []
    with tempfile.TemporaryDirectory() as temporary:
        folder = (options.folder or Path(temporary)).resolve()
        for link in options.bandwidths:
            arguments = "--keep-rate", "--link", link, "--steps", options.steps, *step_time, *settings
            rows = [row for row in compare("quickstart.yaml", folder / "compare", [], *arguments)["rows"] if row["seconds"]]
            rows = [row for row in rows if load_config(row["config"]).config.federated is None]
            errors += emulated_errors(rows, folder / f"{link}-{options.sleep or 'computing'}", link, sleeping)
    verdict(max(errors) <= WORST, f"the worst error is {max(errors):.1%} (at most {WORST:.0%})")


def step_seconds(settings: list[str]) -> float:
    start_cpu(threads=1, local_world_size=1)
    return Trial(load_config(CONFIGS / "quickstart.yaml", settings).config, 2, CPU).median_seconds()


def emulated_errors(rows: list[dict[str, Any]], folder: Path, link: str, settings: list[str]) -> list[float]:
    """Runs and prints the rows; returns the errors of their predicted times."""
    folder.mkdir(parents=True, exist_ok=True)
    files = {row["name"]: folder / f"{row['name']}.yaml" for row in rows}
    for row in rows:
        own = [f"run.directory={folder / row['name']}", "launch.interface=eth0", "training.validate_every=0", *settings]
        files[row["name"]].write_text(dump(amended(load_config(row["config"]).config, own)))
    for workers in {row["workers"] for row in rows}:
        new = [row["name"] for row in rows if row["workers"] == workers and not (folder / row["name"]).exists()]
        if new:
            emulate(folder / f"{workers}-workers", workers, link, [files[name] for name in new])
    print(f"\n{'link':>8}  {'row':<13} {'predicted':>9} {'emulated':>9} {'error':>7}")
    errors = []
    for row in rows:
        *_, last = read_metrics(folder / row["name"] / "metrics.jsonl")
        seconds = last["seconds"] - last["evaluation_seconds"] - last["checkpoint_seconds"]
        errors.append(row["seconds"] / seconds - 1)
        print(f"{link:>8}  {row['name']:<13} {row['seconds']:>7.2f} s {seconds:>7.2f} s {errors[-1]:>+7.1%}", flush=True)
    return list(map(abs, errors))


if __name__ == "__main__":
    main()
