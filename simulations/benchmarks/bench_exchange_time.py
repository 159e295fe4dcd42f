"""What a step with gradients in few bits costs a processor, beside torch's DDP and its bf16 hook.

    python -m simulations.benchmarks.bench_exchange_time [--models whole resnet50] [--methods quantized] [--turns 9]

Two real processes train a model that computes nothing, with SGD. Its gradients are noise. The methods take turns. A figure is
the median of the steps' processor times, of all threads and both processes, so waiting does not count.
"""

import argparse
import logging
import os
import sys
import time
from collections.abc import Callable, Sequence
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import bf16_compress_hook
from torch.nn.parallel import DistributedDataParallel

import disttrain
from disttrain.core.log import logger
from simulations.shared.architectures import ARCHITECTURES
from simulations.shared.tables import markdown

WORKERS, WARM_UP_STEPS = 2, 3
DDP, BF16 = "ddp", "bf16"
OURS: dict[str, dict[str, Any]] = {
    "quantized": {"strategy": "quantized"},
    "two-bits": {"strategy": "quantized", "bits": 2},
    "econtrol": {"strategy": "econtrol"},
}


def projections(width: int, keys: int, hidden: int) -> list[tuple[int, int]]:
    """Returns the shapes of the seven matrices in a Llama's layer."""
    return [(width, width), (keys, width), (keys, width), (width, width), (hidden, width), (hidden, width), (width, hidden)]


def adapters(shapes: list[tuple[int, int]], rank: int) -> list[tuple[int, int]]:
    return [shape for rows, columns in shapes for shape in ((rank, columns), (rows, rank))]


MODELS: dict[str, list[Any]] = {
    "whole": [(32_000, 768), *12 * [*projections(768, 256, 2_048), (768,), (768,)], (768,)],
    "lora": 32 * adapters(projections(4_096, 1_024, 14_336), rank=8),
    **{name: architecture.shapes for name, architecture in ARCHITECTURES.items()},
}
"""The parameters' shapes: a Llama of 100 M, LoRA's 448 matrices for Llama-8B, and the models of ``gpu_step``."""
USUAL_MODELS = ["efficientnet-b0", "resnet50", "esm2-35m", "ddpm-unet", "lora-7b"]
NOISE_SHIFT, NUM_SHIFTS = 64, 64
"""Each step's gradients begin so many entries later in the noise, and so many steps differ."""


class GivesNoise(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor, weight: Tensor, noise: Tensor) -> Tensor:
        context.gradient = noise[: weight.numel()].view(weight.shape)
        return x.view_as(x)

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, Tensor, None]:
        return gradient, context.gradient, None


class StandIn(nn.Module):
    """A model whose forward is free, and whose backward hands out stored noise."""

    def __init__(self, shapes: list[tuple[int, ...]]) -> None:
        super().__init__()
        self.weights = nn.ParameterList(torch.zeros(shape) for shape in shapes)
        self._listed = list(self.weights)  # a ParameterList is slow to iterate
        self._noise = torch.randn(max(weight.numel() for weight in self._listed) + NOISE_SHIFT * NUM_SHIFTS)
        self._steps = 0

    def forward(self, x: Tensor) -> Tensor:
        self._steps += 1
        noise = self._noise[NOISE_SHIFT * (self._steps % NUM_SHIFTS) :]
        for weight in self._listed:
            x = GivesNoise.apply(x, weight, noise)
        return x


def in_bf16(state: None, bucket: dist.GradBucket) -> torch.futures.Future[Tensor]:
    """Torch's hook under another name: DDP takes its own only under nccl, although gloo sums bfloat16 too."""
    return bf16_compress_hook(state, bucket)


def step_of(method: str, shapes: list[tuple[int, ...]]) -> Callable[[], None]:
    model = DistributedDataParallel(StandIn(shapes), gradient_as_bucket_view=True, init_sync=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    if method == BF16:
        model.register_comm_hook(None, in_bf16)
    elif method in OURS:
        disttrain.attach(model, optimizer, **OURS[method])

    def step() -> None:
        model(torch.zeros(())).backward()
        optimizer.step()
        optimizer.zero_grad()

    return step


def seconds_of(step: Callable[[], None]) -> float:
    """Returns the mean of the workers' processor times."""
    dist.barrier()
    start = time.process_time()
    step()
    dist.barrier()
    seconds = torch.tensor(time.process_time() - start)
    dist.all_reduce(seconds)
    return float(seconds) / WORKERS


def row_of(name: str, methods: Sequence[str], turns: int) -> list[str]:
    shapes = MODELS[name]
    torch.manual_seed(dist.get_rank())
    steps = {method: step_of(method, shapes) for method in methods}
    timed = [{method: seconds_of(step) for method, step in steps.items()} for _ in range(WARM_UP_STEPS + turns)]
    del timed[:WARM_UP_STEPS]
    parameters = sum(torch.Size(shape).numel() for shape in shapes)
    row = [f"{name}, {parameters / 1e6:.0f} M in {len(shapes)} tensors"]
    for method in steps:
        milliseconds = 1e3 * median(turn[method] for turn in timed)
        ratio = median(turn[method] / turn[BF16] for turn in timed)
        row.append(f"{milliseconds:.0f} ms ({ratio:.2f})")
    return row


def work(rank: int, folder: str, options: argparse.Namespace) -> None:
    torch.set_num_threads(1)
    logger.setLevel(logging.WARNING)
    dist.init_process_group("gloo", init_method=f"file://{folder}/meet", rank=rank, world_size=WORKERS)
    methods = list(dict.fromkeys([BF16, *options.methods]))
    rows = [row_of(name, methods, options.turns) for name in options.models]
    if rank == 0:
        print("The processor time of a step, and its ratio to that of the bf16 hook:\n")
        print(markdown(["model", *methods], rows))
    dist.barrier()
    sys.stdout.flush()
    os._exit(0)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--models", nargs="+", choices=MODELS, default=USUAL_MODELS)
    parser.add_argument("--methods", nargs="+", choices=[DDP, *OURS], default=[DDP, *OURS], help="beside the bf16 hook")
    parser.add_argument("--turns", type=int, default=9)
    options = parser.parse_args()
    if options.turns < 1:
        parser.error(f"--turns must be at least 1, got {options.turns}")
    with TemporaryDirectory() as folder:
        mp.spawn(work, (folder, options), nprocs=WORKERS)


if __name__ == "__main__":
    main()
