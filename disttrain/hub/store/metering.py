"""Sockets that count their bytes below TLS, and that show whether a transfer still makes progress."""

import socket
import struct
import sys
from contextlib import suppress
from typing import Any, NamedTuple

from disttrain.hub.store.base import StoreTraffic

_HEADER_BYTES = {socket.AF_INET: 66, socket.AF_INET6: 86}  # of Ethernet, IP, and TCP with timestamps
_TCP_INFO = struct.Struct("=136xII8xI36xI12xQ")  # the fields of _Segments, in Linux's struct tcp_info


class _Segments(NamedTuple):
    """The kernel's counters of one connection's TCP segments."""

    sent: int = 0
    received: int = 0
    received_with_data: int = 0
    delivered: int = 0
    repeated_bytes: int = 0


def prefer_bbr(sock: socket.socket) -> None:
    """Selects BBR congestion control, where the system allows it. BBR does not take every lost packet for a full link."""
    if sys.platform == "linux":
        with suppress(OSError):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")


class MeteredSocket(socket.socket):
    """A TCP socket for asyncio that adds its bytes to ``traffic``. On Linux, they include packet headers and retransmissions.

    Only the event loop of a ``Transport`` uses it.
    """

    def __init__(self, family: int, kind: int, protocol: int, traffic: StoreTraffic) -> None:
        super().__init__(family, kind, protocol)
        self._traffic = traffic
        self._moved_bytes = 0
        self._segments = _Segments()
        prefer_bbr(self)

    def send(self, *arguments: Any) -> int:
        return self._count_sent(super().send(*arguments))

    def sendmsg(self, *arguments: Any) -> int:
        return self._count_sent(super().sendmsg(*arguments))

    def recv(self, *arguments: Any) -> bytes:
        data = super().recv(*arguments)
        self._count_received(len(data))
        return data

    def recv_into(self, *arguments: Any, **options: Any) -> int:
        return self._count_received(super().recv_into(*arguments, **options))

    def close(self) -> None:
        self._count_segments()
        super().close()

    def progress(self) -> int:
        """Returns a number that grows while data move, including data that leave the kernel's send buffer."""
        self._count_segments()
        return self._moved_bytes + self._segments.delivered + self._segments.received_with_data

    def abandon(self) -> None:
        """Ends the connection. What the kernel has not sent yet is dropped, so that it does not compete with a new attempt."""
        with suppress(OSError):
            self.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.shutdown(socket.SHUT_RDWR)

    def _count_sent(self, size: int) -> int:
        self._moved_bytes += size
        self._traffic.add(sent=size)
        return size

    def _count_received(self, size: int) -> int:
        self._moved_bytes += size
        self._traffic.add(received=size)
        return size

    def _count_segments(self) -> None:
        if sys.platform == "linux":
            with suppress(OSError, struct.error):  # closed, or a kernel before 4.19
                now = _Segments(*_TCP_INFO.unpack(self.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)))
                new = _Segments(*(max(0, later - earlier) for later, earlier in zip(now, self._segments, strict=True)))
                header = _HEADER_BYTES[self.family]
                self._traffic.add(sent=new.sent * header + new.repeated_bytes, received=new.received * header)
                self._segments = now
