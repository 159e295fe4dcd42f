"""What a round of thin_link costs one of two workers, in copies of the model or as a share of its time. Two minutes at most.

    python -m simulations.benchmarks.bench_round [--width 768] [--fragments 1] [--rounds 7] [--profile]
    python -m simulations.benchmarks.bench_round --share [--width 2048] [--tokens 8192] [--rounds 2] [--whole] [--profile]

The model has the shapes of a transformer: 67 M parameters at the default width, 17 M at 384. A round is all that the strategy
does on one core: the delta, error feedback, signs, the mean of two payloads, and the landing. The peer is an echo, so nothing
is sent. Each round is followed by a copy of the model into memory that is there. Times are the processor's, and a figure is the
median of the rounds' own ratios. The first round is told apart, because it also notes which entries have changed.

Steps change the weights by noise, so a few changes cancel by chance, as in training. In the second case, half of the embedding's
rows never change, as those of unseen tokens. The checksum of the anchor shows whether a change of the code has kept the bits.

There is no optimizer, and so neither the momentum pull nor the isotropic step, which cost matrix products.

--share runs `auto` as it runs for AdamW, in rounds of 8 with the isotropic step, on two blocks of a transformer. It also times
one block's forward and backward pass over 1,024 tokens in float32, and counts the rest: both costs are proportional to the
number of blocks. The optimizer's own time is left out, which makes the share a little larger.
"""

import argparse
import cProfile
import pstats
import statistics
import time
from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor, nn

from disttrain.core.hashes import checksum
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.strategies import AutoConfig, Strategy, ThinLinkConfig
from disttrain.strategies.thin_link import defaults
from disttrain.worlds.process.start import keep_freed_memory
from disttrain.worlds.stacked_world import StackedLane
from disttrain.worlds.world import Lane

BLOCKS, TOKENS_PER_WIDTH = 6, 42
MEASURED_BLOCKS, SEQUENCE_LENGTH, HEAD_WIDTH = 2, 1024, 64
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


def transformer(width: int, num_blocks: int = BLOCKS, has_embedding: bool = True) -> Layout:
    shapes: dict[str, tuple[int, ...]] = {"embedding": (TOKENS_PER_WIDTH * width, width)} if has_embedding else {}
    for block in range(num_blocks):
        matrices = {"qkv": (3 * width, width), "out": (width, width), "up": (4 * width, width), "down": (width, 4 * width)}
        shapes |= {f"blocks.{block}.{name}": shape for name, shape in matrices.items()}
        shapes |= {f"blocks.{block}.norm_{number}": (width,) for number in range(2)}
    params, offset = [], 0
    for name, shape in shapes.items():
        params.append(ParameterSlice(name, shape, offset))
        offset += params[-1].numel
    return Layout(tuple(params), offset)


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
    embedding = layout.params[0]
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


def block_seconds(width: int, num_tokens: int) -> float:
    """Returns the time of one block's forward and backward pass, counted from the faster of two sequences."""
    block = nn.TransformerEncoderLayer(width, width // HEAD_WIDTH, 4 * width, dropout=0.0, batch_first=True, bias=False)
    inputs = torch.randn(1, SEQUENCE_LENGTH, width, requires_grad=True)
    gradient = torch.randn_like(inputs)
    mask = nn.Transformer.generate_square_subsequent_mask(SEQUENCE_LENGTH)
    seconds = min(seconds_of(lambda: block(inputs, mask, is_causal=True).backward(gradient)) for _ in range(2))
    return seconds * num_tokens / SEQUENCE_LENGTH


def measure_share(width: int, num_tokens: int, num_rounds: int, profile: cProfile.Profile | None) -> str:
    torch.manual_seed(0)
    layout = transformer(width, MEASURED_BLOCKS, has_embedding=False)
    x = torch.empty(1, layout.d).normal_(std=0.02)
    drift = torch.empty_like(x).normal_(std=3e-4)  # the same in all steps: means that turn back would get plain steps
    strategy = AutoConfig(link=layout.d, step_time=1.0, adapts=False).build()  # one bit for each parameter and step
    strategy.begin(x, layout, Echo())
    strategy.register_optimizer(torch.optim.AdamW([nn.Parameter(torch.zeros(1))]))
    for _ in range(2):  # until auto has chosen, and every fragment has had its first round
        round_seconds(strategy, lambda: x.add_(drift), None)
    own = statistics.median(round_seconds(strategy, lambda: x.add_(drift), profile) for _ in range(num_rounds))
    steps = strategy.period * MEASURED_BLOCKS * block_seconds(width, num_tokens)
    outer = strategy.rounds.outer.description  # type: ignore[attr-defined]
    return (
        f"auto takes {own / (own + steps):.1%} of the computing time ({outer}): for each parameter, "
        f"{1e9 * own / layout.d:.0f} ns in a round, and {1e9 * steps / layout.d:,.0f} ns in its {strategy.period} steps"
    )


def report(case: str, measurement: Callable[[cProfile.Profile | None], str], profiles: bool) -> None:
    profile = cProfile.Profile(time.process_time) if profiles else None
    print(f"{case}: {measurement(profile)}", flush=True)
    if profile is not None:
        pstats.Stats(profile).sort_stats("tottime").print_stats(18)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int)
    parser.add_argument("--fragments", type=int, default=1)
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--share", action="store_true", help="print auto's share of a worker's computing time")
    parser.add_argument("--tokens", type=int, default=8192, help="with --share: of a worker in a step")
    parser.add_argument("--whole", action="store_true", help="with --share: whole matrices in place of strips")
    parser.add_argument("--profile", action="store_true", help="print where the time goes")
    arguments = parser.parse_args()
    torch.set_num_threads(1)
    keep_freed_memory()  # as a worker does
    if arguments.share:
        width = arguments.width or 2048
        if arguments.whole:
            defaults.STRIP_WIDTH = width
        share = partial(measure_share, width, arguments.tokens, arguments.rounds or 2)
        report(f"width {width:,}, {arguments.tokens:,} tokens in a step", share, arguments.profile)
        return
    layout = transformer(arguments.width or 768)
    print(f"{layout.d / 1e6:.1f} M parameters")
    for case, unseen_ratio in CASES.items():
        report(case, partial(measure, layout, arguments.fragments, unseen_ratio, arguments.rounds or 7), arguments.profile)


if __name__ == "__main__":
    main()
