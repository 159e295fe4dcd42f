"""How well one payload fills a long link that loses packets, on its way to a hub and back.

    sudo python -m simulations.benchmarks.long_link [--megabytes 17] [--bandwidth 20mbit] [--round-trip 200ms] [--loss 0.01]
        [--rounds 6] [--without-bbr]

A worker's own code cuts, seals and moves the payload. Between it and the hub, a process passes IP packets from one TUN device to
another: it delays them, drops some in both directions, and queues them for at most one round trip. The first transfer in each
direction is printed apart, since TCP does not know the link yet. The bandwidth counts IP packets: TCP and TLS leave 96 % of it.
"""

import argparse
import fcntl
import multiprocessing
import os
import random
import select
import struct
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from statistics import median

from disttrain.emulation.network import CLONE_NEWNET, _call_kernel, check_machine, isolated
from disttrain.mailbox import metering, serving
from disttrain.mailbox.joining import OwnHub, new_line, open_medium
from disttrain.process.shutdown import StopRequest
from disttrain.protocol.connection import Connection
from disttrain.protocol.pieces import Streams, Transfer
from disttrain.quantities import parse_bit_rate, parse_duration

HUB, WORKER = "10.78.0.1", "10.78.0.2"
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
PAUSE_SECONDS = 2.0


def enter_host(address: str) -> int:
    """Moves this thread into a new network namespace; returns the file of its only interface."""
    _call_kernel("unshare", CLONE_NEWNET)
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"wire", IFF_TUN | IFF_NO_PI))
    for command in (f"address add {address}/24 dev wire", "link set wire up txqueuelen 10000"):
        subprocess.run(["ip", *command.split()], check=True)
    Path("/proc/sys/net/ipv4/tcp_congestion_control").write_text("reno")  # stands for a system's default
    return device


def carry(one: int, other: int, options: argparse.Namespace) -> None:
    draw = random.Random(0)
    under_way: dict[int, deque[tuple[float, bytes]]] = {one: deque(), other: deque()}  # by the device that they go to
    busy_until = dict.fromkeys(under_way, 0.0)
    while True:
        due = min((packets[0][0] for packets in under_way.values() if packets), default=time.monotonic() + 1)
        for source in select.select([one, other], [], [], max(0.0, due - time.monotonic()))[0]:
            packet, target, now = os.read(source, 2**16), other if source == one else one, time.monotonic()
            if busy_until[target] - now < options.round_trip:
                busy_until[target] = max(now, busy_until[target]) + 8 * len(packet) / options.bandwidth
                if draw.random() >= options.loss:
                    under_way[target].append((busy_until[target] + options.round_trip / 2, packet))
        for target, packets in under_way.items():
            while packets and packets[0][0] <= time.monotonic():
                os.write(target, packets.popleft()[1])


def timed(connection: Connection, size: int, move: Callable[[int, slice], bool]) -> float:
    time.sleep(PAUSE_SECONDS)
    began = time.monotonic()
    transfer = Transfer(Streams(connection), size, move)
    connection.wait_for(lambda: transfer.complete)
    return time.monotonic() - began


def measure(address: str, options: argparse.Namespace) -> None:
    payload = os.urandom(int(options.megabytes * 1e6))
    least_seconds = 8 * len(payload) / options.bandwidth
    connection = Connection(open_medium(new_line(address)))
    moves = {
        "up": lambda round: lambda number, place: connection.create(f"{round}/{number}", payload[place]) or True,
        "down": lambda round: lambda number, place: connection.get(f"{round}/{number}") == payload[place],
    }
    for direction, move in moves.items():
        first, *later = (timed(connection, len(payload), move(round)) for round in range(options.rounds))
        print(
            f"{direction}: {median(later):.2f} s ({min(later):.2f} to {max(later):.2f}), "
            f"which fills {least_seconds / median(later):.0%} of the link; the first took {first:.2f} s",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--megabytes", type=float, default=17)
    parser.add_argument("--bandwidth", type=parse_bit_rate, default="20mbit")
    parser.add_argument("--round-trip", type=parse_duration, default="200ms")
    parser.add_argument("--loss", type=float, default=0.01)
    parser.add_argument("--rounds", type=int, default=6)
    parser.add_argument("--without-bbr", action="store_true", help="as on a system that does not allow it")
    options = parser.parse_args()
    check_machine()
    if options.without_bbr:
        metering.prefer_bbr = serving.prefer_bbr = lambda _: None

    def work(stop: StopRequest) -> int:
        with tempfile.TemporaryDirectory() as folder:
            hub_side = enter_host(HUB)
            with OwnHub(HUB, Path(folder)) as hub:
                worker_side = enter_host(WORKER)  # the hub's thread stays where it is
                multiprocessing.get_context("fork").Process(target=carry, args=(hub_side, worker_side, options)).start()
                measure(hub.address, options)
        return 0

    sys.exit(isolated(work))


if __name__ == "__main__":
    main()
