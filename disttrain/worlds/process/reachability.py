"""Finds out within seconds whether gloo could connect all hosts. gloo itself tries for many minutes, and says nothing meanwhile.

Each host listens on gloo's address, at a port that the system chooses, as gloo does. Of two hosts, gloo lets the one with the
higher address connect to the other. Only that direction is tried, so a host behind NAT can take part if it is the one to connect.
"""

import os
import secrets
import selectors
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from ipaddress import ip_address
from typing import Any, NamedTuple

from disttrain.core.errors import UserError
from disttrain.worlds.process.network import family_of, gloo_address, is_loopback

PROBE_SECONDS = 8.0
"""Time for TCP to repeat a lost first packet three times."""
CALLS_AT_ONCE = 64
"""The number of hosts that are tried in parallel."""
Gather = Callable[[dict[str, Any]], list[dict[str, Any]]]
"""An all-gather of metadata: returns every worker's, given this worker's."""


class Listener(NamedTuple):
    """The address at which a worker listens. The random ``greeting`` proves to a caller that it has reached this worker."""

    host: str
    address: str
    port: int
    greeting: str


def unreachable(gather: Gather, interface: str | None) -> str:
    """Says which host cannot reach which, and what to do; empty if all can. All workers call it, and get the same answer."""
    with ExitStack() as listening:
        try:
            own = listening.enter_context(_listening(gloo_address(interface)))
            report: dict[str, Any] = {"listener": own, "fault": ""}
        except (UserError, OSError) as error:
            report = {"fault": f"{socket.gethostname()} cannot listen for the other hosts: {error}"}
        reports = gather(report)
        fault = _first_fault(reports)
        if fault:
            return fault
        everybody = [Listener(*report["listener"]) for report in reports]
        fault = _try_other_hosts(own, everybody)
        return _first_fault(gather({"fault": fault}))  # inside the context, so that all listen until all have tried


def _try_other_hosts(own: Listener, everybody: list[Listener]) -> str:
    """Returns the first failure to connect, or an empty string. Only the last worker of each host tries."""
    hosts = {(listener.host, listener.address): listener for listener in everybody}.values()
    if own not in hosts:
        return ""
    others = [other for other in hosts if other != own and _connects_to(own, other)]
    with ThreadPoolExecutor(CALLS_AT_ONCE) as pool:
        for fault in pool.map(partial(_try_connection, own), others):
            if fault:
                pool.shutdown(cancel_futures=True)
                return fault
    return ""


def _first_fault(everybody: list[dict[str, Any]]) -> str:
    return next((worker["fault"] for worker in everybody if worker["fault"]), "")


def _connects_to(own: Listener, other: Listener) -> bool:
    return ip_address(own.address).packed >= ip_address(other.address).packed


@contextmanager
def _listening(address: str) -> Iterator[Listener]:
    """Listens on ``address``. Inside this context, a thread sends the greeting to whoever connects, and reads nothing."""
    greeting = secrets.token_hex(8)
    ended, end = socket.socketpair()  # shutting down `end` makes `ended` readable, which stops the thread

    def greet(server: socket.socket) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(server, selectors.EVENT_READ)
            selector.register(ended, selectors.EVENT_READ)
            while all(key.fileobj is server for key, _ in selector.select()):
                with suppress(OSError), server.accept()[0] as connection:
                    connection.sendall(greeting.encode())

    socket_address = socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM)[0][4]  # with the scope of a link-local address
    with ended, end, socket.create_server(socket_address, family=family_of(address), backlog=socket.SOMAXCONN) as server:
        server.setblocking(False)
        thread = threading.Thread(target=greet, args=(server,), name="probe", daemon=True)
        thread.start()
        try:
            yield Listener(socket.gethostname(), address, server.getsockname()[1], greeting)
        finally:
            end.shutdown(socket.SHUT_WR)
            thread.join()


def _try_connection(own: Listener, other: Listener) -> str:
    """Connects to another host, in a thread of the pool. Returns what went wrong, or an empty string."""
    if family_of(own.address) != family_of(other.address):
        return (f"{own.host} listens on {own.address} and {other.host} on {other.address}, but gloo cannot mix IPv4 and IPv6: "
                "set launch.interface to interfaces whose first addresses are of one kind")  # fmt: skip
    try:
        with socket.create_connection((other.address, other.port), PROBE_SECONDS) as line, line.makefile("rb") as answer:
            if answer.read(len(other.greeting)) == other.greeting.encode():
                return ""
        why = "something else answers there"
    except OSError as error:
        why = os.strerror(error.errno).lower() if error.errno and error.errno > 0 else f"no answer in {PROBE_SECONDS:g} s"
    return f"{own.host} cannot reach {other.host} at {other.address}, port {other.port} ({why}). {_advice(own, other)}"


def _advice(own: Listener, other: Listener) -> str:
    if is_loopback(other.address) or own.address == other.address:
        return (f"That address does not lead from one host to the other: set launch.interface (or GLOO_SOCKET_IFNAME) on "
                f"{other.host} to the interface that does")  # fmt: skip
    return (f"Probably {other.host} is behind NAT, or a firewall is in the way. Workers call each other on ports that the system "
            f"chooses: let {other.host} accept all TCP ports from {own.host}, or join the hosts by a tunnel such as WireGuard, "
            "and start with the first host's address in the tunnel")  # fmt: skip
