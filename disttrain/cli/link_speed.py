"""Measures latency and bandwidth between every pair of workers, on the interfaces that a run uses and on others.

Latency is half of the median round trip of one byte. Bandwidth comes from a large message, answered by one byte. Both go
through gloo, one pair at a time, so the result is the speed that training gets, not the cable's nominal rate.
``disttrain doctor`` calls :func:`meet_and_measure`.
"""

import os
import socket
import statistics
import time
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from itertools import combinations
from typing import Any

import torch
import torch.distributed as dist

from disttrain.worlds import TorchWorld
from disttrain.worlds.process.network import GLOO, gloo_address, gloo_on, interface_of, interfaces
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.reachability import unreachable
from disttrain.worlds.process.shutdown import leave_world
from disttrain.worlds.process.start import start_world
from disttrain.worlds.process_groups import new_group
from disttrain.worlds.world import World

MOST_PAIRS = 66
"""All pairs of 12 workers. With more workers, each is measured with its neighbour only."""
ROUND_TRIPS = 50  # for the latency
MESSAGES = 3  # of each size, for the bandwidth
FIRST_MESSAGE = 2**16  # bytes
LARGEST_MESSAGE = 2**22
LONG_ENOUGH = 0.2
"""Messages grow until one takes this many seconds, so that measuring a thin link does not take long either."""
TIMEOUT = timedelta(seconds=15)  # for a message
MEETING = timedelta(seconds=60)  # for all ranks to start


@dataclass(frozen=True)
class MeasuredLink:
    interface: str
    first: int
    second: int
    latency_seconds: float
    bytes_per_second: float


def meet_and_measure(info: RankInfo) -> tuple[list[MeasuredLink], dict[str, str]]:
    """Connects the ranks as a run would, and runs :func:`measure`. Raises a UserError if hosts cannot reach each other."""
    try:
        start_world(info, "gloo", device="cpu", interface=None, timeout_seconds=MEETING.total_seconds())
        return measure()
    finally:
        leave_world()


def _networks(world: World) -> tuple[dict[str, str | None], bool]:
    """Returns the networks to measure, and whether all ranks are on one host.

    Each network's label maps to this rank's interface in it; None lets gloo choose. Between hosts, the first network is the one
    that a run would use. The others are the interfaces that have the same name on all ranks.
    """
    used = interface_of(gloo_address(os.environ.get(GLOO)))
    everybody = world.exchange_metadata({"host": socket.gethostname(), "interfaces": interfaces(), "used": used})
    one_host = len({worker["host"] for worker in everybody}) == 1
    networks: dict[str, str | None] = {}
    if not one_host:
        used_names = dict.fromkeys(str(worker["used"]) for worker in everybody)
        networks["/".join(used_names)] = os.environ.get(GLOO)
    for name, kind in everybody[0]["interfaces"].items():
        all_have_it = all(name in worker["interfaces"] for worker in everybody)
        if all_have_it and (one_host or kind != "loopback"):
            networks.setdefault(name, name)
    return networks, one_host


def measure() -> tuple[list[MeasuredLink], dict[str, str]]:
    """Measures every interface. Returns the links, the same on all ranks, and the reason for each interface that failed."""
    world = TorchWorld()
    links = []
    failures = {}
    networks, one_host = _networks(world)
    for name, interface in networks.items():
        fault = "" if one_host else unreachable(world.exchange_metadata, interface)
        if fault:
            failures[name] = fault
            continue
        try:
            found = _measure_on(interface, pairs(world.size))
            why = ""
        except RuntimeError as error:
            found = []
            why = str(error).splitlines()[0]
        results = world.exchange_metadata({"links": found, "why": why})
        reasons = [result["why"] for result in results if result["why"]]
        if reasons:
            failures[name] = reasons[0]
        else:
            links += [MeasuredLink(name, *link) for result in results for link in result["links"]]
    return links, failures


def pairs(size: int) -> list[tuple[int, int]]:
    every = list(combinations(range(size), 2))
    return every if len(every) <= MOST_PAIRS else [(rank, (rank + 1) % size) for rank in range(size)]


def _measure_on(interface: str | None, pairs: Sequence[tuple[int, int]]) -> list[tuple[int, int, float, float]]:
    """Measures the pairs of which this rank is the first: first rank, second rank, latency, bytes per second."""
    with gloo_on(interface):
        group = new_group(None, TIMEOUT)
    found = []
    rank = dist.get_rank()
    for first, second in pairs:
        dist.barrier(group)  # one pair at a time
        if rank in (first, second):
            asks = rank == first
            peer = second if asks else first
            latency = statistics.median(_round_trips(ROUND_TRIPS, 1, peer, asks, group)) / 2
            bytes_per_second = _bandwidth(latency, peer, asks, group)
            if asks:
                found.append((first, second, latency, bytes_per_second))
    dist.destroy_process_group(group)
    return found


def _bandwidth(latency: float, peer: int, asks: bool, group: Any) -> float:
    """Returns bytes per second. The rank that ``asks`` decides which message is large enough."""
    num_bytes = FIRST_MESSAGE
    enough = torch.zeros(1, dtype=torch.uint8)
    while True:
        seconds = statistics.median(_round_trips(MESSAGES, num_bytes, peer, asks, group)) - latency
        enough.fill_(seconds > LONG_ENOUGH or num_bytes == LARGEST_MESSAGE)
        if asks:
            dist.send(enough, peer, group)
        else:
            dist.recv(enough, peer, group)
        if enough:
            return num_bytes / max(seconds, 1e-9)
        num_bytes *= 2


def _round_trips(number: int, num_bytes: int, peer: int, asks: bool, group: Any) -> list[float]:
    """The seconds of each round trip: a message from the rank that ``asks``, and one byte back."""
    message = torch.zeros(num_bytes, dtype=torch.uint8)
    answer = torch.zeros(1, dtype=torch.uint8)
    seconds = []
    for _ in range(number):
        start = time.perf_counter()
        if asks:
            dist.send(message, peer, group)
            dist.recv(answer, peer, group)
        else:
            dist.recv(message, peer, group)
            dist.send(answer, peer, group)
        seconds.append(time.perf_counter() - start)
    return seconds
