"""Memory of a step of preference training at a large vocabulary, with all logits at once and with some at a time.

    python -m simulations.benchmarks.preference_memory [--vocabulary 151936] [--tokens 512] [--losses dpo tdpo]

One pair of answers and a narrow PLM, so that logits need nearly all of the memory. What is measured is by how much the process
grows within a forward and backward pass. Linux only.
"""

import argparse
import gc

import torch

from disttrain.tasks.data.base import CERTAIN, PairTask
from disttrain.tasks.models.plm import PlmConfig
from disttrain.tasks.objectives import Preference, preference
from disttrain.tasks.objectives.preference_losses import preference_losses
from simulations.shared.resident_memory import CLEAR, resident

AT_ONCE = {"all": 2**62, "some": preference.LOGITS_AT_ONCE}


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--vocabulary", type=int, default=151_936)
    parser.add_argument("--tokens", type=int, default=512, help="in an answer")
    parser.add_argument("--losses", nargs="+", default=["dpo", "tdpo"], choices=preference_losses.names())
    options = parser.parse_args()
    torch.set_num_threads(1)
    print(f"{'loss':<10} {'all logits at once':>18} {'some at a time':>15} {'ratio':>6}")
    for loss in options.losses:
        whole, parts = (grown(loss, options.vocabulary, options.tokens, at_once) for at_once in AT_ONCE.values())
        print(f"{loss:<10} {whole / 1e9:>15.2f} GB {parts / 1e9:>12.2f} GB {parts / whole:>6.2f}", flush=True)


def grown(loss: str, vocabulary: int, tokens: int, at_once: int) -> int:
    """The bytes that a forward and backward pass needs, with ``at_once`` logits at a time."""
    preference.LOGITS_AT_ONCE = at_once
    model = PlmConfig(width=64, layers=1, heads=4).build(PairTask(vocabulary, tokens))
    objective = Preference(loss={"name": loss}).begin(model)
    inputs = torch.randint(vocabulary, (1, 2, tokens))
    targets = torch.cat([inputs, torch.full((1, 2, 1), CERTAIN)], -1)
    gc.collect()
    CLEAR.write_text("5")  # forgets the maximum so far
    before = resident("VmRSS")
    objective(model, inputs, targets).backward()
    return resident("VmHWM") - before


if __name__ == "__main__":
    main()
