"""The owner's own copy of a private run's members and terms, in ``.disttrain/members/`` below its working folder.

Every command of the owner merges the hub's list into the copy, and the copy into the hub's list. So a hub that was lost, or
restored from a backup, neither forgets a site nor lets a revoked one in again. The copy has no secret.
"""

import json
from pathlib import Path
from typing import NamedTuple

from disttrain.core.disk import sync_folder, write_atomically
from disttrain.core.errors import UserError
from disttrain.core.locks import file_lock
from disttrain.core.log import logger
from disttrain.core.versions import OWNERS_COPY, NewerRelease
from disttrain.hub.site_names import FOLDER
from disttrain.hub.store.base import Refused
from disttrain.hub.store.members import MemberList, SiteMember


class KeptMembers(NamedTuple):
    """The content of the copy: the list of members, and the run's ``--min-workers``."""

    members: MemberList
    least: int


class OwnersCopy:
    def __init__(self, run: str) -> None:
        self.path = Path(FOLDER, "members", f"{run}.json").absolute()
        self._has_warned = False

    def read(self) -> KeptMembers | None:
        try:
            stored = OWNERS_COPY.upgraded(dict(json.loads(self.path.read_bytes())), self.path)
            return KeptMembers(MemberList.decode(json.dumps(stored["members"]).encode()), max(1, int(stored["least"])))
        except (FileNotFoundError, NotADirectoryError):
            return None
        except NewerRelease:
            raise
        except OSError as error:
            raise UserError(f"cannot read the run's members in {self.path}: {error.strerror}") from None
        except (ValueError, TypeError, KeyError, OverflowError, RecursionError, Refused):
            raise UserError(f"{self.path} is damaged: restore it, or delete it if the hub has the run's newest members") from None

    def keep(self, members: MemberList, least: int) -> None:
        """Merges a list into the copy, under a file lock against other threads and processes. If writing fails, it warns once."""
        try:
            with file_lock(self.path.parents[1] / "members.lock"):  # `invite` and the owner's running process both write
                self.path.parent.mkdir(mode=0o700, exist_ok=True)
                before = self.read()
                if (now := KeptMembers(members if before is None else joined(members, before.members), least)) != before:
                    (self.path.parents[1] / ".gitignore").write_text("*\n")
                    stored = {"members": json.loads(now.members.encode()), "least": least}
                    write_atomically(self.path, json.dumps(stored | OWNERS_COPY.stamp))
                    sync_folder(self.path.parent)
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                logger.warning(f"the run's members cannot be kept in {self.path.parent} ({error.strerror}): if the hub loses "
                               "them, all sites need new invitations")  # fmt: skip


def joined(shown: MemberList, kept: MemberList) -> MemberList:
    """Returns the list that a hub shows, with every invitation, admission and revocation that only ``kept`` has.

    The hub's numbers and epochs stay, so its objects stay readable. An invitation is revoked if its name has been invited anew
    since, or if it has been redeemed for a second time.
    """
    members = shown
    numbers = {site.invitation_key: number for number, site in shown.sites.items()}
    revoked = [kept.sites[number].invitation_key for number in kept.revoked]
    for own_number, site in kept.sites.items():
        if site.invitation_key not in numbers:
            numbers[site.invitation_key] = max(members.sites, default=0) + 1
            if any(other.name == site.name and other.invitation_key not in revoked for other in members.current.values()):
                revoked.append(site.invitation_key)
        number = numbers[site.invitation_key]
        identity = members.sites[number].identity if number in members.sites else None
        if number not in members.sites or (site.identity and not identity):
            members = members.with_site(number, _renumbered(site, keeps_its_number=number == own_number))
        elif site.identity not in (None, identity):
            revoked.append(site.invitation_key)
    more = dict.fromkeys(number for key in revoked if (number := numbers[key]) not in shown.revoked)
    return members.model_copy(update={"revoked": (*shown.revoked, *more)})


def _renumbered(site: SiteMember, keeps_its_number: bool) -> SiteMember:
    """Returns a site's entry for its new number. Keys must not follow from that number, which another site may have had."""
    return site if keeps_its_number else site.model_copy(update={"has_keys_by_number": False})
