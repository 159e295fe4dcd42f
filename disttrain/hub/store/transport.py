"""A blocking, thread-safe HTTP client. Each request has its own connection, and times out only if no bytes move."""

import asyncio
import concurrent.futures
import errno
import os
import socket
import ssl
import threading
import urllib.request
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import aiohttp
from yarl import URL

from disttrain.hub.store import base
from disttrain.hub.store.base import Damaged, NobodyListens, Refused, StoreError, StoreTraffic, Unreachable
from disttrain.hub.store.bodies import IncomingBody, OutgoingBody
from disttrain.hub.store.metering import MeteredSocket

KEEP_ALIVE_SECONDS = 55.0  # routers and proxies begin to forget idle connections after a minute
_POLLS_PER_STALL = 30  # how often a request's progress is checked within STALL_SECONDS
_NEVER_BY_PROXY = ("localhost", "127.0.0.1", "::1")


@dataclass(frozen=True)
class Response:
    status: int
    headers: Mapping[str, str]
    body: bytes


def printable(text: str) -> str:
    """Shortens a server's text for a message, and removes control characters."""
    return "".join(character if character.isprintable() else " " for character in text[:400]).strip()


def proxy_for(url: URL) -> URL | None:
    """Returns the proxy that ``HTTPS_PROXY`` and ``NO_PROXY`` choose. aiohttp's own look-up would also send ``~/.netrc``."""
    proxy = urllib.request.getproxies().get(url.scheme)
    if not proxy or url.host in _NEVER_BY_PROXY or urllib.request.proxy_bypass(f"{url.host}:{url.port}"):
        return None
    unusable = Refused(f"{url.scheme.upper()}_PROXY must be written as http://HOST:PORT; SOCKS proxies are not supported")
    try:
        parsed = URL(proxy if "://" in proxy else f"http://{proxy}")
    except ValueError:
        raise unusable from None
    if parsed.scheme not in ("http", "https") or not parsed.host:
        raise unusable
    return parsed


class _Channel:
    """A session with one connection, so that the progress of its sockets is that of its request."""

    def __init__(self, traffic: StoreTraffic) -> None:
        self._traffic = traffic
        self._sockets: list[MeteredSocket] = []
        self.session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=1, keepalive_timeout=KEEP_ALIVE_SECONDS, socket_factory=self._new_socket),
            timeout=aiohttp.ClientTimeout(total=None),
            auto_decompress=False,
            skip_auto_headers=("Accept", "Accept-Encoding", "User-Agent"),
            headers={"User-Agent": "disttrain"},
        )

    def progress(self) -> int:
        return sum(each.progress() for each in self._sockets)

    async def close(self) -> None:
        for each in self._sockets:
            each.abandon()
        await self.session.close()

    def _new_socket(self, address: Any) -> socket.socket:
        family, kind, protocol, *_ = address
        self._sockets = [each for each in self._sockets if each.fileno() >= 0]
        self._sockets.append(MeteredSocket(family, kind, protocol, self._traffic))
        return self._sockets[-1]


class Transport:
    """Sends requests to one server, which ``place`` names in messages.

    Any thread may call :meth:`request`, which hands the work to an asyncio loop and blocks. That loop runs in a thread of its
    own, from the first request until :meth:`close`. Only the loop touches the connections. ``_lock`` guards the loop's start and
    ``_closed``, so that no request is submitted to a loop that is ending.

    ``pin`` is the SHA-256 of the server's certificate. ``if_broken`` is added to the error if the server ends a connection.
    """

    def __init__(self, place: str, traffic: StoreTraffic, pin: bytes | None = None, if_broken: str = "") -> None:
        self._place = place
        self._if_broken = if_broken
        self._traffic = traffic
        self._tls = aiohttp.Fingerprint(pin) if pin else ssl.create_default_context()
        self._lock = threading.Lock()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread = threading.Thread(target=self._run_loop, name="disttrain transport", daemon=True)
        self._closed = False
        self._has_answered = False
        self._proxies: dict[URL, URL | None] = {}
        self._idle: list[_Channel] = []
        self._requests: set[asyncio.Task[Any]] = set()

    def request(
        self, method: str, url: str, headers: Mapping[str, str], body: bytes | None = None, *, max_bytes: int, wait: float = 0.0
    ) -> Response:
        """Makes one request. The server may be silent for ``wait`` more seconds, and its answer may have up to ``max_bytes``."""
        with self._lock:
            if self._closed:
                raise Refused("the store has been closed")
            if self._loop is None:
                self._loop = asyncio.SelectorEventLoop()  # other loops do not call the methods of a socket
                self._thread.start()
            work = self._attempt(method, URL(url, encoded=True), headers, body, max_bytes, wait)
            future = asyncio.run_coroutine_threadsafe(work, self._loop)
        try:
            return future.result()
        except concurrent.futures.CancelledError:
            raise Refused("the store has been closed") from None

    def close(self) -> None:
        with self._lock:
            loop = None if self._closed else self._loop
            self._closed = True
        if loop is not None:
            asyncio.run_coroutine_threadsafe(self._end_requests(), loop).result()
            loop.call_soon_threadsafe(loop.stop)
            self._thread.join()

    def _run_loop(self) -> None:
        assert self._loop is not None
        self._loop.run_forever()
        self._loop.close()

    async def _end_requests(self) -> None:
        for task in self._requests:
            task.cancel()
        await asyncio.gather(*self._requests, return_exceptions=True)
        await self._close_idle()
        await asyncio.sleep(0.01)  # asyncio closes sockets in later turns of its loop

    async def _close_idle(self) -> None:
        await asyncio.gather(*(self._idle.pop().close() for _ in range(len(self._idle))))

    async def _attempt(
        self, method: str, url: URL, headers: Mapping[str, str], body: bytes | None, max_bytes: int, wait: float
    ) -> Response:
        if url.origin() not in self._proxies:
            self._proxies[url.origin()] = proxy_for(url)
        proxy = self._proxies[url.origin()]
        if proxy and proxy.scheme == "https" and isinstance(self._tls, aiohttp.Fingerprint):
            raise Refused(  # aiohttp would compare the hub's pin with the proxy's certificate
                f"{self._place} has a pin, which cannot be checked through a proxy at https://: write HTTPS_PROXY as "
                "http://HOST:PORT, which leaves the way to the hub encrypted, or name the hub in NO_PROXY"
            )
        channel = self._idle.pop() if self._idle else _Channel(self._traffic)

        async def exchange() -> Response:
            data = None if body is None else OutgoingBody(body)
            async with channel.session.request(
                method, url, headers=headers, data=data, proxy=proxy, ssl=self._tls, allow_redirects=False
            ) as response:
                return Response(response.status, response.headers, await self._read(response, max_bytes))

        own = asyncio.current_task()
        assert own is not None
        self._requests.add(own)
        own.add_done_callback(self._requests.discard)
        try:
            answer = await _await_unless_stalled(asyncio.ensure_future(exchange()), channel, wait)
        except BaseException as error:
            await channel.close()
            if not isinstance(error, aiohttp.ClientError | OSError):
                raise
            await self._close_idle()  # after an outage or a change of address, each of them would stall in its turn
            raise self._explain(error, proxy) from None  # aiohttp's errors hold the request's headers
        self._has_answered = True
        self._idle.append(channel)
        return answer

    async def _read(self, response: aiohttp.ClientResponse, max_bytes: int) -> bytes:
        body = IncomingBody(min(response.content_length or 0, max_bytes))
        async for chunk in response.content.iter_any():
            body.add(chunk)
            if max(len(body), response.content_length or 0) > max_bytes:
                raise Damaged(f"{self._place} answers with more than the {max_bytes} bytes that are allowed")
        return body.whole()

    def _explain(self, error: Exception, proxy: URL | None) -> StoreError:
        """Turns an error of aiohttp into a ``StoreError`` with a message for the user."""
        place = self._place + (f", through the proxy {proxy.host}:{proxy.port}," if proxy else "")
        # Once the right server has answered, a wrong certificate is more likely a captive portal, which is transient.
        wrong_server = Unreachable if self._has_answered else Refused
        if isinstance(error, aiohttp.ServerFingerprintMismatch):
            return wrong_server(
                f"{place} shows another certificate than the address pins: it is another hub, or something between ends TLS"
            )
        if isinstance(error, aiohttp.ClientConnectorCertificateError):
            if proxy and (error.host, error.port) == (proxy.raw_host, proxy.port):
                return wrong_server(
                    f"the proxy {proxy.host}:{proxy.port} shows a certificate that this host does not trust: name its authority "
                    "in SSL_CERT_FILE, or write the proxy as http://HOST:PORT"
                )
            return wrong_server(
                f"{place} shows a certificate that this host does not trust: copy the address with its pin=, if it has one, "
                "or name the certificate's authority in SSL_CERT_FILE"
            )
        if isinstance(error, aiohttp.ClientHttpProxyError):
            kind = Refused if error.status in (403, 407) and not self._has_answered else Unreachable
            return kind(f"{place} cannot be reached: the proxy answers with status {error.status}")
        if isinstance(error, aiohttp.ClientConnectorError) and error.errno == errno.ECONNREFUSED and not proxy:
            return NobodyListens(f"{place} cannot be reached: nobody listens there")
        return Unreachable(f"{place} cannot be reached: {_cause(error)}{self._if_broken * _is_disconnect(error)}")


class _Stalled(OSError):
    """No byte has moved for too long."""


async def _await_unless_stalled(exchange: asyncio.Future[Response], channel: _Channel, wait: float) -> Response:
    """Awaits ``exchange``, or raises ``_Stalled``. Time is counted in polls, so a pause of this process is no stall."""
    interval = base.STALL_SECONDS / _POLLS_PER_STALL
    progress = channel.progress()
    silence = 0.0
    try:
        while silence < base.STALL_SECONDS + wait:
            await asyncio.wait([exchange], timeout=interval)
            before, progress = progress, channel.progress()
            if exchange.done():
                return exchange.result()
            silence = silence + interval if progress == before else 0.0
        raise _Stalled(f"nothing has moved for {silence:.0f} s")
    finally:
        exchange.cancel()
        await asyncio.gather(exchange, return_exceptions=True)


def _is_disconnect(error: Exception) -> bool:
    """Whether the server has ended the connection, perhaps during the TLS handshake."""
    cause = getattr(error, "os_error", error)
    is_reset = isinstance(cause, ConnectionResetError) or getattr(cause, "errno", None) in (errno.ECONNRESET, errno.EPIPE)
    return is_reset or isinstance(error, aiohttp.ServerDisconnectedError)


def _cause(error: Exception) -> str:
    """Says what happened without aiohttp's text, which can hold a signed URL."""
    if isinstance(error, _Stalled):
        return str(error)
    if isinstance(error, aiohttp.ClientConnectorDNSError):
        return "its name was not found"
    if isinstance(error, aiohttp.ClientSSLError):
        return "the TLS handshake failed"
    if isinstance(error, aiohttp.ClientResponseError):
        return "its answer is not HTTP"
    if isinstance(error, OSError) and error.errno and error.errno in errno.errorcode:
        return os.strerror(error.errno).lower()
    return "the connection broke"
