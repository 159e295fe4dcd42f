"""How long do two machines need over a thin link to reach the loss that ddp ends with?

    python -m simulations.benchmarks.thin_links [--seeds 1] [--methods ddp auto ...] [--bandwidths 1mbit ...]

Runs `disttrain compare` on the whole quickstart for each link, at its learning rate. Trainings that runs/thin_links has already
are not repeated, and only those of auto depend on the link.
"""

import argparse

from simulations.shared.comparisons import compare
from simulations.shared.places import ROOT
from simulations.shared.quickstart import STEPS

METHODS = {
    "ddp": "ddp",
    "ddp_cast": "ddp_cast",
    "diloco": "diloco period=30 outer_momentum=0.6",
    "power_sgd": "compressed compressor.name=power_sgd compressor.rank=4",
    "auto": "auto",
}
"""ddp_cast sends as much as torch's hooks for 16 bits. DiLoCo's settings are those published for Muon (arXiv 2505.23725)."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--methods", nargs="+", default=list(METHODS), choices=METHODS)
    parser.add_argument("--bandwidths", nargs="+", default=["100mbit", "10mbit", "1mbit"])
    parser.add_argument("--trained", nargs="+", help=argparse.SUPPRESS)  # still accepted; the folder says what is trained
    options = parser.parse_args()
    for link in options.bandwidths:
        arguments = "--keep-rate", "--steps", STEPS, "--seeds", options.seeds, "--link", link
        compare("quickstart.yaml", ROOT / "runs" / "thin_links", [METHODS[each] for each in options.methods], *arguments)


if __name__ == "__main__":
    main()
