"""The clients of a hub: ``HubStore`` for the objects of one run, and ``HubOwner`` for the hub's administrator."""

import threading
from typing import Any, Self

from disttrain.hub.store.base import (
    MAX_WAIT_SECONDS,
    Gone,
    KeyChanged,
    Lost,
    Refused,
    Store,
    StoreTraffic,
    Unreachable,
    check_name,
    check_prefix,
)
from disttrain.hub.store.hub_requests import (
    ALL_RUNS,
    ANY_START,
    AS_PRIVATE,
    HUB_HEADER,
    LAST,
    MAX_LISTING_BYTES,
    NO_SUCH_RUN,
    PROGRESS_HEADER,
    ROOM,
    ROOT,
    START_HEADER,
    DiskSpace,
    KeptRun,
    is_transient,
)
from disttrain.hub.store.hub_restarts import SeenObjects
from disttrain.hub.store.places import HubPlace
from disttrain.hub.store.sealing import MAX_SEALED_BYTES, check_size
from disttrain.hub.store.secret import Secret
from disttrain.hub.store.transport import Response, Transport, printable

_PROXY_ADVICE = " (if that goes on, let the hub's reverse proxy hold about 100 connections for each worker)"


class _Requests:
    """Requests for the paths below ``folder`` of a hub, with the token of ``secret``."""

    def __init__(self, place: HubPlace, folder: str, secret: Secret, traffic: StoreTraffic) -> None:
        self.place = f"the hub at {place}"
        self._url = f"{place}{ROOT}{folder}/"
        self._token = secret.token
        self._is_pinned = place.pin is not None
        self._transport = Transport(self.place, traffic, place.pin, if_broken="" if self._is_pinned else _PROXY_ADVICE)

    def close(self) -> None:
        self._transport.close()

    def make(
        self,
        method: str,
        path: str,
        expected: tuple[int, ...],
        body: bytes | None = None,
        *,
        token: str | None = None,
        wait: float = 0.0,
        max_bytes: int = MAX_SEALED_BYTES,
        start: str = ANY_START,
    ) -> Response:
        """Makes one request, and raises a ``StoreError`` unless the hub itself answers with an ``expected`` status."""
        headers = {"Authorization": f"Bearer {token or self._token}", START_HEADER: start}
        if body and self._is_pinned:  # without a pin there is a reverse proxy, and some take an interim answer for the final one
            headers[PROGRESS_HEADER] = "1"
        answer = self._transport.request(method, self._url + path, headers, body, max_bytes=max_bytes, wait=wait)
        if HUB_HEADER not in answer.headers:
            if answer.status == 413:
                raise Refused(f"a proxy before {self.place} refuses a body of {len(body or b'')} bytes: let it pass 5 MB")
            said = f"{self.place} cannot be reached: another server answers there, with status {answer.status}"
            # nginx answers 500 when it has no free connection.
            raise Unreachable(said + _PROXY_ADVICE * (answer.status == 500 and not self._is_pinned))
        if START_HEADER not in answer.headers:
            raise Refused(f"{self.place} has a release before 0.3.0: upgrade disttrain there, and start it again")
        if answer.status not in expected:
            kind = KeyChanged if answer.status == 409 else Unreachable if is_transient(answer.status) else Refused
            raise kind(f"{self.place} refuses: {printable(answer.body.decode(errors='replace'))}")
        return answer


class HubStore(Store):
    """The objects of the run that ``secret`` opens, as the hub keeps them: this class does not encrypt.

    Each start of a hub has a random id, which every request repeats. After a restart, no call succeeds until the ``SeenObjects``
    have shown that the hub has lost nothing.

    Any thread may call. ``_lock`` guards the witnesses and changes of the start's id, and is never held during a request.
    """

    piece_bytes = 1_000_000  # with its seal, below the 1 MiB that nginx lets through by default
    has_series = True

    def __init__(self, place: HubPlace, secret: Secret, run: str | None = None) -> None:
        """Takes the name of the ``run`` only for a site of a private run, whose secret does not determine that name."""
        super().__init__()
        self._requests = _Requests(place, run or secret.run, secret, self.traffic)
        self._lock = threading.Lock()
        self._witnesses = SeenObjects()
        self._start = ANY_START  # the id of the hub's start, from its first answer on
        self._ended_start = ""  # the id of a start that is known to be over
        self._loss = ""

    def register(self, hub_secret: Secret, is_private: bool = False) -> None:
        """Makes the hub keep this run. That takes the hub's own secret, which the run's members need not know."""
        self._requests.make("POST", AS_PRIVATE if is_private else "", (201,), b"", token=hub_secret.token)

    def create(self, name: str, data: bytes) -> bool:
        check_name(name)
        check_size(name, len(data))
        return self._make("PUT", name, (201, 412), data).status == 201

    def get(self, name: str, wait: float = 0.0) -> bytes | None:
        check_name(name)
        wait = min(max(wait, 0.0), MAX_WAIT_SECONDS)
        return _object_in(self._make("GET", f"{name}?wait={wait:.3f}", (200, 404, 410), wait=wait), name)

    def list(self, prefix: str) -> list[str]:
        check_prefix(prefix)
        return self._make("GET", prefix, (200,), max_bytes=MAX_LISTING_BYTES).body.decode(errors="replace").split()

    def delete(self, prefix: str) -> None:
        check_prefix(prefix)
        self._make("DELETE", prefix, (204,))

    def last(self, series: str) -> int | None:
        if (data := self.get(series + LAST)) is None:
            return None
        try:
            return int(data)
        except ValueError:
            raise Unreachable(f"{self._requests.place} answers with something that is no number") from None

    def forget(self, name: str) -> None:
        check_name(name)
        self._make("DELETE", name, (204,))

    def room(self) -> DiskSpace | None:
        if (data := self.get(ROOM)) is None:
            return None
        try:
            return DiskSpace.parse(data.decode())
        except ValueError:
            raise Unreachable(f"{self._requests.place} answers with something that is no report of its disk space") from None

    def close(self) -> None:
        self._requests.close()

    def _make(self, method: str, path: str, expected: tuple[int, ...], body: bytes | None = None, **limits: Any) -> Response:
        """Makes a request. If the hub has restarted (428), checks it for losses and repeats the request."""
        while not self.has_lost:
            start = self._start
            answer = self._requests.make(method, path, (*expected, 428), body, start=start, **limits)
            if answer.status == 428:
                self._check_restart(start, answer.headers[START_HEADER])
                continue
            with self._lock:
                answered = answer.headers[START_HEADER]
                if self._start == ANY_START:
                    self._start = answered
                elif answered != self._start or answered == self._ended_start:
                    raise Unreachable(f"{self._requests.place} has started again")  # and may have lost what this answer says
                if answer.status == 201 or (method, answer.status) == ("GET", 200):
                    self._witnesses.note(path.partition("?")[0], body or answer.body, is_own=method == "PUT")
            return answer
        raise Lost(self._loss)

    def _check_restart(self, before: str, start: str) -> None:
        """Accepts the hub's new ``start`` in place of ``before``, or notes a loss. Several threads may check at once."""

        def get(name: str) -> bytes | None:
            return _object_in(self._requests.make("GET", name, (200, 404, 410), start=start), name)

        with self._lock:
            if self._start != before:  # another thread was quicker
                return
            self._ended_start = before
            witnesses = self._witnesses.copy()
        try:
            missing = witnesses.first_missing(get)
            loss = missing and f"has lost the newest part of this run ({missing}), as it does if a backup is put back"
        except Refused as error:
            if NO_SUCH_RUN not in str(error):
                raise
            loss = "has started again without this run, or without this member of it"
        with self._lock:
            if loss:
                self._loss = f"{self._requests.place} {loss}"
                self.has_lost = True
            elif self._start == before:
                self._start = start


def _object_in(answer: Response, name: str) -> bytes | None:
    if answer.status == 410:
        raise Gone(f"the hub has deleted {name}")
    return answer.body if answer.status == 200 else None


class HubOwner:
    """Lists and removes a hub's runs, by the hub's own secret. It cannot read them."""

    TIMEOUT_SECONDS = 300.0
    """The timeout of a request. The hub is silent while it goes through its files, of which a long run has millions."""

    def __init__(self, place: HubPlace, hub_secret: Secret) -> None:
        self._requests = _Requests(place, ALL_RUNS, hub_secret, StoreTraffic())

    def runs(self) -> list[KeptRun]:
        answer = self._requests.make("GET", "", (200, 400), wait=self.TIMEOUT_SECONDS, max_bytes=MAX_LISTING_BYTES)
        if answer.status == 400:
            raise Refused(
                f"{self._requests.place} is too old to list or remove runs: upgrade disttrain there, and start it again"
            )
        try:
            return [KeptRun.parse(line) for line in answer.body.decode().splitlines()]
        except ValueError:
            raise Refused(f"{self._requests.place} answers with something that is no list of runs") from None

    def remove(self, run: str) -> bool:
        """Returns whether the hub has had that run."""
        return self._requests.make("DELETE", run, (204, 404), wait=self.TIMEOUT_SECONDS).status == 204

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._requests.close()
