"""What the kernel says that a process has sent, and where processes listen."""

import ipaddress
import os
import socket
import struct
from contextlib import nullcontext, suppress
from itertools import compress
from pathlib import Path

import torch.distributed as dist

_last_counts = {}
"""By socket. The connections of a dropped model are closed at any moment, which must not lower the total."""


def bytes_sent():
    """By this process through its TCP connections, as the kernel counts them, without what a busy machine sent twice.

    Not the loopback interface's counter, to which every other process on the machine adds.
    """
    for place in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # the descriptor of this very listing
            name = os.readlink(place)
            if name.startswith("socket:"):
                with socket.socket(fileno=os.dup(int(place.name))) as connection:
                    _last_counts[name] = bytes_sent_by(connection)
    return sum(_last_counts.values())


def bytes_sent_at_the_end():
    """As ``bytes_sent``, for the last count of a case. All workers call it, and none returns before all have counted.

    A worker that has ended its case disconnects, and its peers' connections to it leave their counts.
    """
    sent = bytes_sent()
    dist.barrier()
    return sent


def bytes_leaving_the_host(hosts):
    """By all processes of this host to those of the others, through open connections. All workers call it.

    ``hosts`` is the number of processes on each, or has each rank's host.
    """
    hosts = [rank // hosts for rank in range(dist.get_world_size())] if isinstance(hosts, int) else hosts
    dist.barrier()
    sent = {}
    for place in Path("/proc/self/fd").iterdir():
        with suppress(OSError), socket.socket(fileno=os.dup(int(place.name))) if place.is_socket() else nullcontext() as each:
            if each is not None and each.proto == socket.IPPROTO_TCP:
                sent[each.getsockname(), each.getpeername()] = bytes_sent_by(each)
    everybody = [None] * dist.get_world_size()
    dist.all_gather_object(everybody, sent)
    is_here = [host == hosts[dist.get_rank()] for host in hosts]
    elsewhere = {ends[::-1] for theirs, here in zip(everybody, is_here, strict=True) if not here for ends in theirs}
    return sum(size for theirs in compress(everybody, is_here) for ends, size in theirs.items() if ends in elsewhere)


def bytes_sent_by(connection):
    if connection.proto != socket.IPPROTO_TCP:
        return 0
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 216)
    sent, again = struct.unpack_from("QQ", info, 200)  # tcpi_bytes_sent, tcpi_bytes_retrans
    return sent - again


def listening(pids):
    """The addresses on which these processes accept TCP connections."""
    return {address for address, _ in listening_ports(pids)}


def listening_ports(pids):
    """The pairs of address and port on which these processes accept TCP connections."""
    sockets, found = set(), set()
    for place in [place for pid in pids for place in Path(f"/proc/{pid}/fd").iterdir()]:
        with suppress(FileNotFoundError):  # it has been closed meanwhile
            sockets.add(os.readlink(place))
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        for line in Path(table).read_text().splitlines()[1:]:
            _, address, _, state, *_, inode = line.split()[:10]
            if state == "0A" and f"socket:[{inode}]" in sockets:
                host, _, port = address.partition(":")
                found.add((_parse(host), int(port, 16)))
    return found


def _parse(address):
    """Of hexadecimal digits, in words of 32 bits whose last byte comes first."""
    words = [bytes.fromhex(address[start : start + 8])[::-1] for start in range(0, len(address), 8)]
    parsed = ipaddress.ip_address(b"".join(words))
    return getattr(parsed, "ipv4_mapped", None) or parsed


def assert_out_of_reach(pids):
    """Nobody outside this host can connect to these processes."""
    addresses = listening(pids)
    assert addresses
    assert all(address.is_loopback for address in addresses), addresses
