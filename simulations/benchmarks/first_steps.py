"""The first steps of a small model under every strategy: who falls behind if nothing but ``strategy.name`` is changed?

    python -m simulations.benchmarks.first_steps [--steps 200] [--workers 2] [--seeds 1] [--optimizers adamw muon]
        [--strategies co2 ...]

Runs `disttrain compare` on a CNN for handwritten digits, with every optimizer at its default learning rate. Then it names the
strategies that end more than 0.25 above ``ddp`` and do not warn when a run begins, as they have to. The budget is in minutes.
"""

import argparse
import math
import tempfile
from pathlib import Path
from typing import Any

from disttrain.optim import optimizers
from disttrain.strategies import strategies
from simulations.shared.comparisons import compare

MODEL = ("model.name=cnn", "model.channels=[16,32]")
FAR = 0.25
"""Nats above ``ddp`` from which a strategy has to warn."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--optimizers", nargs="+", default=["adamw", "muon"])
    names = [name for name in strategies.names() if name not in ("auto", "one_byte")]
    parser.add_argument("--strategies", nargs="+", default=names, choices=names)
    parser.add_argument("--budget", type=float, default=30, help="minutes")
    options = parser.parse_args()
    arguments = ["--keep-rate", "--steps", options.steps, "--workers", options.workers, "--seeds", options.seeds]
    arguments += ["--budget", f"{options.budget / len(options.optimizers):f}min", *MODEL]
    for optimizer in options.optimizers:
        with tempfile.TemporaryDirectory() as folder:
            at_its_defaults = f"optimizer={optimizers[optimizer].model_validate({}).model_dump_json()}"
            rows = compare("digits.yaml", Path(folder), options.strategies, *arguments, at_its_defaults)["rows"]
        print(f"far behind with {optimizer}, and silent: {', '.join(behind_in_silence(rows)) or 'none'}\n", flush=True)


def behind_in_silence(rows: list[dict[str, Any]]) -> list[str]:
    """Returns the names of the strategies among a comparison's rows that diverge or end far behind, and have no warning."""
    _, ddp, *others = rows
    losses = {row["name"]: math.inf if row["status"] == "diverged" else row["loss"] for row in others if not row["warnings"]}
    return [name for name, loss in losses.items() if None not in (loss, ddp["loss"]) and loss > ddp["loss"] + FAR]


if __name__ == "__main__":
    main()
