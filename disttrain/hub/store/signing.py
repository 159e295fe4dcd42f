"""Ed25519 signatures of a private run's objects. Each holds for one name in one run, so no object can be replayed elsewhere."""

import hashlib

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from disttrain.hub.store.secret import Secret

SIGNATURE_BYTES = 64


def context(purpose: str, run: str, name: str, more: bytes = b"") -> bytes:
    """Joins the fields, each after its length, so that no two contexts are equal."""
    fields = b"disttrain private 1", purpose.encode(), run.encode(), name.encode(), more
    return b"".join(len(each).to_bytes(4) + each for each in fields)


class Signer:
    """Signs objects of one run, with a key that is derived from ``secret``."""

    def __init__(self, secret: Secret, run: str) -> None:
        self._key = Ed25519PrivateKey.from_private_bytes(secret.derive("signing"))
        self._run = run
        self.public_key = self._key.public_key().public_bytes_raw().hex()

    def signed(self, name: str, body: bytes) -> bytes:
        return body + self._key.sign(_message(self._run, name, body))


def body_of(signed: bytes) -> bytes:
    return signed[:-SIGNATURE_BYTES]


def is_signed_by(public_key: str, run: str, name: str, signed: bytes) -> bool:
    message = _message(run, name, memoryview(signed)[:-SIGNATURE_BYTES])
    try:
        Ed25519PublicKey.from_public_bytes(bytes.fromhex(public_key)).verify(signed[-SIGNATURE_BYTES:], message)
    except (InvalidSignature, ValueError):
        return False
    return True


def _message(run: str, name: str, body: bytes | memoryview) -> bytes:
    return context("signature", run, name, hashlib.sha256(body).digest())
