"""Sites with long, thin links to a router, some of them behind NAT, and a public host for a hub. Needs root.

A process passes each site's IP packets from one TUN device to another. It delays them, drops some in both directions, and queues
them for at most one round trip. That works on kernels without netem, up to some 100 Mbit/s in all. The bandwidth counts IP
packets: TCP and TLS leave 96 % of it. Use it inside ``disttrain.cli.emulation.network.isolated``, whose namespace becomes the
router.
"""

import fcntl
import multiprocessing
import os
import random
import re
import select
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

T = TypeVar("T")
HUB = "198.18.0.2"
DISTTRAIN = [sys.executable, "-m", "disttrain"]
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
NAT = """table inet nat{site} {{
    chain out {{ type nat hook postrouting priority 100; iifname site{site} masquerade; }}
    chain in {{ type filter hook forward priority 0; oifname site{site} ct state new drop; }}
}}"""


class Line(NamedTuple):
    """A site's link: bits per second from it and to it, the seconds to the hub and back, and the share of lost packets."""

    up: float
    down: float
    round_trip: float
    loss: float = 0.0
    nat: bool = False


class Host:
    """A network namespace with a name. Its TCP uses Reno unless a program asks for more, which stands for a system's default."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._holder = subprocess.Popen(["unshare", "-nu", "sh", "-c", "echo; exec sleep infinity"], stdout=subprocess.PIPE)
        assert self._holder.stdout is not None
        self._holder.stdout.readline()
        self.pid = self._holder.pid
        self.do(f"hostname {name}; ip link set lo up; echo reno > /proc/sys/net/ipv4/tcp_congestion_control")

    def do(self, script: str) -> None:
        subprocess.run(self.inside(["sh", "-ec", script]), check=True)

    def inside(self, command: Sequence[str]) -> list[str]:
        return ["nsenter", "-t", str(self.pid), "-n", "-u", *command]

    def start(self, command: Sequence[str], output: Path) -> "Program":
        return Program(self.inside(command), output)


class Program:
    """A running command, whose output goes to a file."""

    def __init__(self, command: Sequence[str], output: Path) -> None:
        self.output = output
        with output.open("wb") as file:
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file)

    def says(self, pattern: str) -> str:
        """Waits for a match in the output; returns its group."""
        return wait_for(lambda: re.search(pattern, self.output.read_text()), [self])[1]

    def check(self) -> None:
        if self.process.poll():
            raise RuntimeError(f"a program has ended with {self.process.returncode}:\n{self.output.read_text()[-3000:]}")


def wait_for(condition: Callable[[], T | None], programs: Sequence[Program], seconds: float = 3600) -> T:
    """Returns the first true result of ``condition``. Raises if one of the programs fails before."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        for program in programs:
            program.check()
        if time.monotonic() > deadline:
            raise TimeoutError(f"nothing has happened for {seconds:.0f} s; see {programs[0].output.parent}")
        time.sleep(0.05)
    return result


class WideArea:
    """The network. The router itself reaches ``hub`` without delay, at the address ``HUB``."""

    def __init__(self, lines: dict[str, Line]) -> None:
        self.hub, self.sites = Host("hub"), [Host(name) for name in lines]
        self._is_cut = multiprocessing.RawArray("b", len(lines))
        _on_the_router(f"""echo 1 > /proc/sys/net/ipv4/ip_forward; ip link set lo up
            ip link add hub type veth peer name eth0 netns {self.hub.pid}
            ip address add 198.18.0.1/24 dev hub; ip link set hub up""")
        self.hub.do(f"ip address add {HUB}/24 dev eth0; ip link set eth0 up; ip route add default via 198.18.0.1")
        directions = [each for site, line in enumerate(lines.values()) for each in self._connect(site, line)]
        multiprocessing.get_context("fork").Process(target=_carry, args=(directions, self._is_cut), daemon=True).start()

    def _connect(self, site: int, line: Line) -> list["_Direction"]:
        subnet = f"{'192.168' if line.nat else '198.18'}.{site + 1}"
        outer, inner = _tun(f"site{site}"), _tun("wire")
        up = "ip address add {0}/24 dev {1}; ip link set {1} up txqueuelen 10000"
        _on_the_router(f"ip link set wire netns {self.sites[site].pid}; " + up.format(f"{subnet}.1", f"site{site}"))
        self.sites[site].do(up.format(f"{subnet}.2", "wire") + "; ip route add default dev wire")
        if line.nat:
            subprocess.run(["nft", "-f", "-"], input=NAT.format(site=site), text=True, check=True)
        return [_Direction(site, inner, outer, line.up, line), _Direction(site, outer, inner, line.down, line)]

    def start_hub(self, folder: Path) -> str:
        """Runs ``disttrain hub``; returns its address."""
        command = [*DISTTRAIN, "hub", "--listen", f"{HUB}:4242", "--folder", str(folder / "hub")]
        return self.hub.start(command, folder / "hub.txt").says(r"(hub-\S+@\S+)\n")

    def cut(self, site: int, is_cut: bool = True) -> None:
        """Drops all packets of a site, and tells nobody."""
        self._is_cut[site] = is_cut


def _on_the_router(script: str) -> None:
    subprocess.run(["sh", "-ec", script], check=True)


def _tun(name: str) -> int:
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    return device


class _Direction:
    def __init__(self, site: int, source: int, target: int, bandwidth: float, line: Line) -> None:
        self.site, self.source, self._target, self._bandwidth, self._line = site, source, target, bandwidth, line
        self.under_way: deque[tuple[float, bytes]] = deque()
        self._busy_until = 0.0
        self._draw = random.Random(source)

    def take_in(self, is_cut: bool) -> None:
        line, now = self._line, time.monotonic()
        with suppress(BlockingIOError):
            while packet := os.read(self.source, 2048):
                if not is_cut and self._busy_until - now < line.round_trip:
                    self._busy_until = max(now, self._busy_until) + 8 * len(packet) / self._bandwidth
                    if self._draw.random() >= line.loss:
                        self.under_way.append((self._busy_until + line.round_trip / 2, packet))

    def hand_out(self, now: float) -> None:
        while self.under_way and self.under_way[0][0] <= now:
            os.write(self._target, self.under_way.popleft()[1])


def _carry(directions: list[_Direction], is_cut: Any) -> None:
    """Works in ticks of a millisecond, which is cheaper than waking for every packet."""
    os.nice(-10)  # a real link does not wait for the processor
    while True:
        due = min((each.under_way[0][0] for each in directions if each.under_way), default=time.monotonic() + 1)
        readable = select.select([each.source for each in directions], [], [], max(0.0, due - time.monotonic()))[0]
        for direction in directions:
            if direction.source in readable:
                direction.take_in(is_cut[direction.site])
            direction.hand_out(time.monotonic())
        time.sleep(0.001)
