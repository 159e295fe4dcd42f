"""Authenticated encryption ("sealing") of objects, so that a store can neither read nor forge them.

Each member of the run seals what it writes, with a key from the run's secret. The store still sees names, sizes and times, and it
can withhold objects.

A sealed object is a version byte, a nonce of 96 bits, and AES-256-GCM's ciphertext with its tag. The nonce is random, since
one made from the name would repeat when two workers race for that name. The run and the name are associated data, so an
object is valid only where it was written.
"""

import os
from collections.abc import Sequence

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from disttrain.hub.store.base import MAX_OBJECT_BYTES, Damaged, Refused, Store, check_name
from disttrain.hub.store.hub_requests import DiskSpace
from disttrain.hub.store.secret import Secret

_VERSION = b"\x01"
_NONCE_BYTES = 12
_HEAD_BYTES = len(_VERSION) + _NONCE_BYTES
SEAL_BYTES = _HEAD_BYTES + 16
MAX_SEALED_BYTES = MAX_OBJECT_BYTES + SEAL_BYTES


def check_size(name: str, size: int, limit: int = MAX_SEALED_BYTES) -> None:
    if size > limit:
        raise Refused(f"{name} has {size} bytes, and an object may have {limit}")


class SealedStore(Store):
    """Encrypts what goes into ``inner``, and decrypts and verifies what comes out. ``place`` names the store in messages.

    Any thread may call it, as it may call ``inner``. It needs no lock, because no call changes its own state.
    """

    def __init__(self, inner: Store, secret: Secret, place: str = "the store") -> None:
        self.inner = inner
        self.traffic = inner.traffic
        self.piece_bytes = inner.piece_bytes
        self.bills_requests = inner.bills_requests
        self.has_series = inner.has_series
        self._cipher = AESGCM(secret.key)
        self._run = secret.run
        self._place = place

    def create(self, name: str, data: bytes) -> bool:
        check_name(name)
        check_size(name, len(data), MAX_OBJECT_BYTES)
        nonce = os.urandom(_NONCE_BYTES)
        return self.inner.create(name, _VERSION + nonce + self._cipher.encrypt(nonce, data, self._context(name)))

    def get(self, name: str, wait: float = 0.0) -> bytes | None:
        sealed = self.inner.get(name, wait)
        return None if sealed is None else self._unseal(name, sealed)

    def list(self, prefix: str) -> list[str]:
        return self.inner.list(prefix)

    def delete(self, prefix: str) -> None:
        self.inner.delete(prefix)

    def delete_many(self, prefixes: Sequence[str]) -> None:
        self.inner.delete_many(prefixes)

    def last(self, series: str) -> int | None:
        return self.inner.last(series)

    def forget(self, name: str) -> None:
        self.inner.forget(name)

    def room(self) -> DiskSpace | None:
        return self.inner.room()

    def close(self) -> None:
        self.inner.close()

    def _unseal(self, name: str, sealed: bytes) -> bytes:
        damaged = Damaged(f"{name} at {self._place} is not what a member of this run wrote: it was changed, cut or replaced")
        if len(sealed) < SEAL_BYTES or not sealed.startswith(_VERSION):
            raise damaged
        ciphertext = memoryview(sealed)[_HEAD_BYTES:]
        try:
            return self._cipher.decrypt(sealed[len(_VERSION) : _HEAD_BYTES], ciphertext, self._context(name))
        except InvalidTag:
            raise damaged from None

    def _context(self, name: str) -> bytes:
        return _VERSION + f"{self._run}/{name}".encode()
