"""What do coding, error feedback and decoding of gradients in two bits cost?

    python -m simulations.benchmarks.bench_gradient_coding [--width 2048] [--compile]

On one CPU core it times a worker's part of an exchange between two, for a transformer's layer, against a copy of the gradient.
On the tests' simulated GPU it counts the launches and the host's waits for a stack of matrices. --compile also counts the kernels
that torch.compile makes of the same functions, for the CPU.
"""

import argparse
import time
from collections.abc import Callable
from functools import partial
from statistics import median

import torch

from disttrain.cli.planning.prediction import EventRecordingWorld
from disttrain.compression import RowColumn
from disttrain.compression.base import Recurrence
from disttrain.compression.row_column import bands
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
    return partial(strategy.reduce, layout.units, [unit.flat(g) for unit in layout.units]), g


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


def launches(config: StrategyConfig) -> tuple[int, int]:
    """Returns the launches, and the host's waits inside the compressor and the feedback."""
    with FakeCuda() as gpu:
        exchange, _ = exchange_of(config, [(256, 256)] * 8, "cuda")
        gpu.kernels.clear()
        exchange()
    return gpu.kernels.total(), sum("compression/" in wait for wait in gpu.waits)


def compiled_kernels() -> int:
    from torch._inductor import config, metrics

    g = torch.randn(2, 4, 128, 256)
    with config.patch(force_disable_caches=True):
        payload, finite, *_ = torch.compile(bands.encode_with_feedback, fullgraph=True)(g, g / 2, None, Recurrence(0.9, 0.9), 2)
        torch.compile(bands.decode, fullgraph=True)(payload, finite[..., None, None], 128, 256, 2)
    return int(metrics.generated_kernel_count)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--width", type=int, default=2048)
    parser.add_argument("--compile", action="store_true", help="needs a C++ compiler")
    options = parser.parse_args()
    start_cpu(threads=1, local_world_size=1)
    rows = [
        (name, "{:.1f} ({:.1f} ns)".format(*copies(each, options.width)), *map(str, launches(each)))
        for name, each in RULES.items()
    ]
    print(markdown(("strategy", "copies on a CPU core", "launches on a GPU", "waits of the host"), rows))
    if options.compile:
        print(f"torch.compile makes {compiled_kernels()} kernels of coding, feedback and decoding")


if __name__ == "__main__":
    main()
