"""This host's interfaces and routes, and the address on which gloo listens. Finding a route sends no packet.

Left alone, gloo listens on whatever the host's name resolves to. On Debian and Ubuntu that is 127.0.1.1, which no other host can
reach. Given the name of an interface, it listens on that one's first address.
"""

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address
from typing import NamedTuple

import psutil

from disttrain.core.errors import UserError

GLOO = "GLOO_SOCKET_IFNAME"
NCCL = "NCCL_SOCKET_IFNAME"
ANY_PORT = 9
"""Looking up a route needs a port, but its number does not matter."""


class NetworkRoute(NamedTuple):
    """The address of this host from which packets go to a ``target`` address."""

    source: str
    target: str

    @property
    def is_local(self) -> bool:
        return self.source == self.target or is_loopback(self.source)


def route_to(host: str) -> NetworkRoute | None:
    """Asks the kernel for the route to a name or an address; None if there is none. IPv4 is preferred, as gloo prefers it."""
    for target in sorted(_resolved(host), key=family_of):
        with suppress(OSError), socket.socket(family_of(target), socket.SOCK_DGRAM) as unused:
            unused.connect((target, ANY_PORT))  # a datagram socket only looks up the route
            return NetworkRoute(unused.getsockname()[0], target)
    return None


def _resolved(host: str) -> list[str]:
    try:
        return [str(found[4][0]) for found in socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM)]
    except (OSError, UnicodeError):
        return []


def family_of(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def is_loopback(address: str) -> bool:
    return ip_address(address).is_loopback


def addresses() -> dict[str, list[str]]:
    """The IP addresses of each interface that has some, IPv4 first."""
    families = (socket.AF_INET, socket.AF_INET6)
    found = {}
    for name, entries in psutil.net_if_addrs().items():
        ip_addresses = [entry.address for entry in entries if entry.family in families]
        if ip_addresses:
            found[name] = ip_addresses
    return found


def interfaces() -> dict[str, str]:
    """The interfaces that are connected and have an address, by name, as ``loopback`` or ``network``."""
    connected = {name for name, state in psutil.net_if_stats().items() if state.isup}
    firsts = {name: ip_address(its[0]) for name, its in addresses().items() if name in connected}
    usable = {name: first for name, first in firsts.items() if first.version == 4 or not first.is_link_local}
    return {name: "loopback" if first.is_loopback else "network" for name, first in usable.items()}


def interface_of(address: str) -> str | None:
    """The name of the interface that has ``address``; None if this host does not have it."""
    if is_loopback(address):
        return loopback()
    return next((name for name, its in addresses().items() if address in its), None)


def loopback() -> str | None:
    """The name of the loopback interface, which no other host can reach: ``lo`` on Linux, ``lo0`` on macOS."""
    return next((name for _, name in socket.if_nameindex() if name in ("lo", "lo0")), None)


def gloo_address(interface: str | None) -> str:
    """The address on which gloo listens, given an interface or none. Of several interfaces, the first counts."""
    if not interface:
        return next((address for address in _resolved(socket.gethostname()) if interface_of(address)), "127.0.0.1")
    known = addresses()
    name = interface.partition(",")[0]
    if name not in known:
        raise UserError(f"{socket.gethostname()} has no interface {name} with an address; there are: {', '.join(known)}")
    return known[name][0]


def let_gloo_use(address: str) -> None:
    """Makes gloo listen on ``address``, or else on its interface, unless the user has named an interface."""
    name = interface_of(address)
    if name is None:
        return
    # Naming the interface would do harm if its first address is another one, while gloo's own choice is right.
    if gloo_address(name) == address or gloo_address(None) != address:
        os.environ.setdefault(GLOO, name)


def listen_on(interface: str | None, one_host: bool) -> None:
    """Makes gloo and nccl listen on one network interface. Default: the loopback if all workers are on ``one_host``."""
    names = [name for _, name in socket.if_nameindex()]
    if interface is not None and interface not in names:
        raise UserError(f"launch.interface={interface} does not exist on {socket.gethostname()}; there are: {', '.join(names)}")
    if interface is not None:
        os.environ[GLOO] = interface
        os.environ[NCCL] = exactly(interface)
    elif one_host and (name := loopback()):
        os.environ.setdefault(GLOO, name)
        os.environ.setdefault(NCCL, exactly(name))


def exactly(names: str) -> str:
    """Returns nccl's filter for these interfaces, which commas separate. A bare eth1 would also match eth10."""
    return f"={names}"


def selected_by(nccl_filter: str) -> list[str]:
    """Returns the connected interfaces that a value of ``NCCL_SOCKET_IFNAME`` selects, in the system's order, as nccl has them.

    The value is a list of prefixes. A leading ``^`` excludes them, and a ``=`` after that makes all of them whole names.
    """
    excludes = nccl_filter.startswith("^")
    listed = nccl_filter.removeprefix("^")
    is_exact = listed.startswith("=")
    without_ports = [entry.partition(":")[0] for entry in listed.removeprefix("=").split(",")]
    entries = tuple(entry for entry in without_ports if entry)

    def is_listed(name: str) -> bool:
        if not entries:
            return True
        return name in entries if is_exact else name.startswith(entries)

    return [name for name in interfaces() if is_listed(name) != excludes]


def nccls_other_interface(address: str | None) -> str | None:
    """Returns an interface that the user has selected for nccl, if that selection lacks the one with ``address``; else None."""
    if not os.environ.get(NCCL) or (address is not None and is_loopback(address)):
        return None
    selected = selected_by(os.environ[NCCL])
    if address is not None and interface_of(address) in selected:
        return None
    return next((name for name in selected if name != loopback()), None)


@contextmanager
def gloo_on(interface: str | None) -> Iterator[None]:
    """Makes process groups that are created inside this context listen on ``interface``; None: gloo chooses one."""
    before = os.environ.pop(GLOO, None)
    if interface:
        os.environ[GLOO] = interface
    try:
        yield
    finally:
        os.environ.pop(GLOO, None)
        if before is not None:
            os.environ[GLOO] = before
