"""Parses and prints join lines and hub addresses. Each holds a secret, which ``text()`` shows, and ``str`` and ``repr`` do not.

- A hub's address, ``hub-SECRET@PLACE``, lets its holder start runs on that hub.
- A join line, ``run-SECRET@PLACE``, makes its holder a member of one run, and of no other.
- ``owner-SECRET@PLACE`` makes its holder the owner of a private run.
- ``site-SECRET.PUBLIC@PLACE`` invites a site to a private run. PUBLIC has the run's name, its owner's public key, and a checksum.

In place of any of these, users may write ``env:NAME`` or ``@FILE``. `core/command_line.py` hides a secret that is an argument.
"""

import hashlib
from dataclasses import dataclass
from typing import ClassVar

from disttrain.core.errors import UserError
from disttrain.hub.store.places import HubPlace, Place, from_base32, parse_place, to_base32
from disttrain.hub.store.secret import Secret, look_up
from disttrain.hub.store.signing import Signer

_RUN_BYTES, _KEY_BYTES, _CHECK_BYTES = 16, 32, 2


@dataclass(frozen=True)
class JoinLine:
    """All that a worker needs to take part in a run, except a bucket's credentials."""

    secret: Secret
    place: Place
    is_private: ClassVar[bool] = False

    @classmethod
    def parse(cls, text: str) -> "JoinLine":
        text = look_up(text)
        if text.startswith("hub-"):
            raise UserError("this is a hub's address, which is for --hub; a run is joined by the line that begins with run-")
        if text.startswith(("owner-", "site-")) and "@" in text:
            return _private_line(text)
        if not text.startswith("run-") or "@" not in text:
            raise UserError(
                "expected the line that the run printed when it started, run-SECRET@PLACE, or env:NAME or @FILE that holds it. "
                "A private or federated run has lines that begin with owner- or site-"
            )
        return cls(*_split(text.removeprefix("run-")))

    @property
    def run(self) -> str:
        """The run's public name."""
        return self.secret.run

    @property
    def host(self) -> str | None:
        """The hub's host; None for a bucket or folder."""
        return self.place.host if isinstance(self.place, HubPlace) else None

    def text(self) -> str:
        return f"run-{self.secret.text()}@{self.place.text()}"

    def __str__(self) -> str:
        return f"run {self.run[:8]} at {self.place}"


@dataclass(frozen=True)
class OwnerLine(JoinLine):
    place: HubPlace
    is_private = True

    @property
    def owners_key(self) -> str:
        return Signer(self.secret, self.run).public_key

    def text(self) -> str:
        return f"owner-{self.secret.text()}@{self.place.text()}"


@dataclass(frozen=True)
class SiteLine(JoinLine):
    """A site's invitation to a private run. None of the run's keys can be derived from its secret."""

    place: HubPlace
    run_name: str
    owners_key: str
    is_private = True

    @property
    def run(self) -> str:
        return self.run_name

    def text(self) -> str:
        public = _with_checksum(bytes.fromhex(self.run_name + self.owners_key))
        return f"site-{self.secret.text()}.{to_base32(public)}@{self.place.text()}"


def _with_checksum(data: bytes) -> bytes:
    return data + hashlib.sha256(data).digest()[:_CHECK_BYTES]


def _private_line(text: str) -> OwnerLine | SiteLine:
    front, _, rest = text.partition("@")
    if not isinstance(place := parse_place(rest), HubPlace):
        raise UserError("a private run's line has https:// after the @: copy it again")
    if front.startswith("owner-"):
        return OwnerLine(Secret.parse(front.removeprefix("owner-")), place)
    secret, _, rest = front.removeprefix("site-").partition(".")
    public = from_base32(rest, _RUN_BYTES + _KEY_BYTES + _CHECK_BYTES)
    if public is None or public != _with_checksum(public[:-_CHECK_BYTES]):
        raise UserError("the invitation is cut or mistyped before the @: copy it again")
    return SiteLine(Secret.parse(secret), place, public[:_RUN_BYTES].hex(), public[_RUN_BYTES:-_CHECK_BYTES].hex())


def parse_steering(text: str) -> JoinLine:
    """Parses a line whose holder may stop or coordinate the run. Raises a UserError for a site's invitation."""
    if isinstance(line := JoinLine.parse(text), SiteLine):
        raise UserError("this is a site's line, and only the owner steers a private run: give the line that begins with owner-")
    return line


def parse_owner(text: str) -> OwnerLine:
    text = look_up(text)
    if not is_join_line(text) or not isinstance(line := parse_steering(text), OwnerLine):
        sources = "`disttrain new-run ADDRESS --private` prints one, and so does `disttrain federated` with --hub"
        raise UserError(f"expected a private run's line that begins with owner-: {sources}")
    return line


@dataclass(frozen=True)
class HubAddress:
    secret: Secret
    place: HubPlace

    def text(self) -> str:
        return f"hub-{self.secret.text()}@{self.place.text()}"

    def __str__(self) -> str:
        return str(self.place)


def is_join_line(text: str) -> bool:
    text = look_up(text)
    return (text.startswith("run-") and "@" in text) or (text.startswith(("owner-", "site-")) and "@https://" in text)


def parse_hub(text: str) -> HubAddress | Place:
    """Reads what ``--hub`` takes: a hub's address, a bucket or a folder."""
    text = look_up(text)
    if is_join_line(text):
        raise UserError("this is the line of a run, which is for `disttrain join`; a hub's address begins with hub-")
    if text.startswith("hub-") and "@" in text:
        secret, place = _split(text.removeprefix("hub-"))
        if not isinstance(place, HubPlace):
            raise UserError("a hub's address has https:// after the @; a bucket or folder is written without a secret")
        return HubAddress(secret, place)
    place = parse_place(text)
    if isinstance(place, HubPlace):
        raise UserError("the hub's secret is missing: give the whole address that `disttrain hub` prints, from hub- on")
    return place


def parse_private_hub(text: str) -> HubAddress:
    if not isinstance(address := parse_hub(text), HubAddress):
        raise UserError(
            "a private run needs a hub, because a bucket or folder cannot keep sites from deleting each other's objects: "
            "start `disttrain hub`, and give the address that it prints"
        )
    return address


def _split(text: str) -> tuple[Secret, Place]:
    secret, _, place = text.partition("@")
    return Secret.parse(secret), parse_place(place)
