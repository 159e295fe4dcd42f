"""Runs a hub: in a thread of this process, or as the command ``disttrain hub``.

A ``HubPlace`` is public: its host, its port, and the hash of its certificate (the *pin*). A ``HubAddress`` adds the hub's secret.
"""

import asyncio
import ctypes
import ipaddress
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Self

import psutil

from disttrain.core.disk import make_private_folder
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.locks import file_lock
from disttrain.core.log import logger, write_line
from disttrain.core.open_files import allow_open_files
from disttrain.hub.server.disk import Disk
from disttrain.hub.server.handlers import HubServer, Limits
from disttrain.hub.server.identity import HubIdentity
from disttrain.hub.store.join_lines import HubAddress
from disttrain.hub.store.metering import prefer_bbr
from disttrain.hub.store.places import HubPlace, is_loopback, join_host, parse_place, split_host

DEFAULT_PORT = 4242
_DISK_THREADS = 32  # most of them wait for a sync
_BACKLOG = 4096
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8  # options of mallopt(3)
_WILDCARDS = ("0.0.0.0", "::")
_INNER_INTERFACES = ("docker", "br-", "virbr", "cni", "flannel")


class OwnHub:
    """A hub in a thread of this process. Started again with the same folder, it has the same address and objects.

    The thread runs an asyncio loop, which passes disk work to a thread pool. The constructor returns once the hub listens, and
    :meth:`close` stops the loop and joins the thread. A file lock keeps other hubs out of the folder.

    Args:
        listen: ``HOST``, ``HOST:PORT`` or ``[V6]:PORT``. Without a port it takes the folder's last one, or any that is free.
        folder: Keeps the objects, the hub's secret and its certificate.
        behind: The ``https://`` URL of a reverse proxy that ends TLS. The hub then speaks plain HTTP.

    Attributes:
        address: The text from which ``new_line`` makes a new run's join line. It holds the hub's secret.
        place: The host and port at which clients reach the hub.
        local_place: The host and port at which this host reaches the hub.
        port: The port on which the hub listens.
        disk: The hub's objects.
    """

    def __init__(self, listen: str, folder: Path, limits: Limits | None = None, behind: str | None = None) -> None:
        with users_mistakes("--listen: "):
            host, port = split_host(listen)
        proxy = None if behind is None else _reverse_proxy(behind)
        self._limits = limits or Limits()
        allow_open_files(2 * self._limits.connections)
        with ExitStack() as stack:
            try:
                _claim(folder, stack)
                self._identity = HubIdentity(folder)
                self.disk = Disk(folder, self._limits.disk_bytes)
                self._listener = stack.enter_context(_listen(host, port, folder / "port"))
                self.port: int = self._listener.getsockname()[1]
                self.disk.keep("port", str(self.port))
            except OSError as error:
                raise UserError(f"the hub cannot keep its files in {folder}: {error.strerror}") from None
            self.place = proxy or HubPlace(_reachable(host), self.port, pin=self._identity.pin)
            self.local_place = proxy or replace(self.place, host="127.0.0.1" if host in _WILDCARDS else host)
            self.address = HubAddress(self._identity.secret, self.place).text()
            self._start(stack, plain=proxy is not None)
            self._stack = stack.pop_all()

    def close(self) -> None:
        self._stack.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _start(self, stack: ExitStack, plain: bool) -> None:
        started: Future[asyncio.AbstractEventLoop] = Future()
        stop = asyncio.Event()

        def run() -> None:
            try:
                with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
                    runner.run(self._serve(plain, started, stop))
            except Exception as error:
                if started.done():
                    raise
                started.set_exception(error)

        thread = threading.Thread(target=run, name="disttrain hub", daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(started.result().call_soon_threadsafe, stop.set)

    async def _serve(self, plain: bool, started: Future[asyncio.AbstractEventLoop], stop: asyncio.Event) -> None:
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(_DISK_THREADS, "disttrain hub's disk"))
        server = HubServer(self.disk, self._identity.secret, self._limits)
        tls = None if plain else self._identity.tls
        handshake_seconds = None if plain else self._limits.stranger_seconds  # the time that a client has to authenticate
        listening = await loop.create_server(
            server, sock=self._listener, ssl=tls, backlog=_BACKLOG, ssl_handshake_timeout=handshake_seconds
        )
        started.set_result(loop)
        await stop.wait()
        listening.close()
        server.drop_connections()


def _keep_the_heap_small() -> None:
    """Makes all threads share one malloc arena, and lets glibc map blocks that are larger than a payload's piece separately.

    pathlib interns the parts of file names, so Python often rebuilds its table of interned strings. In the heap, the old tables
    would stay. Mapped blocks, here those from 1.25 MiB on, go back to the system when they are freed.
    """
    if sys.platform == "linux" and hasattr(ctypes.CDLL(None), "mallopt"):
        for option, value in {_M_ARENA_MAX: 1, _M_MMAP_THRESHOLD: 5 * 2**18, _M_TRIM_THRESHOLD: 2**23}.items():
            ctypes.CDLL(None).mallopt(option, value)


def serve(
    listen: str,
    folder: Path,
    max_disk_bytes: int,
    behind: str | None = None,
    meanwhile: Callable[[OwnHub, Path, threading.Event], None] | None = None,
) -> None:
    """Prints a hub's address, and serves until SIGINT or SIGTERM. Call it in the main thread.

    ``meanwhile`` runs in that thread while the hub serves. It must return once its event is set, which the signals do.
    """
    with users_mistakes("--listen: "):
        host, port = split_host(listen)
    _keep_the_heap_small()
    stop = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: threading.Thread(target=stop.set).start())  # this thread may hold the event's lock
    listen = join_host(host, DEFAULT_PORT if port is None else port)
    with OwnHub(listen, folder, Limits(disk_bytes=max_disk_bytes), behind) as hub:
        logger.info(f"the hub listens on {join_host(host, hub.port)}, and keeps at most {max_disk_bytes / 1e9:g} GB in {folder}")
        if behind is None:
            logger.info(_who_reaches(hub.place.host))
        logger.info("this address is for --hub; keep it secret, since it lets anybody start runs here:")
        try:
            hub.disk.keep("address", hub.address + "\n")  # for a service, whose output is a log
        except OSError as error:
            logger.warning(f"{folder / 'address'} is not up to date ({error.strerror}): take the address from here")
        write_line(hub.address)
        if meanwhile is not None:
            meanwhile(hub, folder, stop)
        while not stop.wait(1.0):  # a signal that another thread receives does not end the wait
            pass


def _who_reaches(host: str) -> str:
    if is_loopback(host):
        return f"only this host can reach it; for others, give --listen 0.0.0.0:{DEFAULT_PORT}"
    return f"if other hosts know this one by another name or address than {host}, write that in its place below"


def _reverse_proxy(url: str) -> HubPlace:
    with users_mistakes("--behind: "):
        place = parse_place(url) if url.startswith("https://") else None
    if not isinstance(place, HubPlace):
        raise UserError("--behind must be the reverse proxy's URL, such as https://example.org/hub")
    return place


def _claim(folder: Path, stack: ExitStack) -> None:
    """Creates the folder, and locks it against other hubs until ``stack`` closes."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not (folder / "hub.lock").exists() and {"runs", "incoming"} & set(os.listdir(folder)):  # the folders that `Disk` uses
        raise UserError(f"{folder} holds other files than a hub's: give the hub a folder of its own")
    with suppress(PermissionError):  # a volume may belong to root. The secrets are in files that only the hub can read
        make_private_folder(folder)
    try:
        stack.enter_context(file_lock(folder / "hub.lock", timeout_seconds=0))
    except TimeoutError:
        raise UserError(f"another hub is using {folder}: stop it, or give this one another folder") from None


def _listen(host: str, port: int | None, last_port: Path) -> socket.socket:
    if port is None:
        with suppress(OSError, ValueError, OverflowError):
            return _bind(host, int(last_port.read_text()))
    try:
        return _bind(host, port or 0)
    except OSError as error:
        reason = error.strerror if isinstance(error, socket.gaierror) else os.strerror(error.errno or 0)
        raise UserError(
            f"cannot listen on {join_host(host, port)}: {reason}; --listen takes an address of this host, or 0.0.0.0 for all "
            "of them, and a port that is free"
        ) from None


def _bind(host: str, port: int) -> socket.socket:
    family, *_, address = min(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM))  # IPv4, if the name has both
    listener = socket.create_server(address, family=family, backlog=_BACKLOG, dualstack_ipv6=host == "::")
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # connections inherit both settings
    prefer_bbr(listener)
    return listener


def _reachable(host: str) -> str:
    """Returns ``host``, or for a wildcard this host's address that others most likely reach."""
    if host not in _WILDCARDS:
        return host
    families = (socket.AF_INET, socket.AF_INET6) if host == "::" else (socket.AF_INET,)
    up = {name for name, state in psutil.net_if_stats().items() if state.isup}
    choices = []
    for name, entries in psutil.net_if_addrs().items():
        for address in (ipaddress.ip_address(each.address) for each in entries if name in up and each.family in families):
            if not address.is_link_local:
                is_inner = name.startswith(_INNER_INTERFACES)
                rank = (address.is_loopback, is_inner, not address.is_global, -address.version)
                choices.append((rank, str(address)))
    return min(choices, key=lambda choice: choice[0])[1] if choices else "127.0.0.1"
