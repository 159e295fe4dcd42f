"""The list of a private run's members. The owner signs each version as ``members/N``. It is not encrypted: the hub reads it."""

import json
from typing import Annotated, Self

from pydantic import BaseModel, ConfigDict, Field, model_validator

from disttrain.core.versions import MEMBERS, NewerRelease
from disttrain.hub.store.base import Refused

OWNER = 0
"""The owner's number as an author. Sites have those from 1 on, in the order of their invitations."""

PublicKey = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
TokenHash = Annotated[str, Field(pattern="^[0-9a-f]{32}$")]


class _Frozen(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")


class SiteIdentity(_Frozen):
    """The public side of a site's own secret. The site redeems its invitation by writing this as ``claim/NUMBER``."""

    signing_key: PublicKey
    sealing_key: PublicKey
    token_hash: TokenHash


class SiteMember(_Frozen):
    """One invited site."""

    name: str
    invitation_key: PublicKey
    invitation_hash: TokenHash
    identity: SiteIdentity | None = None
    """None until the owner has admitted the site."""
    keys: Annotated[str, Field(pattern="^([0-9a-f]{2})*$")] = ""
    """The site's pair key and the run's keys, sealed for the site by HPKE."""
    has_keys_by_number: bool = False
    """Whether version 0.2 has admitted or revoked the site. That version derived keys from a site's number, which may be given
    out again after a list is lost."""


class MemberList(_Frozen):
    sites: dict[Annotated[int, Field(ge=1, lt=2**16)], SiteMember] = {}
    revoked: tuple[int, ...] = ()
    """The numbers of revoked sites, in the order of their revocations. Each begins an epoch with a new key."""
    is_over: bool = False
    """Whether nobody will be admitted any more. Sites that wait for admission can read nothing but this list."""

    @model_validator(mode="after")
    def _revokes_only_its_sites(self) -> Self:
        if not {*self.revoked} <= self.sites.keys():
            raise ValueError("a revoked site is not on the list")
        return self

    @property
    def epoch(self) -> int:
        return len(self.revoked)

    @property
    def current(self) -> dict[int, SiteMember]:
        """The sites that are invited, and not revoked."""
        return {number: site for number, site in self.sites.items() if number not in self.revoked}

    def with_site(self, number: int, site: SiteMember) -> Self:
        return self.model_copy(update={"sites": self.sites | {number: site}})

    def encode(self) -> bytes:
        return json.dumps(self.model_dump(mode="json") | MEMBERS.stamp).encode()

    @classmethod
    def decode(cls, data: bytes) -> Self:
        try:
            return cls.model_validate(MEMBERS.upgraded(dict(json.loads(data)), "the run's list of members"))
        except NewerRelease as error:
            raise Refused(str(error)) from None
        except (ValueError, TypeError, RecursionError):
            raise Refused(
                "the run's list of members is damaged: restore the hub's folder, or remove the run there and continue it"
            ) from None
