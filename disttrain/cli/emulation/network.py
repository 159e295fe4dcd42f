"""Creates a bridge and a network namespace for each host, joined by links whose bandwidth is shaped in both directions.

Everything lives in the anonymous network namespace of one process and has no name outside it. A host's namespace is anonymous
too: a sleeping child holds it. The parent is PID 1 of its own PID namespace (:func:`isolated`). When the parent ends, in whatever
way, the kernel kills the sleeping processes and removes namespaces, links and shapers. Nothing can be left behind.

A link is a veth pair. ``eth0`` lies in the host's namespace, where a token bucket (tc-tbf) shapes what the host sends. ``wN``
lies at the bridge, where another one shapes what the host receives. Latency and loss are not emulated.

                              ┌ w0 ── eth0  10.77.0.1   host 0
        10.77.255.1  bridge ──┤
                              └ w1 ── eth0  10.77.0.2   host 1
"""

import contextlib
import ctypes
import functools
import os
import shutil
import signal
import subprocess
import sys
import traceback
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

from disttrain.cli.emulation.hosts import ImitatedHosts
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.quantities import format_bit_rate, parse_both_ways, split_links
from disttrain.launch.supervision import Processes, start_workers
from disttrain.worlds.process.key_value_stores import serve_store
from disttrain.worlds.process.shutdown import FAILED, STOP_SIGNALS, StopRequest, leave, stop_with_parent

LEAST = 100_000
"""The lowest rate in bits per second. Below it, a shaper's bucket would hold more than a third of a second of traffic."""


class ShapedLink(NamedTuple):
    """The bandwidth of one host's link, to the host and from it, in bits per second; frame headers count."""

    down: int
    up: int

    @property
    def slowest(self) -> int:
        """The slower direction. A collective waits for it, because every host sends as much as it receives."""
        return min(self.down, self.up)

    def __str__(self) -> str:
        down, up = format_bit_rate(self.down), format_bit_rate(self.up)
        return down if down == up else f"{down}/{up}"


def parse_link(text: str) -> ShapedLink:
    """Parses one link: ``100mbit``, or ``100mbit/10mbit`` (to the host, from the host)."""
    link = ShapedLink(*parse_both_ways(text))
    if link.slowest < LEAST:
        raise ValueError(f"must be at least {format_bit_rate(LEAST)}")
    return link


def parse_links(spec: str, num_hosts: int) -> tuple[ShapedLink, ...]:
    """Every host's link: ``100mbit`` for all, or ``100mbit,100mbit/10mbit,1gbit`` for one each."""
    links = []
    for part in split_links(spec, num_hosts):
        try:
            links.append(parse_link(part))
        except ValueError as error:
            which = f"{part!r} " if "," in spec else ""
            raise ValueError(f"{which}{error}, or down/up such as 100mbit/10mbit") from None
    return tuple(links)


def describe(links: tuple[ShapedLink, ...]) -> str:
    """The shortest text that means these links on the command line."""
    texts = [str(link) for link in links]
    return texts[0] if len(set(texts)) == 1 else ",".join(texts)


INTERFACE = "eth0"
"""The name of every host's interface, in its own namespace."""
BRIDGE = "10.77.255.1"
CONGESTION_CONTROL = "reno"
"""TCP's algorithm in the hosts' namespaces, whatever this machine itself uses. Every kernel has it, and it keeps a link without
loss full. bbr pauses for 0.2 s every 10 s to measure the latency; every fourth all-reduce at 10 Mbit/s took a fifth longer with
it.
"""
LARGEST_SEGMENT = 65_536
BUCKET_SECONDS, USUAL_BUCKET = 0.005, 16_384
LONGEST_BUCKET_SECONDS, LEAST_BUCKET = 0.03, 4_096
QUEUE_SECONDS, LEAST_QUEUE = 0.2, 1_000_000
CLONE_NEWNS, CLONE_NEWPID, CLONE_NEWNET = 0x00020000, 0x20000000, 0x40000000  # flags of unshare(2)
MS_REC, MS_PRIVATE = 0x4000, 0x40000  # flags of mount(2)
INTERRUPTED = 130
_libc = ctypes.CDLL(None, use_errno=True)
ISOLATED = ("unshare", "--net", "--pid", "--fork", "--kill-child=KILL", "--mount-proc")
"""Runs a command as PID 1 of a PID namespace, in an empty network namespace. All its child processes die with it."""

PACKAGES = {"ip": "iproute2", "tc": "iproute2", "unshare": "util-linux", "nsenter": "util-linux"}

TRIAL = """
ip link add bridge type bridge &&
ip link add w0 type veth peer name eth0 &&
tc qdisc add dev w0 root tbf rate 100mbit burst 64kb limit 1mb
"""


class NetworkError(RuntimeError):
    """The kernel refused a part of the network. The message has the command and the kernel's answer."""


def check_machine() -> None:
    """Tries everything that an emulated network needs, in a temporary namespace. Raises UserError with what is missing."""
    if sys.platform != "linux":
        raise UserError("disttrain emulate needs Linux's network namespaces; elsewhere, run it in a Linux virtual machine")
    missing = [tool for tool in PACKAGES if shutil.which(tool) is None]
    if missing:
        packages = " ".join(sorted({PACKAGES[tool] for tool in missing}))
        raise UserError(f"disttrain emulate needs {', '.join(missing)}: install the package {packages} (its name in Debian)")
    _try("true", "needs root, to make network namespaces: run it by sudo, in a container with --privileged")
    _try(TRIAL, "needs a kernel with veth, bridge and the tbf queueing discipline (sch_tbf)")


def _try(script: str, need: str) -> None:
    done = subprocess.run([*ISOLATED, "sh", "-c", script], stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode:
        raise UserError(f"disttrain emulate {need} ({' '.join(done.stderr.split())})")


def isolated(work: Callable[[StopRequest], int]) -> int:
    """Calls ``work`` in a forked child process that is PID 1 of new namespaces; returns its exit code.

    Call it from the main thread: it installs signal handlers that forward stop signals to the child. The child dies with this
    process, and everything inside the namespaces dies with the child.
    """
    stop = StopRequest().listen()  # before the fork, because PID 1 receives no signal without a handler for it
    sys.stdout.flush()
    _call_kernel("unshare", CLONE_NEWPID)
    child = os.fork()
    if child == 0:
        _work_inside(work, stop)

    def pass_on(number: int, frame: Any) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.kill(child, number)

    for number in STOP_SIGNALS:
        signal.signal(number, pass_on)
    if stop.signal is not None:  # a signal arrived before the forwarding handlers were installed
        pass_on(signal.Signals[stop.signal], None)
    code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    if 0 <= code != INTERRUPTED:
        return code
    logger.error("the emulation was killed, and everything in it")
    return FAILED


def _work_inside(work: Callable[[StopRequest], int], stop: StopRequest) -> NoReturn:
    code = FAILED
    try:
        stop_with_parent(signal.SIGKILL)
        os.setsid()  # a terminal's Ctrl-C reaches only the parent, which passes it on
        _call_kernel("unshare", CLONE_NEWNET | CLONE_NEWNS)
        _call_kernel("mount", None, b"/", None, MS_REC | MS_PRIVATE, None)
        _call_kernel("mount", b"proc", b"/proc", b"proc", 0, None)  # that of the new PID namespace, for nsenter
        code = work(stop)
    except NetworkError as error:
        logger.error(error)
    except KeyboardInterrupt:  # by a second SIGINT
        code = INTERRUPTED
    except Exception:
        traceback.print_exc()
    leave(code)


class Network:
    """The network of all hosts, with one link for each. Create it once per process, inside :func:`isolated`."""

    def __init__(self, links: Sequence[ShapedLink]) -> None:
        _run("ip", "link", "set", "lo", "up")
        _run("ip", "link", "add", "bridge", "type", "bridge")
        _run("ip", "address", "add", f"{BRIDGE}/16", "dev", "bridge")
        _run("ip", "link", "set", "bridge", "up")
        enter = functools.partial(_call_kernel, "unshare", CLONE_NEWNET)
        self._holders = [subprocess.Popen(["sleep", "infinity"], stdin=subprocess.DEVNULL, preexec_fn=enter) for _ in links]
        self._shapers: dict[int, tuple[ShapedLink, int]] = {}  # each host's link, and its shapers' handle
        for host, link in enumerate(links):
            self._connect(host)
            self.shape(host, link)

    def start(self, command: Sequence[str], folder: Path, hosts: ImitatedHosts, restarts: int = 0) -> Processes:
        self._store = serve_store(one_host=False)  # for the rendezvous, at the bridge; must live as long as the workers
        placing = functools.partial(hosts.variables, interface=INTERFACE)

        def inside(rank: int, python: Sequence[str]) -> list[str]:
            return self.inside(hosts.host_of(rank), python)

        return start_workers(command, folder, hosts.workers, self._store.port, BRIDGE, inside, restarts, placing)

    def workers_connect(self) -> bool:
        """Whether a started worker has begun to connect to the others, as torch's ``init_process_group`` does."""
        return bool(self._store.num_keys())

    def inside(self, host: int, command: Sequence[str]) -> list[str]:
        """The command line that runs ``command`` in the namespace of ``host``. The process keeps its id and its parent."""
        return ["nsenter", "-t", str(self._holders[host].pid), "-n", *command]

    def shape(self, host: int, link: ShapedLink) -> None:
        """Changes the bandwidth of a host's link. If a bucket shrinks, the queues are dropped, and TCP sends them again."""
        earlier, handle = self._shapers.get(host, (link, 1))
        if any(bucket_bytes(new) < bucket_bytes(old) for new, old in zip(link, earlier, strict=True)):
            handle = 2 if handle == 1 else 1  # a waiting segment that is larger than the bucket would block its queue for ever
        self._shapers[host] = link, handle
        for command in shaping(f"w{host}", link.down, handle):
            _run(*command)
        for command in shaping(INTERFACE, link.up, handle):
            _run(*self.inside(host, command))

    def cut(self, host: int) -> None:
        """Cuts a host's link, as if a cable were pulled: nothing gets through, and connections are not reset."""
        _run("ip", "link", "set", f"w{host}", "down")

    def restore(self, host: int) -> None:
        _run("ip", "link", "set", f"w{host}", "up")

    def _connect(self, host: int) -> None:
        port, namespace = f"w{host}", str(self._holders[host].pid)
        address = f"10.77.{(host + 1) // 256}.{(host + 1) % 256}/16"
        _run("ip", "link", "add", port, "type", "veth", "peer", "name", INTERFACE, "netns", namespace)
        _run("ip", "link", "set", port, "master", "bridge", "up")
        _run(*self.inside(host, ["ip", "address", "add", address, "dev", INTERFACE]))
        _run(*self.inside(host, ["sh", "-c", f"echo {CONGESTION_CONTROL} > /proc/sys/net/ipv4/tcp_congestion_control"]))
        for name in ("lo", INTERFACE):
            _run(*self.inside(host, ["ip", "link", "set", name, "up"]))


def bucket_bytes(rate: int) -> int:
    """The size of the token bucket for ``rate`` bits per second: the bytes that an idle link sends at once.

    It must be small, or short messages would travel faster than the link. But it must last from one timer interrupt of the shaper
    to the next (5 ms; with 0.5 ms, 1 Gbit/s came out as 0.27 Gbit/s), and hold the largest segment.
    """
    return int(max(LEAST_BUCKET, min(USUAL_BUCKET, rate / 8 * LONGEST_BUCKET_SECONDS), rate / 8 * BUCKET_SECONDS))


def segment_bytes(rate: int) -> int:
    """The largest segment that TCP may pass to the shaper at once. The headers of all its packets must fit into the bucket too.

    A shaper cuts larger segments into packets. The interface counts each with its headers, which costs accuracy and time.
    """
    return min(LARGEST_SEGMENT, bucket_bytes(rate) * 7 // 8)


def shaping(device: str, rate: int, handle: int = 1) -> list[list[str]]:
    """The commands that shape a device. With another ``handle`` than before, it gets a new shaper with an empty queue."""
    queue = max(LEAST_QUEUE, int(rate / 8 * QUEUE_SECONDS))  # long enough that TCP finds the rate without drops
    tbf = ["tbf", "rate", f"{rate}bit", "burst", str(bucket_bytes(rate)), "limit", str(queue)]
    return [
        ["ip", "link", "set", device, "gso_max_size", str(segment_bytes(rate))],
        ["tc", "qdisc", "replace", "dev", device, "root", "handle", f"{handle}:", *tbf],
    ]


def _run(*command: str) -> None:
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode:
        raise NetworkError(f"`{' '.join(command)}` failed: {done.stderr.strip() or f'exit code {done.returncode}'}")


def _call_kernel(function: str, *arguments: Any) -> None:
    if getattr(_libc, function)(*arguments):
        raise OSError(ctypes.get_errno(), f"{function}: {os.strerror(ctypes.get_errno())}")
