"""How long two sites need to swap a payload through a hub on the loopback, against gloo. Half a minute.

    python -m simulations.benchmarks.bench_hub [--megabytes 100] [--rounds 5]

The hub and each site are processes. Sites cut, seal and move their payloads with a worker's own code, and the hub syncs each
piece to the disk of the temporary folder. gloo gathers the same bytes directly, without encryption. The two take turns, and
figures are medians. On a busy machine, trust the processors' seconds rather than the clock's.
"""

import argparse
import os
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from datetime import timedelta
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from typing import NamedTuple

import psutil

from disttrain.hub.protocol.connection import Connection
from disttrain.hub.protocol.pieces import Streams, Transfer
from disttrain.hub.store.joining import JoinLine, OwnHub, new_line, open_store
from simulations.shared.tables import markdown

WAIT_SECONDS = 5.0


class Cost(NamedTuple):
    seconds: float
    site_cpu_seconds: float
    hub_cpu_seconds: float


def swap(connection: Connection, round: int, rank: int, payload: bytearray, received: bytearray) -> None:
    def send(number: int, place: slice) -> bool:
        return connection.create(f"{round}/{rank}/{number}", bytes(memoryview(payload)[place]))

    def fetch(number: int, place: slice) -> bool | None:
        if (piece := connection.get(f"{round}/{1 - rank}/{number}", WAIT_SECONDS)) is None:
            return None
        received[place] = piece
        return True

    transfers = [Transfer(Streams(connection), len(payload), move) for move in (send, fetch)]
    connection.wait_for(lambda: all(each.complete or each.failed for each in transfers))
    assert all(each.complete for each in transfers)


def cost_of(exchange: Callable[[], object], meet: Callable[[], object]) -> Cost:
    def clocks() -> Cost:
        meet()
        hub = psutil.Process(os.getppid()).cpu_times()
        return Cost(time.monotonic(), time.process_time(), hub.user + hub.system)

    before = clocks()
    exchange()
    return Cost(*(end - start for start, end in zip(before, clocks(), strict=True)))


def site(line: str, folder: str, size: int, num_rounds: int, rank: int) -> dict[str, list[Cost]]:
    import torch  # here, because a hub's process has no torch
    import torch.distributed as dist

    from disttrain.worlds.process.network import loopback
    from disttrain.worlds.process.start import keep_freed_memory

    torch.set_num_threads(1)
    keep_freed_memory()  # as a worker does
    os.environ["GLOO_SOCKET_IFNAME"] = loopback() or "lo"
    dist.init_process_group("gloo", f"file://{folder}/gloo", timedelta(minutes=1), world_size=2, rank=rank)
    payload = bytearray([1 + rank]) * size
    received = bytearray(size)
    tensor = torch.frombuffer(payload, dtype=torch.uint8)
    gather = partial(dist.all_gather, [tensor.clone(), tensor.clone()], tensor)
    costs: dict[str, list[Cost]] = {"gloo": [], "hub": []}
    with open_store(JoinLine.parse(line)) as store:
        connection = Connection(store)
        for round in range(1 + num_rounds):
            costs["gloo"].append(cost_of(gather, dist.barrier))
            costs["hub"].append(cost_of(partial(swap, connection, round, rank, payload, received), dist.barrier))
            store.delete(f"{round}/{rank}/")
    assert received.count(2 - rank) == size
    dist.destroy_process_group()
    return {way: each[1:] for way, each in costs.items()}  # the first round opens the connections


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=float, default=100)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, OwnHub("127.0.0.1", Path(folder, "hub")) as hub:
        work = partial(site, new_line(hub.address).text(), folder, int(options.megabytes * 1e6), options.rounds)
        with ProcessPoolExecutor(2, get_context("spawn")) as pool:
            first, second = pool.map(work, range(2))
    costs = {way: Cost(*map(median, zip(*first[way], *second[way], strict=True))) for way in first}
    rows = [[way, *(f"{seconds:.2f}" for seconds in cost)] for way, cost in costs.items()]
    print(markdown(["way", "seconds", "CPU seconds of a site", "CPU seconds of the hub"], rows))
    cpu = {way: 2 * cost.site_cpu_seconds + cost.hub_cpu_seconds for way, cost in costs.items()}
    ratio = costs["hub"].seconds / costs["gloo"].seconds
    print(f"the hub takes {ratio:.1f} times gloo's time, and {cpu['hub'] / cpu['gloo']:.1f} times its CPU seconds")


if __name__ == "__main__":
    main()
