"""Stores in a shared folder or an S3-compatible bucket, built on obstore. Neither announces a new object, so ``get`` polls."""

import os
import posixpath
import re
import threading
import time
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import timedelta
from typing import Any, Literal

import obstore
from obstore import exceptions
from obstore.store import LocalStore, S3Store

from disttrain.core.errors import UserError
from disttrain.hub.store import base
from disttrain.hub.store.base import (
    MAX_OBJECT_BYTES,
    MAX_WAIT_SECONDS,
    Damaged,
    NobodyListens,
    Refused,
    Store,
    StoreError,
    Unreachable,
    check_name,
    check_prefix,
)
from disttrain.hub.store.hub_requests import is_transient
from disttrain.hub.store.places import BucketPlace, FolderPlace
from disttrain.hub.store.sealing import MAX_SEALED_BYTES, check_size
from disttrain.hub.store.transport import Response, Transport, printable

_ERROR_CODE = re.compile(r"(?:<Code>|\(code: )(\w{1,64})[<)]")  # S3's XML, or obstore's text for a key of a bulk delete
_DENIALS = (exceptions.PermissionDeniedError, exceptions.UnauthenticatedError, PermissionError)
_CHECK_KEYS = "check its name, endpoint and region, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and the clock"
_RENEW_KEYS = (
    "the temporary keys have expired, or AWS_SESSION_TOKEN is not theirs. Keys are read only at the start: start this site again "
    "with keys that last as long as the run"
)
_GRANT_RIGHTS = (
    "the keys need s3:GetObject, s3:PutObject and s3:DeleteObject for the objects, and s3:ListBucket for the bucket itself. "
    "Without that, S3 denies even a check for an object that is not there yet"
)
_ADVICE = {  # by the codes of permanent errors
    "AccessDenied": f"{_GRANT_RIGHTS}. If they have these, check the bucket's name and this host's clock",
    **dict.fromkeys(("ExpiredToken", "TokenRefreshRequired", "InvalidToken", "InvalidTokenId"), _RENEW_KEYS),
    **dict.fromkeys(("InvalidAccessKeyId", "SignatureDoesNotMatch"), _CHECK_KEYS),
}
# Estimates for the requests that obstore sends itself, whose bytes we cannot count.
_REQUEST_BYTES = 700  # a signed request, or its answer
_LISTED_BYTES = 250  # one name in a listing


class _Obstore(Store):
    """The base of folders and buckets. ``place`` names the store in messages.

    A subclass's ``run`` is the run's public name, which is derived from its secret. Objects come encrypted (`sealing.py`).

    Calls run in their callers' threads, without a lock. :meth:`close` sets an event, which wakes the calls that poll.
    """

    longest_pause: float  # between two polls for an object, in seconds

    def __init__(self, place: str) -> None:
        super().__init__()
        self._place = place
        self._closed = threading.Event()

    @abstractmethod
    def _store(self) -> LocalStore | S3Store: ...

    @abstractmethod
    def _write(self, name: str, data: bytes) -> bool: ...

    @abstractmethod
    def _read(self, name: str) -> bytes | None: ...

    def create(self, name: str, data: bytes) -> bool:
        check_name(name)
        check_size(name, len(data))
        with self._calling():
            return self._write(name, data)

    def get(self, name: str, wait: float = 0.0) -> bytes | None:
        check_name(name)
        deadline = time.monotonic() + min(wait, MAX_WAIT_SECONDS)
        pause = self.longest_pause / 8
        while True:
            with self._calling():
                data = self._read(name)
            if data is not None or (left := deadline - time.monotonic()) <= 0:
                return data
            self._closed.wait(min(pause, left))
            pause = min(1.5 * pause, self.longest_pause)

    def list(self, prefix: str) -> list[str]:
        check_prefix(prefix)
        with self._calling():
            return sorted(entry["path"] for batch in obstore.list(self._store(), prefix or None) for entry in batch)

    def forget(self, name: str) -> None:
        check_name(name)
        with self._calling(), suppress(FileNotFoundError):
            obstore.delete(self._store(), name)

    def close(self) -> None:
        self._closed.set()

    @contextmanager
    def _calling(self) -> Iterator[None]:
        """Turns the errors of obstore and of the file system into ``Refused`` or ``Unreachable``."""
        if self._closed.is_set():
            raise Refused("the store has been closed")
        try:
            yield
        except (exceptions.BaseError, OSError) as error:
            if advice := _ADVICE.get(_error_summary(error)):
                raise Refused(f"{self._place} answers {_error_summary(error)}: {advice}") from None
            if isinstance(error, _DENIALS):
                raise Refused(f"{self._place} denies access: {_error_summary(error)}") from None
            raise Unreachable(f"{self._place} fails: {_error_summary(error)}") from None


def _error_summary(error: Exception) -> str:
    """Returns S3's error code alone if there is one, since the rest of such an answer can repeat the credentials."""
    code = _ERROR_CODE.search(str(error))
    return code[1] if code else printable(str(error).partition("\n")[0])


class FolderStore(_Obstore):
    """The objects of one run in a folder that all hosts have mounted. Folders that sync, such as Dropbox's, cannot serve."""

    longest_pause = 0.1

    def __init__(self, place: FolderPlace, run: str) -> None:
        super().__init__(f"the folder {place}")
        self._folder = place.path / run
        self._opened: LocalStore | None = None

    def register(self) -> None:
        """Creates the folder of a new run."""
        with self._calling():
            self._folder.mkdir(parents=True, exist_ok=True)

    def delete(self, prefix: str) -> None:
        for name in self.list(prefix):
            with self._calling(), suppress(FileNotFoundError):
                obstore.delete(self._store(), name)

    def _store(self) -> LocalStore:
        if self._opened is None:
            if not self._folder.is_dir():
                raise Refused(f"{self._place} has no run with this secret: is it mounted here, under the same path?")
            self._opened = LocalStore(self._folder, automatic_cleanup=True)
        return self._opened

    def _write(self, name: str, data: bytes) -> bool:
        self._check_folder()
        self.traffic.add(sent=len(data))
        try:
            obstore.put(self._store(), name, data, mode="create", use_multipart=False)
        except exceptions.AlreadyExistsError:
            return False
        return True

    def _read(self, name: str) -> bytes | None:
        try:
            found = obstore.get(self._store(), name)
            if found.meta["size"] > MAX_SEALED_BYTES:
                raise Damaged(f"{name} in {self._place} has more than the {MAX_SEALED_BYTES} bytes that are allowed")
            data = bytes(found.bytes())
        except FileNotFoundError:
            self._check_folder()
            return None
        self.traffic.add(received=len(data))
        return data

    def _check_folder(self) -> None:
        """Keeps a worker whose mount is gone from going on alone, in the empty folder beneath it."""
        self._store()
        if not self._folder.is_dir():
            raise Unreachable(f"the run has vanished from {self._place}: is that still mounted?")


def with_settings(place: BucketPlace) -> BucketPlace:
    """Fills in the endpoint and region from AWS's usual variables, so that a join line carries them."""
    variables = os.environ
    endpoint = variables.get("AWS_ENDPOINT_URL_S3") or variables.get("AWS_ENDPOINT_URL") or variables.get("AWS_ENDPOINT")
    region = variables.get("AWS_REGION") or variables.get("AWS_DEFAULT_REGION")
    return replace(place, endpoint=place.endpoint or endpoint or None, region=place.region or region or None)


def _s3_settings(place: BucketPlace) -> Any:
    """Returns obstore's config. It always has keys, since obstore would otherwise ask a cloud's metadata address for them."""
    keys = {"access_key_id": "AWS_ACCESS_KEY_ID", "secret_access_key": "AWS_SECRET_ACCESS_KEY"}
    if missing := [name for name in keys.values() if not os.environ.get(name)]:
        raise UserError(f"{place} needs credentials on every host: set {' and '.join(missing)}")
    settings = {key: os.environ[name] for key, name in keys.items()}
    settings["region"] = place.region or "us-east-1"
    if token := os.environ.get("AWS_SESSION_TOKEN"):
        settings["session_token"] = token
    if place.endpoint:
        # The second setting replaces this host's AWS_ENDPOINT_URL_S3, which would win against the first.
        settings["endpoint"] = settings["aws_endpoint_url_s3"] = place.endpoint.rstrip("/")
    return settings


class BucketStore(_Obstore):
    """The objects of one run in a bucket.

    obstore lists, deletes and signs. Objects travel by ``Transport``, to signed URLs: obstore limits an upload's total time,
    and shows neither its progress nor its bytes.
    """

    piece_bytes = MAX_OBJECT_BYTES
    bills_requests = True
    longest_pause = 1.0

    def __init__(self, place: BucketPlace, run: str) -> None:
        super().__init__(f"the bucket {place}")
        self._transport = Transport(self._place, self.traffic)
        self._bucket = S3Store(
            place.bucket,
            prefix=f"{place.path}/{run}".lstrip("/"),
            config=_s3_settings(place),
            client_options={
                "allow_http": (place.endpoint or "").startswith("http://"),
                "connect_timeout": timedelta(seconds=base.STALL_SECONDS),
                "timeout": timedelta(seconds=4 * base.STALL_SECONDS),  # of one page of names
            },
            retry_config={"max_retries": 0},
        )

    def list(self, prefix: str) -> list[str]:
        names = super().list(prefix)
        self.traffic.add(sent=_REQUEST_BYTES, received=_REQUEST_BYTES + _LISTED_BYTES * len(names))
        return names

    def delete(self, prefix: str) -> None:
        self.delete_many([prefix])

    def delete_many(self, prefixes: Sequence[str]) -> None:
        """Lists the folder that has all prefixes once. S3 deletes up to 1,000 names in a request."""
        for prefix in prefixes:
            check_prefix(prefix)
        folder = posixpath.commonpath(prefixes)
        if names := [name for name in self.list(folder and f"{folder}/") if name.startswith(tuple(prefixes))]:
            with self._calling(), suppress(FileNotFoundError):
                obstore.delete(self._bucket, names)
            self.traffic.add(sent=_REQUEST_BYTES + _LISTED_BYTES * len(names) // 2, received=_REQUEST_BYTES)

    def close(self) -> None:
        super().close()
        self._transport.close()

    def _store(self) -> S3Store:
        return self._bucket

    def _write(self, name: str, data: bytes) -> bool:
        answer = self._request("PUT", name, {"If-None-Match": "*"}, data)
        if answer.status not in (200, 412):
            raise self._explain(answer)
        return answer.status == 200

    def _read(self, name: str) -> bytes | None:
        answer = self._request("GET", name, {})
        if answer.status == 404 and b"NoSuchKey" in answer.body:
            return None
        if answer.status != 200:
            raise self._explain(answer)
        return answer.body

    def _request(self, method: Literal["GET", "PUT"], name: str, headers: dict[str, str], body: bytes | None = None) -> Response:
        url = obstore.sign(self._bucket, method, name, timedelta(hours=1))
        try:
            return self._transport.request(method, url, headers, body, max_bytes=MAX_SEALED_BYTES)
        except NobodyListens as error:
            # Callers take NobodyListens to mean that a hub has ended, maybe with the run's first host. A bucket is no such hub.
            raise Unreachable(str(error)) from None

    def _explain(self, answer: Response) -> StoreError:
        code = _ERROR_CODE.search(answer.body.decode(errors="replace"))
        said = f"{self._place} answers {code[1] if code else 'with status'} ({answer.status})"
        if answer.status == 501 or (code and code[1] == "NotImplemented"):
            return Refused(f"{said}: it cannot create an object only if it is absent; use another store, or `disttrain hub`")
        # 409: another upload of this name is under way. An answer without a code is a proxy's.
        if is_transient(answer.status) or answer.status == 409 or not code or code[1] == "RequestTimeout":
            return Unreachable(said)
        return Refused(f"{said}: {_ADVICE.get(code[1], _CHECK_KEYS)}")
