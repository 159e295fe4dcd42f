"""What a round of thin_link costs one of two workers, in copies of the model. Two minutes at most.

    python -m simulations.benchmarks.bench_round [--width 768] [--fragments 1] [--rounds 7] [--profile]

The model has the shapes of a transformer: 67 M parameters at the default width, 17 M at 384. A round is all that the strategy
does on one core: the delta, error feedback, signs, the mean of two payloads, and the landing. The peer is an echo, so nothing
is sent. Each round is followed by a copy of the model into memory that is there. Times are the processor's, and a figure is the
median of the rounds' own ratios. The first round is told apart, because it also notes which entries have changed.

Steps change the weights by noise, so a few changes cancel by chance, as in training. In the second case, half of the embedding's
rows never change, as those of unseen tokens. The checksum of the anchor shows whether a change of the code has kept the bits.

There is no optimizer, and so neither the momentum pull nor the isotropic step, which cost matrix products.
"""

import argparse
import cProfile
import pstats
import statistics
import time
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from disttrain.parameters import Layout, Unit, checksum
from disttrain.process.start import keep_freed_memory
from disttrain.strategies import Strategy, ThinLinkConfig
from disttrain.worlds.stacked_world import StackedLane
from disttrain.worlds.world import Lane

BLOCKS, TOKENS_PER_WIDTH = 6, 42
CASES = {"all entries change": 0.0, "half of the tokens are unseen": 0.5}


class Echo(StackedLane):
    """The first of two workers. The other one sends whatever this one sends."""

    def __init__(self) -> None:
        super().__init__(torch.tensor([0]), torch.tensor([0]), debug=False)
        self.size = 2

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        return Echo()

    def _gather(self, x: Tensor) -> Tensor:
        return torch.cat([x, x])[None]


def transformer(width: int) -> Layout:
    shapes: dict[str, tuple[int, ...]] = {"embedding": (TOKENS_PER_WIDTH * width, width)}
    for block in range(BLOCKS):
        matrices = {"qkv": (3 * width, width), "out": (width, width), "up": (4 * width, width), "down": (width, 4 * width)}
        shapes |= {f"blocks.{block}.{name}": shape for name, shape in matrices.items()}
        shapes |= {f"blocks.{block}.norm_{number}": (width,) for number in range(2)}
    units, offset = [], 0
    for name, shape in shapes.items():
        units.append(Unit(name, shape, offset))
        offset += units[-1].numel
    return Layout(tuple(units), offset)


def seconds_of(function: Callable[[], object]) -> float:
    start = time.process_time()
    function()
    return time.process_time() - start


def round_seconds(strategy: Strategy, change: Callable[[], object], profile: cProfile.Profile | None) -> float:
    """Makes the steps of a round, and returns the time that the strategy took in them."""

    def step() -> None:
        strategy.before_step()
        strategy.after_step()

    seconds = 0.0
    for _ in range(strategy.period):
        if strategy.steps == 0:  # type: ignore[attr-defined]
            strategy.before_step()
        change()
        seconds += seconds_of(step if profile is None else lambda: profile.runcall(step))
    return seconds


def measure(layout: Layout, num_fragments: int, unseen_ratio: float, num_rounds: int, profile: cProfile.Profile | None) -> str:
    generator = torch.Generator().manual_seed(0)
    x = torch.empty(1, layout.d).normal_(std=0.02, generator=generator)
    copy, noise = x.clone(), torch.empty(layout.d + 2**16).normal_(std=3e-4, generator=generator)
    embedding = layout.units[0]
    unseen = (torch.rand(embedding.shape[0], generator=generator) < unseen_ratio).nonzero()[:, 0]
    unseen_rows = embedding.of(x[0])[unseen]

    def change() -> None:
        start = int(torch.randint(2**16, (), generator=generator))
        x.add_(noise[start : start + layout.d])
        embedding.of(x[0])[unseen] = unseen_rows

    strategy = ThinLinkConfig(period=8, fragments=num_fragments).build()
    strategy.begin(x, layout, Echo())
    rounds, copies = [], []
    for number in range(1 + num_rounds):
        rounds.append(round_seconds(strategy, change, profile if number else None))
        copies.append(seconds_of(lambda: copy.copy_(x)))
    first, *later = (each / copied for each, copied in zip(rounds, copies, strict=True))
    nanoseconds = 1e9 * statistics.median(rounds[1:]) / layout.d
    return (
        f"{statistics.median(later):.1f} copies ({min(later):.1f} to {max(later):.1f}; {nanoseconds:.2f} ns for each parameter), "
        f"the first round {first:.0f}; checksum {checksum(strategy.evaluation())}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=768)
    parser.add_argument("--fragments", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--profile", action="store_true", help="print where the time goes")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    keep_freed_memory()  # as a worker does
    layout = transformer(arguments.width)
    print(f"{layout.d / 1e6:.1f} M parameters")
    for case, unseen_ratio in CASES.items():
        profile = cProfile.Profile(time.process_time) if arguments.profile else None
        print(f"{case}: {measure(layout, arguments.fragments, unseen_ratio, arguments.rounds, profile)}", flush=True)
        if profile is not None:
            pstats.Stats(profile).sort_stats("tottime").print_stats(18)


if __name__ == "__main__":
    main()
