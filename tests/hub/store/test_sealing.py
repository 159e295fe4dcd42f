"""Sealed objects open only whole, under their own name and secret."""

import hashlib
import hmac

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from hypothesis import given, settings, strategies as st

from disttrain.hub.store.base import Damaged
from disttrain.hub.store.sealing import SealedStore
from disttrain.hub.store.secret import Secret
from tests.hub.store.memory import MemoryStore

SECRET = Secret(bytes(range(16)))
seeded = settings(max_examples=100, derandomize=True, database=None, deadline=None)


def sealed(data, name="a", secret=SECRET):
    inner = MemoryStore()
    SealedStore(inner, secret).create(name, data)
    return inner.get(name)


def opened(stored, name="a", secret=SECRET):
    inner = MemoryStore()
    inner.create(name, stored)
    return SealedStore(inner, secret).get(name)


def hkdf(purpose):
    """The first block of RFC 5869."""
    extracted = hmac.digest(b"disttrain mailbox 1", SECRET.value, "sha256")
    return hmac.digest(extracted, purpose + b"\x01", "sha256")


def test_the_format_is_aes_gcm_under_a_key_that_is_not_the_token():
    stored = sealed(b"weights", "round/1")
    run = hashlib.sha256(hkdf(b"token").hex().encode()).hexdigest()[:32]
    assert SECRET.token == hkdf(b"token").hex()
    assert AESGCM(hkdf(b"key")).decrypt(stored[1:13], stored[13:], b"\x01" + f"{run}/round/1".encode()) == b"weights"


def test_the_same_object_never_has_the_same_nonce():
    assert len({sealed(b"x")[1:13] for _ in range(50)}) == 50


def test_every_changed_bit_and_every_cut_is_noticed():
    stored = sealed(b"abc")
    number = int.from_bytes(stored)
    flipped = [(number ^ 1 << bit).to_bytes(len(stored)) for bit in range(8 * len(stored))]
    for wrong in (*flipped, *(stored[:length] for length in range(len(stored))), stored + b"\0"):
        with pytest.raises(Damaged):
            opened(wrong)


@seeded
@given(st.binary(max_size=80))
def test_an_object_opens_only_under_its_name_and_secret(data):
    stored = sealed(data)
    assert opened(stored) == data
    for wrong in (lambda: opened(stored, "b"), lambda: opened(stored, secret=Secret(bytes(16))), lambda: opened(b"\x01" + data)):
        with pytest.raises(Damaged):
            wrong()
