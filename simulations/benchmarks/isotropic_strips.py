"""How much of the isotropic step's gain in loss remains if it takes matrices in strips?

    python -m simulations.benchmarks.isotropic_strips [optimizer.lr=1e-3 ...] [--width 128] [--strips 16 ...] [--seeds 0 1 2]

Two simulated workers train a PLM with AdamW, under thin_link in 8 fragments and rounds of 8. The baseline has the outer step
that Muon would get, which is not isotropic. No setting is tuned for any row. Four minutes.
"""

import argparse
import io
import math
import statistics
import sys
import tempfile
from contextlib import redirect_stdout
from pathlib import Path
from unittest.mock import patch

from disttrain.strategies.thin_link import defaults
from simulations.shared.tables import markdown
from simulations.shared.trainings import Task, simulate

TASK = Task("plm", "quickstart.yaml", 2, "loop", ())
SETTINGS = (
    *("model.layers=2", "data.sequence_length=32", "optimizer.name=adamw", "optimizer.lr=2e-3"),
    *("strategy.name=thin_link", "strategy.period=8", "strategy.fragments=8", "strategy.reducer=gather"),
    *("training.steps=320", "training.validate_every=0", "training.validation_batches=48"),
    *("checkpoint.every=0", "launch.threads=1"),
)
NOT_ISOTROPIC = (
    f"strategy.outer_lr={2**defaults.LR_EXPONENT_IN_FRAGMENTS}",
    f"strategy.outer_momentum={defaults.OUTER_MOMENTUM}",
)


def loss_of(settings: list[str], strip_width: int | None) -> float:
    by_key = {setting.partition("=")[0]: setting for setting in (*SETTINGS, *settings)}
    with tempfile.TemporaryDirectory() as folder, patch.object(defaults, "STRIP_WIDTH", strip_width):
        with redirect_stdout(io.StringIO()):
            summary = simulate(TASK, [*by_key.values(), f"run.directory={folder}"], Path(folder))
        return float(summary.get("validation_loss", math.inf))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=128)
    parser.add_argument("--strips", type=int, nargs="+", default=[16])
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("settings", nargs="*")
    options = parser.parse_args()
    cases: dict[str, tuple[tuple[str, ...], int | None]] = {"none": (NOT_ISOTROPIC, None), "whole matrices": ((), None)}
    cases |= {f"strips of {width}": ((), width) for width in options.strips}
    losses: dict[str, list[float]] = {case: [] for case in cases}
    for seed in options.seeds:
        common = [f"model.width={options.width}", f"training.seed={seed}", *options.settings]
        for case, (settings, strip_width) in cases.items():
            losses[case].append(loss_of([*common, *settings], strip_width))
            print(f"seed {seed}, {case}: {losses[case][-1]:.4f}", file=sys.stderr, flush=True)
    means = {case: statistics.mean(each) for case, each in losses.items()}
    rows = [[case, f"{loss:.3f}", f"{means['none'] - loss:.3f}"] for case, loss in means.items()]
    print(markdown(["isotropic step", "loss", "gain"], rows))


if __name__ == "__main__":
    main()
