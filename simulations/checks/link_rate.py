"""Measures what emulated links carry: the payload of all-reduces, in bits per second through the slowest link.

    sudo .venv/bin/disttrain emulate simulations/checks/link_rate.py --workers 2 --bandwidth 10mbit

It is 5 % less than the bandwidth, or the machine is busy. `emulated_runs.py` starts this before each run.
"""

import statistics
import time

import torch

from disttrain.cli.emulation.network import INTERFACE
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.shutdown import leave_world
from disttrain.worlds.process.start import start_world
from disttrain.worlds.world import World

LONG_ENOUGH, REPEATS = 1.0, 3
LEAST, MOST = 2**14, 2**26
"""Entries of the vector: it grows until an all-reduce takes long enough."""


def main() -> None:
    torch.set_num_threads(1)
    world = start_world(RankInfo.from_environment(), "gloo", "cpu", INTERFACE, 120.0)
    numel = LEAST
    while all_reduce(world, numel)[1] < LONG_ENOUGH and numel < MOST:  # this also opens TCP's windows
        numel *= 2
    rate = statistics.median(sent * 8 / seconds for sent, seconds in (all_reduce(world, numel) for _ in range(REPEATS)))
    if world.rank == 0:
        print(f"the links carry {rate:.0f} bit/s", flush=True)
    leave_world()


def all_reduce(world: World, numel: int) -> tuple[int, float]:
    """The bytes that a worker sends, and the time on the slowest worker: one behind a slow uplink finishes too early."""
    world.mean(torch.ones(1, 1))  # a barrier: all workers begin together
    x, before, start = torch.ones(1, numel), world.traffic.wire_bytes, time.perf_counter()
    world.mean(x)
    seconds, sent = time.perf_counter() - start, world.traffic.wire_bytes - before
    return sent, float(world.gather(torch.tensor([[seconds]], dtype=torch.float64)).max())


if __name__ == "__main__":
    main()
