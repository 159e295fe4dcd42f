"""The keys of a private run. The owner derives all of them from its secret, and hands each site its own by HPKE (RFC 9180).

A site shares its *pair key* with the owner alone. All members share the *run key* of an epoch, which lasts
until the next revocation.
"""

import os
from dataclasses import dataclass, field
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from disttrain.core.library_versions import refuse_an_older
from disttrain.hub.store.base import Refused
from disttrain.hub.store.members import OWNER, MemberList, SiteIdentity, SiteMember
from disttrain.hub.store.secret import Secret, run_of
from disttrain.hub.store.signing import Signer, context

_KEY_BYTES = 32
_NONCE_BYTES = 12


@dataclass(frozen=True)
class Keyring:
    """The keys that the member ``number`` has under one version of the list of ``members``."""

    members: MemberList
    number: int
    pair_keys: dict[int, bytes] = field(repr=False)
    run_keys: list[bytes] = field(repr=False)

    def key_for(self, reader: int | None, epoch: int) -> bytes | None:
        """Returns the pair key of ``reader``, if this member has it. Without a reader, returns the run key of ``epoch``."""
        return self.run_keys[epoch] if reader is None else self.pair_keys.get(reader)


def owners_keyring(secret: Secret, members: MemberList) -> Keyring:
    """Derives a pair key from its site's own keys, and a run key from the invitations of those who were revoked before.

    A hub can show an old list, after which the owner gives out a number again. It cannot make two sites have the same keys.
    """
    pair_keys = {OWNER: secret.derive(f"pair {OWNER}")}
    for number, site in members.sites.items():
        if site.identity is not None:
            whose = number if site.has_keys_by_number else f"{site.invitation_key} {site.identity.sealing_key}"
            pair_keys[number] = secret.derive(f"pair {whose}")
    revoked = [each if members.sites[each].has_keys_by_number else members.sites[each].invitation_key for each in members.revoked]
    run_keys = [secret.derive(f"run without {revoked[:epoch]}") for epoch in range(members.epoch + 1)]
    return Keyring(members, OWNER, pair_keys, run_keys)


def sites_keyring(secret: Secret, run: str, members: MemberList) -> Keyring:
    identity = identity_of(secret, run)
    for number, site in members.current.items():
        if site.identity == identity:
            keys = _hpke().decrypt(bytes.fromhex(site.keys), _sealing_key(secret), info=context("keys", run, str(number)))
            pair_key, *run_keys = (keys[start : start + _KEY_BYTES] for start in range(0, len(keys), _KEY_BYTES))
            return Keyring(members, number, {number: pair_key}, run_keys)
    raise Refused("this site is not on the run's list of members: ask the owner for a new invitation")


def with_keys(secret: Secret, members: MemberList) -> MemberList:
    """Seals each admitted site's keys into the list. Raises ``ValueError`` if a site's public key is unusable."""
    hpke = _hpke()
    keyring = owners_keyring(secret, members)

    def sealed(number: int, site: SiteMember) -> str:
        if site.identity is None or number in members.revoked:
            return ""
        public_key = X25519PublicKey.from_public_bytes(bytes.fromhex(site.identity.sealing_key))
        keys = b"".join([keyring.pair_keys[number], *keyring.run_keys])
        return hpke.encrypt(keys, public_key, info=context("keys", secret.run, str(number))).hex()

    sites = {number: site.model_copy(update={"keys": sealed(number, site)}) for number, site in members.sites.items()}
    return members.model_copy(update={"sites": sites})


def identity_of(secret: Secret, run: str) -> SiteIdentity:
    refuse_an_older("cryptography")  # before a site uses up its invitation
    sealing_key = _sealing_key(secret).public_key().public_bytes_raw().hex()
    return SiteIdentity(signing_key=Signer(secret, run).public_key, sealing_key=sealing_key, token_hash=run_of(secret.token))


def _hpke() -> Any:
    refuse_an_older("cryptography")
    from cryptography.hazmat.primitives.hpke import AEAD, KDF, KEM, Suite

    return Suite(KEM.X25519, KDF.HKDF_SHA256, AEAD.AES_256_GCM)


def _sealing_key(secret: Secret) -> X25519PrivateKey:
    return X25519PrivateKey.from_private_bytes(secret.derive("sealing"))


def seal(key: bytes, data: bytes, associated: bytes) -> bytes:
    nonce = os.urandom(_NONCE_BYTES)
    return nonce + AESGCM(key).encrypt(nonce, data, associated)


def unseal(key: bytes, sealed: bytes | memoryview, associated: bytes) -> bytes | None:
    try:
        return AESGCM(key).decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], associated)
    except (InvalidTag, ValueError):
        return None
