"""Bytes of memory per parameter that each strategy and optimizer needs: between steps, and at most within them.

    python -m simulations.benchmarks.memory [NAME ...] [--matrices 100] [--workers 2] [--bits 2]

Workers train a stack of equal matrices in float32, of which parameter and gradient are part of every figure. Strategies run
with SGD without momentum, which keeps nothing; optimizers run without a strategy. For both, add the figures and subtract 8.
What is measured is the process's resident memory, so the communication library's buffers count, too. Linux with glibc only.
"""

import argparse
import gc
import os
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial
from tempfile import TemporaryDirectory

import torch
import torch.distributed as dist
import torch.multiprocessing as mp
from torch import nn

from disttrain.driver.attachment import attach
from disttrain.optim import matrix_optimizer, optimizers
from disttrain.strategies import strategies
from disttrain.worlds import TorchWorld
from simulations.shared.resident_memory import CLEAR, resident

WIDTH, STEPS, PERIOD = 512, 24, 4
Prepared = tuple[nn.Module, torch.optim.Optimizer, Callable[[], nn.Module]]


def main() -> None:
    """Start the workers, which measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("names", nargs="*", help="strategies and optimizers; default: all")
    parser.add_argument("--matrices", type=int, default=100)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--bits", type=int, default=4, help="of quantized")
    options = parser.parse_args()
    os.environ["MALLOC_MMAP_THRESHOLD_"] = "16384"  # freed tensors go back to the system at once
    with TemporaryDirectory() as folder:
        mp.spawn(measure, (options.workers, folder, options.names, options.matrices, options.bits), nprocs=options.workers)


def measure(rank: int, workers: int, folder: str, names: list[str], matrices: int, bits: int) -> None:
    """Measure everything as one of the workers; the first one prints."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=f"file://{folder}/meet", rank=rank, world_size=workers)
    # As in a model of 64 M parameters or more; in this small one, a stack would have a large part of all.
    matrix_optimizer.STACK_ENTRIES = matrices * WIDTH**2 // 16
    world = TorchWorld()
    for kind, prepare in (("strategy", partial(with_strategy, world, bits)), ("optimizer", with_optimizer)):
        for name in strategies.names() if kind == "strategy" else optimizers.names():
            if (name in names if names else name not in ("auto", "import", "one_byte")) and (kind == "strategy" or rank == 0):
                bytes_per_parameter(4, partial(prepare, name), PERIOD)  # loads libraries
                lasting, most = bytes_per_parameter(matrices, partial(prepare, name), STEPS if kind == "strategy" else PERIOD)
                if rank == 0:
                    print(f"{kind:10s}{name:30s}{lasting:6.1f}{most:6.1f}", flush=True)
    dist.barrier()
    sys.stdout.flush()
    os._exit(0)


def with_strategy(world: TorchWorld, bits: int, name: str, module: nn.Module) -> Prepared:
    """Attach a strategy."""
    kind = strategies[name]
    settings = {"period": PERIOD, "keeps_progress": True, "fits_link": False, "bits": bits}
    strategy = kind(**{key: value for key, value in settings.items() if key in kind.model_fields}).build()
    strategy.context.total_steps = STEPS  # where there is a warm-up, it takes half of the rounds at most
    attached = attach(module, strategy, world)
    optimizer = torch.optim.SGD(module.parameters(), 1e-3, foreach=False)
    attached.register_optimizer(optimizer)
    return attached.model, optimizer, attached.finish


def with_optimizer(name: str, module: nn.Module) -> Prepared:
    """Build an optimizer."""
    kind = optimizers[name]
    settings = {"frequency": 2, "ns_dtype": "float32"}  # SOAP needs most when it renews its bases; many CPUs lack bfloat16
    known = {key: value for key, value in settings.items() if key in kind.model_fields}
    return module, kind(**known).build(module), lambda: module


def bytes_per_parameter(matrices: int, prepare: Callable[[nn.Module], Prepared], steps: int = STEPS) -> tuple[float, float]:
    """Train; return the most memory after a step of a round, and within one, as medians over the rounds of the second half."""
    gc.collect()
    time.sleep(0.1)  # other threads, too, let go of what came before
    before, held, most = resident("VmRSS"), [], []
    module = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(matrices)))
    model, optimizer, finish = prepare(module)
    for _ in range(steps):
        CLEAR.write_text("5")  # forgets the maximum so far
        model(torch.ones(1, WIDTH)).square().mean().backward()
        optimizer.step()
        held.append(settled())
        most.append(resident("VmHWM"))
        optimizer.zero_grad()
    finish()
    rounds = [[max(each[start : start + PERIOD]) for start in range(steps // 2, steps, PERIOD)] for each in (held, most)]
    return tuple((statistics.median(each) - before) / (matrices * WIDTH**2) for each in rounds)


def settled() -> int:
    """Returns this process's memory in bytes after a step, when other threads no longer change it."""
    before, now = 0, resident("VmRSS")
    while now != before:
        time.sleep(0.1)
        before, now = now, resident("VmRSS")
    return now


if __name__ == "__main__":
    main()
