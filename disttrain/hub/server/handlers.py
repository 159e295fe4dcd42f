"""Answers the requests of `hub/store/hub_requests.py`. The hub keeps sealed objects, and knows nothing about training."""

import asyncio
import hmac
import logging
import re
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any

from aiohttp import web
from aiohttp.http import HttpProcessingError

from disttrain import __version__
from disttrain.core.log import logger
from disttrain.hub.server.access_control import Gate
from disttrain.hub.server.disk import Disk
from disttrain.hub.server.quota import is_out_of_space, share_for
from disttrain.hub.store import base
from disttrain.hub.store.base import MAX_WAIT_SECONDS, SERIES, Refused, check_name, check_prefix
from disttrain.hub.store.bodies import SLICE_BYTES, OutgoingBody
from disttrain.hub.store.hub_requests import (
    ALL_RUNS,
    ANY_START,
    AS_PRIVATE,
    HUB_HEADER,
    LAST,
    MAKE_ROOM,
    NO_SUCH_RUN,
    OF_THE_REVOKED,
    PROGRESS_HEADER,
    ROOM,
    ROOT,
    START_HEADER,
    Declined,
)
from disttrain.hub.store.numbering import needless_after
from disttrain.hub.store.sealing import MAX_SEALED_BYTES
from disttrain.hub.store.secret import Secret, run_of

_RUN = re.compile(r"[0-9a-f]{32}")
_SECONDS = re.compile(r"[0-9]{1,6}(\.[0-9]{1,6})?")
_IN_A_SERIES = re.compile(f"(?P<series>{SERIES.pattern})(?:(?P<number>0|[1-9][0-9]{{0,17}})|{LAST})")
_HEADERS = {HUB_HEADER: "1", "Cache-Control": "no-store", "Server": "disttrain"}
_IDLE_SECONDS = 75.0  # longer than clients keep a connection
_WARNING_SECONDS = 60.0

_protocol_errors = logging.getLogger("disttrain.hub.http")
_protocol_errors.setLevel(logging.CRITICAL)  # aiohttp quotes malformed requests, which may hold tokens


@dataclass(frozen=True)
class Limits:
    """A hub's limits, besides those on names and sizes that every store has."""

    disk_bytes: int = 100 * 10**9
    requests_per_second: float = 5000.0  # of each run, which may also use up one second's worth at once
    connections: int = 32768  # a site with large payloads has about 40
    arriving_bytes: int = 512 * 2**20  # of all uploads that are under way, which are held in memory
    stranger_seconds: float = 30.0  # for a new connection to show a valid token
    strangers: int = 4096  # the connections that have not done so yet


class _RateLimiter:
    """A token bucket that holds one second's worth of requests."""

    def __init__(self, per_second: float) -> None:
        self._per_second = per_second
        self._left = per_second
        self._time = time.monotonic()

    def take(self) -> bool:
        now = time.monotonic()
        self._left = min(self._per_second, self._left + (now - self._time) * self._per_second)
        self._time = now
        if self._left < 1:
            return False
        self._left -= 1
        return True


class HubServer(web.Server):
    """The protocol factory for an event loop's ``create_server``. It must be made in that loop.

    All methods run in the loop's thread, so this class has no locks. Reading, writing and deleting objects runs in the loop's
    thread pool, on the thread-safe ``Disk``. A ``GET`` for a missing object is a long poll: it awaits a future in ``_waiting``,
    which the ``PUT`` of that name resolves.
    """

    def __init__(self, disk: Disk, secret: Secret, limits: Limits) -> None:
        super().__init__(
            self._answer,
            access_log=None,
            logger=_protocol_errors,
            auto_decompress=False,
            keepalive_timeout=_IDLE_SECONDS,
        )
        self._disk = disk
        self._token = secret.token.encode()
        self._limits = limits
        self._start = secrets.token_urlsafe(6)  # lets clients notice a restart
        self._rate_limiters: dict[str, dict[int, _RateLimiter]] = {}  # each member of a private run has its own
        self._gates: dict[str, Gate] = {}
        self._waiting: dict[tuple[str, str], set[asyncio.Future[bytes | None]]] = {}
        self._transports: dict[object, asyncio.Transport] = {}
        self._unauthenticated: dict[object, asyncio.TimerHandle] = {}  # connections without a valid token yet, oldest first
        self._arriving_bytes = 0
        self._warned_at = -_WARNING_SECONDS

    def connection_made(self, handler: Any, transport: asyncio.Transport) -> None:
        super().connection_made(handler, transport)
        self._transports[handler] = transport
        self._unauthenticated[handler] = asyncio.get_running_loop().call_later(self._limits.stranger_seconds, transport.abort)
        if len(self._transports) > self._limits.connections or len(self._unauthenticated) > self._limits.strangers:
            oldest = next(iter(self._unauthenticated))  # so that idle strangers cannot keep members out
            if oldest is handler:
                self._warn(f"it has {self._limits.connections:,} connections: move some runs to another hub")
            self._cancel_auth_timer(oldest)
            self._transports.pop(oldest).abort()

    def connection_lost(self, handler: Any, exc: BaseException | None = None) -> None:
        super().connection_lost(handler, exc)
        self._transports.pop(handler, None)
        self._cancel_auth_timer(handler)

    def drop_connections(self) -> None:
        for transport in list(self._transports.values()):
            transport.abort()

    def _cancel_auth_timer(self, handler: object) -> None:
        if timer := self._unauthenticated.pop(handler, None):
            timer.cancel()

    async def _answer(self, request: web.BaseRequest) -> web.Response:
        response = await self._answer_or_decline(request)
        response.headers[START_HEADER] = self._start
        return response

    async def _answer_or_decline(self, request: web.BaseRequest) -> web.Response:
        try:
            return await self._dispatch(request)
        except Declined as declined:
            response = _response(declined.status, str(declined).encode())
        except Refused as error:
            response = _response(400, str(error).encode(errors="replace"))
        except OSError as error:
            response = _response(507, self._disk_trouble(error).encode())
        response.force_close()
        return response

    async def _dispatch(self, request: web.BaseRequest) -> web.Response:
        _, root, rest = request.raw_path.partition("?")[0].partition(ROOT)
        run, _, name = rest.partition("/")
        if root and run == ALL_RUNS:
            return await self._answer_the_owner(request, name)
        if not root or not _RUN.fullmatch(run):
            raise Declined(400, f"this is a hub of disttrain, whose paths begin with {ROOT} and the name of a run")
        if request.headers.get(START_HEADER, ANY_START) not in (ANY_START, self._start):
            raise Declined(428, "it has started again")
        self._admit(request, run, name)
        if START_HEADER not in request.headers:
            raise Declined(400, f"it has disttrain {__version__}, and this host a release before 0.3.0: upgrade disttrain here")
        is_prefix = not name or name.endswith("/")
        (check_prefix if is_prefix else check_name)(name)
        entry = _IN_A_SERIES.fullmatch(name)
        number = int(entry["number"]) if entry and entry["number"] else None
        match request.method, is_prefix:
            case "POST", _ if name in ("", AS_PRIVATE):
                await asyncio.to_thread(self._disk.add_run, run, name == AS_PRIVATE)
                return _response(201)
            case "PUT", False:
                return _response(201 if await self._create(request, run, name, number is not None) else 412)
            case "GET", False if entry and number is None:
                return _response(200, str(self._disk.last(run, entry["series"])).encode())
            case "GET", False if name == ROOM:
                return _response(200, (await asyncio.to_thread(self._disk.room, run)).text().encode())
            case "GET", False:
                is_past = entry is not None and number is not None and number < self._disk.last(run, entry["series"])
                data = await self._await_object(run, name, 0.0 if is_past else _wait_of(request))
                if gate := self._gates.get(run):
                    gate.caller(_token_of(request))  # it may have been revoked while it waited
                return _response(410 if is_past else 404) if data is None else _response(200, data)
            case "GET", True:
                return _response(200, "\n".join(await asyncio.to_thread(self._disk.names, run, name)).encode())
            case "DELETE", True if name == OF_THE_REVOKED and run in self._gates:
                await asyncio.to_thread(self._gates[run].delete_uploads_of_the_revoked)
                return _response(204)
            case "DELETE", True:
                await asyncio.to_thread(self._disk.delete, run, name)
                return _response(204)
            case "DELETE", False:
                await asyncio.to_thread(self._disk.forget, run, name)
                return _response(204)
        raise Declined(405, "it does not know this request")

    async def _answer_the_owner(self, request: web.BaseRequest, run: str) -> web.Response:
        self._admit(request, ALL_RUNS)
        if request.method == "GET" and not run:
            runs = await asyncio.to_thread(self._disk.runs)
            return _response(200, "\n".join(each.text() for each in runs if _RUN.fullmatch(each.name)).encode())
        if request.method != "DELETE" or not _RUN.fullmatch(run):
            raise Declined(405, "it does not know this request")
        if not await asyncio.to_thread(self._disk.remove_run, run):
            return _response(404)
        self._rate_limiters.pop(run, None)
        self._gates.pop(run, None)
        logger.info(f"run {run[:8]} has been removed")
        return _response(204)

    def _admit(self, request: web.BaseRequest, run: str, name: str = "") -> None:
        """Checks a request's token and its run's rate limit, or raises ``Declined``."""
        token = _token_of(request)
        member = 0
        if request.method == "POST" or run == ALL_RUNS:
            if not hmac.compare_digest(token.encode(errors="replace"), self._token):
                raise Declined(401, "the token is wrong: use the address that this hub printed when it started")
        elif self._disk.is_private(run):
            if run not in self._gates:
                self._gates[run] = Gate(self._disk, run)
            member = self._gates[run].check_request(token, request.method, name).number
        elif not hmac.compare_digest(run_of(token), run) or not self._disk.has_run(run):
            raise Declined(401, NO_SUCH_RUN)
        self._cancel_auth_timer(request.protocol)
        rate = self._limits.requests_per_second
        if not self._rate_limiters.setdefault(run, {}).setdefault(member, _RateLimiter(rate)).take():
            raise Declined(429, f"a run may make {rate:g} requests in a second")

    async def _create(self, request: web.BaseRequest, run: str, name: str, is_of_a_series: bool) -> bool:
        """Stores an upload, and returns whether the name was free. Wakes the requests that wait for this name."""
        data = await self._receive(request)
        member = None
        if gate := self._gates.get(run):
            gate.check_object(_token_of(request), name, data)
            member = gate.caller(_token_of(request)).number
        share = share_for(name, len(data), member)
        is_new = False
        try:
            is_new = await asyncio.to_thread(self._disk.create, run, name, data, is_of_a_series, share)
            for old in needless_after(name):  # the sites of a private run may delete nothing themselves
                await asyncio.to_thread(self._disk.forget, run, old)
            return is_new
        finally:
            for appeared in self._waiting.get((run, name), ()):
                if not appeared.done():
                    appeared.set_result(data if is_new else None)

    async def _receive(self, request: web.BaseRequest) -> bytes:
        size = MAX_SEALED_BYTES if request.content_length is None else request.content_length
        too_large = Declined(413, f"an object may have {MAX_SEALED_BYTES} bytes")
        if size > MAX_SEALED_BYTES:
            raise too_large
        body = bytearray()
        report_progress = _progress_reporter(request)
        with self._reserve_memory(size):
            while chunk := await _next_chunk(request):
                body += chunk
                if len(body) > size:
                    raise too_large
                report_progress()
        return bytes(body)

    @contextmanager
    def _reserve_memory(self, size: int) -> Iterator[None]:
        if self._arriving_bytes + size > self._limits.arriving_bytes:
            raise Declined(503, "it is busy with other uploads")
        self._arriving_bytes += size
        try:
            yield
        finally:
            self._arriving_bytes -= size

    async def _await_object(self, run: str, name: str, wait: float) -> bytes | None:
        appeared: asyncio.Future[bytes | None] = asyncio.get_running_loop().create_future()
        waiting = self._waiting.setdefault((run, name), set())
        waiting.add(appeared)  # before the first read, or an object could appear unnoticed
        try:
            data = await self._read(run, name)
            if data is None and wait:
                with suppress(TimeoutError):
                    data = await asyncio.wait_for(appeared, wait)
                    return await self._read(run, name) if data is None else data
            return data
        finally:
            waiting.discard(appeared)
            if not waiting:
                del self._waiting[run, name]

    async def _read(self, run: str, name: str) -> bytes | None:
        return await asyncio.to_thread(self._disk.read, run, name) if self._disk.may_have(run, name) else None

    def _disk_trouble(self, error: OSError) -> str:
        cause = error.strerror
        reason = f"its disk is full ({cause}): {MAKE_ROOM}" if is_out_of_space(error) else f"its disk fails ({cause})"
        self._warn(reason)
        return reason

    def _warn(self, reason: str) -> None:
        if time.monotonic() - self._warned_at >= _WARNING_SECONDS:
            self._warned_at = time.monotonic()
            logger.warning(f"the hub refuses requests, and workers wait: {reason}")


def _response(status: int, body: bytes = b"") -> web.Response:
    """Sends a large body in slices. Otherwise each connection's TLS would keep a buffer of its largest answer."""
    return web.Response(status=status, body=OutgoingBody(body) if len(body) > SLICE_BYTES else body or None, headers=_HEADERS)


def _token_of(request: web.BaseRequest) -> str:
    return request.headers.get("Authorization", "").removeprefix("Bearer ")


def _wait_of(request: web.BaseRequest) -> float:
    text = request.query.get("wait", "0")
    if not _SECONDS.fullmatch(text):
        raise Declined(400, "wait must be a number of seconds")
    return min(float(text), MAX_WAIT_SECONDS)


async def _next_chunk(request: web.BaseRequest) -> bytes:
    """Returns an upload's next bytes. Waits longer than a client does, which counts packets after a lost one as progress."""
    try:
        async with asyncio.timeout(4 * base.STALL_SECONDS):
            return await request.content.readany()
    except (OSError, HttpProcessingError, web.RequestPayloadError):
        raise Declined(408, "the upload broke off") from None


def _progress_reporter(request: web.BaseRequest) -> Callable[[], None]:
    """Returns a function that now and then sends ``102 Processing``, if the client has asked to see its upload's progress."""
    is_wanted = PROGRESS_HEADER in request.headers and request.secure
    reported_at = time.monotonic()

    def report() -> None:
        nonlocal reported_at
        if is_wanted and request.transport and time.monotonic() - reported_at > base.STALL_SECONDS / 8:
            reported_at = time.monotonic()
            request.transport.write(b"HTTP/1.1 102 Processing\r\n\r\n")

    return report
