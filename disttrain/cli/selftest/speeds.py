"""Times the fused kernels beside a plain copy, and the optimizers beside AdamW. Nothing else may use the GPU meanwhile."""

import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import torch
from torch import nn

from disttrain.compression.base import Recurrence
from disttrain.compression.exact import code, in_torch
from disttrain.compression.exact.layout import format_of
from disttrain.compression.row_column import launches
from disttrain.compression.row_column.geometry import TILE_HEIGHTS, TILE_WIDTHS, Geometry
from disttrain.compression.row_column.scattered import ScatteredRows
from disttrain.optim.inside_adamw import MatrixUpdates, for_a_programs_adamw
from disttrain.optim.matrices import MatrixOptimizerConfig
from disttrain.optim.matrix_pieces import SteppedMatrix, pieces_of

WARM_UP_TURNS, TURNS = 3, 7
WEIGHT_SCALE, STEP_SHARE = 0.02, 0.3
"""The root mean square of a large model's weights, and that of AdamW's step as a share of its rate."""


class Llama(NamedTuple):
    width: int
    layers: int
    heads: int
    key_heads: int
    hidden: int
    vocabulary: int

    @property
    def matrices(self) -> list[tuple[int, int]]:
        """The shapes of its hidden matrices."""
        width, keys = self.width, self.width // self.heads * self.key_heads
        return [*[(width, width), (keys, width), (self.hidden, width)] * 2, (width, self.hidden)] * self.layers


LLAMAS = {"135m": Llama(576, 30, 9, 3, 1536, 49152), "1b": Llama(2048, 16, 32, 8, 8192, 128256)}
"""The sizes of SmolLM2-135M and of Llama 3.2 1B."""


class TimedKernel(NamedTuple):
    """The ``seconds`` of some work, and those of what it is compared with."""

    name: str
    seconds: float
    peers_seconds: float


def seconds_of(call: Callable[[], object], device: torch.device, repeats: int = 1) -> float:
    """Returns the median time of a call, until the device has finished it. ``repeats`` calls share one wait."""
    times = []
    for _ in range(WARM_UP_TURNS + TURNS):
        start = time.perf_counter()
        for _ in range(repeats):
            call()
        torch.get_device_module(device).synchronize()
        times.append((time.perf_counter() - start) / repeats)
    return statistics.median(times[WARM_UP_TURNS:])


def kernel_speeds(
    device: torch.device, entries: int, dtype: torch.dtype, bits: int = 4, lr: float = 2e-5
) -> Iterator[TimedKernel]:
    """Yields each kernel's time for a billion entries, beside that of copying them. The weights change at the rate ``lr``."""
    values = torch.randn(entries, device=device)
    gradients = values.to(dtype)
    target = torch.empty_like(gradients)

    def for_a_billion(call: Callable[[], object]) -> float:
        return 1e9 / entries * seconds_of(call, device, repeats=8)

    copying = for_a_billion(partial(target.copy_, gradients))
    height, width = max(TILE_HEIGHTS), max(TILE_WIDTHS)
    tiles = Geometry.of_tiles(entries // (height * width), height, width, bits)
    rows = ScatteredRows([gradients], torch.arange(entries // width, dtype=torch.int32, device=device), width)
    encode = partial(launches.encode, gradients, tiles, Recurrence(), {}, {})
    old = (WEIGHT_SCALE * values).to(dtype)
    new = (WEIGHT_SCALE * values + STEP_SHARE * lr * torch.randn_like(values)).to(dtype)
    if code.backend_for(old, format_of(dtype)) is in_torch:
        raise RuntimeError("the weights' kernels do not run here")
    table, words = code.measure(old, new)
    size = int(words)
    calls: dict[str, Callable[[], object]] = {
        "encode gradients": encode,
        "decode gradients": partial(launches.add_decoded_, target, encode().expand(2, -1), [0.5, 0.5], tiles, clears=True),
        "copy gradients": partial(launches.copy_rows, rows, target, to_tiles=True),
        "measure weights": partial(code.measure, old, new),
        "encode weights": partial(code.encode, old, new, table, size),
        "decode weights": partial(code.decode_, old.clone()[None], code.encode(old, new, table, size), [size]),
    }
    for name, call in calls.items():
        yield TimedKernel(name, for_a_billion(call), copying)


def matrices_with_gradients(shapes: Sequence[tuple[int, int]], device: torch.device) -> list[nn.Parameter]:
    matrices = [nn.Parameter(WEIGHT_SCALE * torch.randn(shape, device=device)) for shape in shapes]
    for each in matrices:
        each.grad = torch.randn_like(each) * torch.rand(each.shape[1], device=device)
    return matrices


def fused_adamw(matrices: Sequence[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.AdamW(matrices, fused=True)


def inside_adamw(config: MatrixOptimizerConfig, matrices: Sequence[nn.Parameter]) -> torch.optim.Optimizer:
    """Returns an AdamW whose matrices get another update, as under ``disttrain attach optimizer.name=…``."""
    adamw = fused_adamw(matrices)
    stepped = [SteppedMatrix(each.shape[1], pieces_of("", each)[0]) for each in matrices]
    updates = MatrixUpdates(for_a_programs_adamw(config), [stepped], None)
    adamw.register_step_pre_hook(lambda *_: updates.before_step(adamw))
    adamw.register_step_post_hook(lambda *_: updates.after_step(adamw))
    return adamw
