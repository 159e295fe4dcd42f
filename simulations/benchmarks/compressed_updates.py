"""Error feedback on the optimizer's update instead of on gradients: how near to DDP, at which share of its bytes?

    python -m simulations.benchmarks.compressed_updates [--steps 500] [--seeds 1] [--budget 90] [--folder runs/compressed_updates]

Runs `disttrain compare` on the quickstart, with AdamW and with Muon: `local_sgd` with a compressor for what a round has changed.
Trainings that the folder has already are not repeated. The budget is in minutes.
"""

import argparse
from pathlib import Path

from simulations.shared.comparisons import compare
from simulations.shared.places import ROOT
from simulations.shared.quickstart import OPTIMIZERS, STEPS


def sparse(period: int, kept: int, values: str) -> str:
    """Returns the row that sends the largest ``kept`` of every 256 entries."""
    settings = {"name": "block_top_k", "block": 256, "ratio": kept / 256, "values": values}
    return f"local_sgd period={period} " + " ".join(f"compressor.{key}={value}" for key, value in settings.items())


ROWS = (  # in the order of their importance
    sparse(8, 24, "bf16"),
    sparse(4, 24, "int8"),
    "local_sgd period=16 compressor.name=int8",
    sparse(2, 12, "int8"),
    sparse(1, 3, "bf16"),
    "local_sgd period=8",
)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=STEPS)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--budget", type=float, default=90.0)
    parser.add_argument("--folder", type=Path, default=ROOT / "runs" / "compressed_updates")
    options = parser.parse_args()
    budget = f"{options.budget / len(OPTIMIZERS):f}min"
    for optimizer, settings in OPTIMIZERS.items():
        arguments = "--keep-rate", "--steps", options.steps, "--seeds", options.seeds, "--budget", budget
        compare("quickstart.yaml", options.folder / optimizer, ROWS, *arguments, *settings)


if __name__ == "__main__":
    main()
