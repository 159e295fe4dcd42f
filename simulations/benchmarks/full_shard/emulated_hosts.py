"""Runs any command on each of some emulated hosts, and measures its steady steps from outside. It needs root.

    sudo python -m simulations.benchmarks.full_shard.emulated_hosts --link 100mbit -- \\
        torchrun --nnodes 2 --nproc-per-node 2 --node-rank {host} --master-addr {master} train.py

On the first host, the program must print and flush one line that begins with "step" after each step. At each such line, this
script reads the clock, and the kernel's count of the bytes that have left each host.
"""

import argparse
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from pathlib import Path
from typing import NamedTuple

from disttrain.cli.emulation.network import INTERFACE, Network, check_machine, isolated, parse_link
from disttrain.worlds.process.shutdown import STOP_SIGNALS, leave

MASTER = "10.77.0.1"
"""The address of the first host, inside the emulated network."""
FAST = "20gbit"
FIRST_STEPS = 3
"""These are not steady: they compile, prove the collectives, and send the weights whole."""
_ports = count(29500)


class Mark(NamedTuple):
    seconds: float
    sent_bytes: list[int]


class Measured(NamedTuple):
    lines: list[str]
    """The first host's standard output."""
    step_seconds: float
    step_bytes: float
    """Sent by the host that sends most. Both figures are means of the steady steps."""


def with_hosts(num_hosts: int, work: Callable[[Network], None]) -> int:
    """Calls ``work`` in a child process with a network of its own, and returns the exit code. All hosts end with that child."""

    def inside(_: object) -> int:
        for number in STOP_SIGNALS:
            signal.signal(number, lambda received, _: leave(128 + received))
        work(Network([parse_link(FAST)] * num_hosts))
        return 0

    check_machine()
    return isolated(inside)


def torchrun(num_hosts: int, per_host: int = 2) -> list[str]:
    """Returns the words that start a program's processes on each host."""
    sizes = [f"--nnodes={num_hosts}", f"--nproc-per-node={per_host}"]
    meeting = ["--node-rank={host}", "--master-addr={master}", f"--master-port={next(_ports)}"]
    return [sys.executable, "-m", "torch.distributed.run", *sizes, *meeting]


def measure(network: Network, num_hosts: int, link: str, command: Sequence[str]) -> Measured:
    """Runs ``command`` on the first hosts of a network, with ``{host}`` and ``{master}`` filled in."""
    for host in range(num_hosts):
        network.shape(host, parse_link(link))
    hosts = [_start(network, host, command) for host in range(num_hosts)]
    lines = []
    marks = []
    with ThreadPoolExecutor(num_hosts) as watchers:
        for host in hosts:
            watchers.submit(_stop_all_if_it_fails, host, hosts)
        for line in hosts[0].stdout or ():
            lines.append(line.rstrip())
            if line.startswith("step"):
                marks.append(Mark(time.perf_counter(), _sent_bytes(num_hosts)))
    if any(host.returncode for host in hosts):
        raise RuntimeError(f"the hosts have ended with {[host.returncode for host in hosts]}: {' '.join(command)}")
    steady = marks[FIRST_STEPS - 1 : -1]  # after the last step, the program may already evaluate or save
    if len(steady) < 2:
        raise RuntimeError(f"the program has printed {len(marks)} lines that begin with 'step', and {FIRST_STEPS + 2} are needed")
    first, *_, last = steady
    most = max(after - before for before, after in zip(first.sent_bytes, last.sent_bytes, strict=True))
    return Measured(lines, (last.seconds - first.seconds) / (len(steady) - 1), most / (len(steady) - 1))


def _start(network: Network, host: int, command: Sequence[str]) -> "subprocess.Popen[str]":
    words = [word.replace("{host}", str(host)).replace("{master}", MASTER) for word in command]
    environment = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": INTERFACE}
    output = subprocess.DEVNULL if host else subprocess.PIPE
    return subprocess.Popen(network.inside(host, words), env=environment, stdout=output, text=True)


def _stop_all_if_it_fails(host: "subprocess.Popen[str]", hosts: Sequence["subprocess.Popen[str]"]) -> None:
    if host.wait():
        for each in hosts:
            each.terminate()


def _sent_bytes(num_hosts: int) -> list[int]:
    """Returns what the bridge has received from each host."""
    interfaces = [line.split() for line in Path("/proc/self/net/dev").read_text().splitlines()]
    received = {name: number for name, number, *_ in interfaces}
    return [int(received[f"w{host}:"]) for host in range(num_hosts)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hosts", type=int, default=2)
    parser.add_argument("--link", default=FAST)
    parser.add_argument("command", nargs="+")
    options = parser.parse_args()

    def work(network: Network) -> None:
        measured = measure(network, options.hosts, options.link, options.command)
        print(*measured.lines, sep="\n")
        print(f"A steady step takes {measured.step_seconds:.3f} s, and a host sends {measured.step_bytes:.0f} bytes in it.")

    return with_hosts(options.hosts, work)


if __name__ == "__main__":
    sys.exit(main())
