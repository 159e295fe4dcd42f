"""The access rules of a private run: an object's name determines who may write it and who may read it.

The hub enforces these rules, and every reader checks them again.

At the hub, a worker's number W stands as ``W-S``, where S is its site's number. So the hub need not understand the log.
"""

import re
import struct
from typing import NamedTuple, Self

from disttrain.hub.store.members import OWNER, MemberList
from disttrain.hub.store.signing import is_signed_by

_NUMBER = "(?:0|[1-9][0-9]{0,11})"
_FOLDER = f"(?P<folder>(?:again/(?P<attempt>{_NUMBER})/)?)"
_UP = f"(?:round/{_NUMBER}|recipe|site)/from"
_DOWN = f"(?:round/{_NUMBER}|site)/to"
_TO_ALL = f"(?P<beat>round/{_NUMBER}/alive)|(?:snapshot/{_NUMBER}|start)/from"
OF_A_WORKER = re.compile(
    f"{_FOLDER}(?:(?P<up>{_UP})|(?P<down>{_DOWN})|{_TO_ALL})/(?P<worker>{_NUMBER})(?:-(?P<site>{_NUMBER}))?/(?P<rest>.*)"
)
OF_ANY_MEMBER = re.compile(f"{_FOLDER}(?:run|notice/(?P<notice>{_NUMBER}))")
_OF_THE_OWNER = re.compile(f"{_FOLDER}owner/.*")

_HEADER = struct.Struct(">BHH")
_VERSION = 2  # an ordinary run's objects have 1
HEADER_BYTES = _HEADER.size


class Access(NamedTuple):
    """The one ``writer`` of an object, and its one ``reader`` besides the owner. None stands for all members."""

    writer: int | None
    reader: int | None


def access_to(name: str) -> Access:
    if OF_ANY_MEMBER.fullmatch(name):
        return Access(None, None)
    if (match := OF_A_WORKER.fullmatch(name)) and match["site"]:
        site = int(match["site"])
        return Access(OWNER if match["down"] else site, site if match["up"] or match["down"] else None)
    return Access(OWNER, OWNER if _OF_THE_OWNER.fullmatch(name) else None)


class ObjectHeader(NamedTuple):
    """The unencrypted beginning of an object. A nonce, the ciphertext and the author's signature follow."""

    author: int
    epoch: int

    def encode(self) -> bytes:
        return _HEADER.pack(_VERSION, *self)

    @classmethod
    def of(cls, data: bytes) -> Self | None:
        return cls(*_HEADER.unpack_from(data)[1:]) if len(data) >= HEADER_BYTES and data[0] == _VERSION else None


def is_from_a_site(members: MemberList, run: str, name: str, data: bytes) -> bool:
    """Returns whether the site in an object's header has signed it, and was a member in that epoch."""
    if (header := ObjectHeader.of(data)) is None or header.author in members.revoked[: header.epoch]:
        return False
    site = members.sites.get(header.author)
    return site is not None and site.identity is not None and is_signed_by(site.identity.signing_key, run, name, data)
