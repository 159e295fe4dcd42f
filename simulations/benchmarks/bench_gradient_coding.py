"""What do coding, error feedback and decoding of gradients in two bits cost?

    python -m simulations.benchmarks.bench_gradient_coding [--width 2048]

On one CPU core it times a worker's part of an exchange between two, for a transformer's layer, against a copy of the gradient.
On the tests' simulated GPU it counts the launches and the host's waits for a stack of matrices.
"""

import argparse
import time
from collections.abc import Callable
from functools import partial
from statistics import median

import torch

from disttrain.cli.planning.prediction import EventRecordingWorld
from disttrain.compression import RowColumn
from disttrain.core.parameters import lay_out
from disttrain.strategies import CompressedConfig, EControlConfig, EF21Config, StrategyConfig
from disttrain.worlds.process.start import start_cpu
from simulations.shared.tables import markdown
from tests.fake_cuda import FakeCuda

RULES = {
    "`compressed` with `row_column`": CompressedConfig(compressor=RowColumn()),
    "`econtrol`": EControlConfig(),
    "`ef21`": EF21Config(),
}
TURNS = 7


def exchange_of(config: StrategyConfig, shapes: list[tuple[int, int]], device: str) -> tuple[Callable[[], object], torch.Tensor]:
    """Returns a worker's exchange with a peer that sends the same, and its gradient."""
    layout = lay_out([(str(number), torch.empty(shape, device="meta")) for number, shape in enumerate(shapes)])
    g, strategy = torch.randn(1, layout.d, device=device), config.build()
    strategy.begin(g, layout, EventRecordingWorld(2))
    return partial(strategy.reduce_in_place, layout.params, [param.flat(g) for param in layout.params]), g


def seconds(act: Callable[[], object]) -> float:
    start = time.thread_time()
    act()
    return time.thread_time() - start


def copies(config: StrategyConfig, width: int) -> tuple[float, float]:
    """Returns the cost in copies, and in nanoseconds for each entry. The two take turns."""
    exchange, g = exchange_of(config, [(width, width)] * 4 + [(4 * width, width), (width, 4 * width)], "cpu")
    copy = partial(g.clone().copy_, g)
    pairs = [(seconds(exchange), seconds(copy)) for _ in range(1 + TURNS)][1:]
    return median(ours / plain for ours, plain in pairs), 1e9 * median(ours for ours, _ in pairs) / g.numel()


def counts(config: StrategyConfig) -> list[int]:
    """Returns the host's waits inside the compressor and the feedback, and the launches in plain torch."""
    with FakeCuda() as gpu:
        exchange, _ = exchange_of(config, [(256, 256)] * 8, "cuda")
        exchange()  # the first one makes plans and tables
        gpu.forget()
        exchange()
    return [sum("compression/" in wait for wait in gpu.waits), gpu.kernels.total()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=2048)
    options = parser.parse_args()
    start_cpu(threads=1, local_world_size=1)
    rows = [
        (name, "{:.1f} ({:.1f} ns)".format(*copies(each, options.width)), *map(str, counts(each))) for name, each in RULES.items()
    ]
    heads = "strategy", "copies on a CPU core", "waits for a GPU", "launches"
    print(markdown(heads, rows))


if __name__ == "__main__":
    main()
