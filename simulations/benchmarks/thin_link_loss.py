"""How far is thin_link behind ddp in loss, and at which share of its bytes?

    python -m simulations.benchmarks.thin_link_loss [--seeds 2] [--optimizer muon] [--workers 2]
        [strategy.period=4 training.steps=720 ...]

Runs `disttrain compare` on the whole quickstart, at its learning rate. Settings of the strategy are for thin_link, and all others
for every row. Trainings that runs/thin_link_loss has already are not repeated.
"""

import argparse
import shlex

from simulations.shared.comparisons import compare
from simulations.shared.places import ROOT
from simulations.shared.quickstart import OPTIMIZERS, STEPS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=2)
    parser.add_argument("--optimizer", choices=OPTIMIZERS, default="muon")
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("settings", nargs="*", metavar="setting")
    options = parser.parse_args()
    own = [each for each in options.settings if each.startswith("strategy.")]
    common = [*OPTIMIZERS[options.optimizer], *(each for each in options.settings if each not in own)]
    steps = next((each.partition("=")[2] for each in common if each.startswith("training.steps=")), STEPS)
    arguments = "--keep-rate", "--steps", steps, "--seeds", options.seeds, "--workers", options.workers
    compare("quickstart.yaml", ROOT / "runs" / "thin_link_loss", [shlex.join(["thin_link", *own])], *arguments, *common)


if __name__ == "__main__":
    main()
