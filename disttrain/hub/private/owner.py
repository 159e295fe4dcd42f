"""The owner's side of a private run: inviting, admitting and revoking sites. That needs only the owner's line, on any host."""

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.hub.private.keys import with_keys
from disttrain.hub.private.owners_copy import OwnersCopy, joined
from disttrain.hub.private.roster import RosterVersion
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.protocol import rules
from disttrain.hub.protocol.connection import Cancelled, Connection, Timeouts, as_user_errors
from disttrain.hub.protocol.messages import RunTerms
from disttrain.hub.protocol.run_state import RunState, name_of_spec
from disttrain.hub.site_names import check_name, normal_name, spelled_as_in
from disttrain.hub.store.base import Store
from disttrain.hub.store.hub_client import HubStore
from disttrain.hub.store.hub_requests import OF_THE_REVOKED
from disttrain.hub.store.join_lines import HubAddress, OwnerLine, SiteLine
from disttrain.hub.store.members import MemberList, SiteIdentity, SiteMember
from disttrain.hub.store.secret import Secret, run_of
from disttrain.hub.store.signing import Signer, body_of, is_signed_by

BRIEF = Timeouts(unreachable=Timeouts.silence)
"""Timeouts for commands, which give up soon if the hub cannot be reached."""
Change = Callable[[MemberList], MemberList]


def open_as_owner(line: OwnerLine) -> PrivateStore:
    return PrivateStore(HubStore(line.place, line.secret), line, line.secret)


def new_run(address: HubAddress, least: int) -> OwnerLine:
    line = OwnerLine(Secret.new(), address.place)
    with as_user_errors(), HubStore(line.place, line.secret) as hub:
        hub.register(address.secret, is_private=True)
        store = PrivateStore(hub, line, line.secret)
        MemberListEditor(store, least).change()
        store.create("terms", RunTerms(least=least).encode())
    return line


def invite(line: OwnerLine, name: str) -> SiteLine:
    """Puts a site on the list, and returns the line with which it joins."""
    check_name(name)
    name = normal_name(name)
    secret = Secret.new()
    invited = SiteMember(name=name, invitation_key=Signer(secret, line.run).public_key, invitation_hash=run_of(secret.token))

    def add(members: MemberList) -> MemberList:
        if any(site.invitation_key == invited.invitation_key for site in members.sites.values()):
            return members
        if members.is_over:
            raise UserError("the run is over, so it takes no more sites")
        if any(normal_name(site.name) == name for site in members.current.values()):
            raise UserError(f"site {name} is invited already: choose another name, or first `disttrain revoke OWNER {name}`")
        return members.with_site(len(members.sites) + 1, invited)

    with as_user_errors(), open_as_owner(line) as store:
        Connection(store, BRIEF).repeat(partial(MemberListEditor(store).change, add))
    return SiteLine(secret, line.place, line.run, line.owners_key)


def revoke(line: OwnerLine, name: str) -> None:
    """Voids a site's token and invitation, gives the others a new key, and deletes its uploads. It can be repeated."""

    def remove(members: MemberList) -> MemberList:
        spelled = spelled_as_in([site.name for site in reversed(members.sites.values())], name)
        if all(site.name != spelled for site in members.sites.values()):
            known = ", ".join(site.name for site in members.current.values()) or "none"
            raise UserError(f"the run has no site {name!r:.80}; it has {known}")
        numbers = [number for number, site in members.current.items() if site.name == spelled]
        return members.model_copy(update={"revoked": (*members.revoked, *numbers)})

    with as_user_errors(), open_as_owner(line) as store:
        connection = Connection(store, BRIEF)
        connection.repeat(partial(MemberListEditor(store).change, remove))
        if connection.get(name_of_spec(connection.first_free("attempt/", 0))) is not None:
            run_state = RunState.open(store, BRIEF, only_reads=True)
            try:
                for worker in sorted(store.revoked_workers(run_state.connection.folder) - run_state.ended.keys()):
                    run_state.post("gone", worker, rules.REVOKED)
            finally:
                run_state.stop_following()
        connection.delete(OF_THE_REVOKED)


def declare_over(line: OwnerLine) -> None:
    """Marks the run as over, for the sites that await admission or come later. If the hub is gone, they notice that anyway."""
    with open_as_owner(line) as store, suppress(Cancelled):
        connection = Connection(store, BRIEF)
        connection.speaks = False
        connection.repeat(partial(MemberListEditor(store).change, lambda members: members.model_copy(update={"is_over": True})))


class MemberListEditor:
    """Changes the list of members, both at the hub and in the owner's copy. ``least`` is the run's ``--min-workers``."""

    def __init__(self, store: PrivateStore, least: int | None = None) -> None:
        self._store, self._copy, self._least = store, OwnersCopy(store.line.run), least

    @property
    def least(self) -> int:
        if self._least is None:
            kept = self._copy.read()
            self._least = kept.least if kept else RunTerms.decode(self._store.get("terms") or b"{}").least
        return self._least

    def change(self, change: Change = lambda members: members) -> RosterVersion:
        """Publishes new lists until the hub's has all of the owner's copy, and ``change`` alters nothing. Returns the last.

        Each version can be created only once, and the loser of a race tries again. So the owner's other threads and processes may
        call this at the same time, and ``change`` must be idempotent.
        """
        while True:
            kept = self._copy.read()
            newest = self._store.roster.refresh()
            changed = change(newest.members if kept is None else joined(newest.members, kept.members))
            if newest.number >= 0 and changed == newest.members:
                self._copy.keep(changed, self.least)
                return newest
            name, secret = f"members/{newest.number + 1}", self._store.line.secret
            self._store.hub.create(name, Signer(secret, secret.run).signed(name, with_keys(secret, changed).encode()))


@contextmanager
def admitting(store: Store) -> Iterator[None]:
    """Context that admits the sites that redeem their invitations, and keeps the owner's ``store`` aware of revocations.

    One background thread follows the list of members, and starts another for each open invitation. All end with the context.
    """
    assert isinstance(store, PrivateStore)
    connection = Connection(store.hub, Timeouts(unreachable=math.inf))
    connection.speaks = False
    editor = MemberListEditor(store)
    with as_user_errors():
        Connection(store, BRIEF).repeat(editor.change)  # before anything is sealed for a site that was revoked
    connection.spawn(_follow_invitations, store, editor, connection)
    try:
        yield
    finally:
        connection.give_up("the owner's process has ended")


def _follow_invitations(store: PrivateStore, editor: MemberListEditor, connection: Connection) -> None:
    awaited: set[int] = set()
    while True:
        seen = connection.repeat(editor.change)
        for number, site in seen.members.current.items():
            if site.identity is None and number not in awaited:
                awaited.add(number)
                connection.spawn(_admit, store, editor, connection, number, site.name)
        connection.await_object(f"members/{seen.number + 1}")


def _admit(store: PrivateStore, editor: MemberListEditor, connection: Connection, number: int, name: str) -> None:
    claim = connection.await_object(f"claim/{number}", unless=lambda: number in store.roster.known.members.revoked)
    try:
        connection.repeat(partial(editor.change, partial(with_claim, store.line.run, number, claim)))
    except ValueError:
        logger.warning(f"the invitation of site {name} was redeemed with a key that is not valid: revoke it, and invite it again")
    else:
        logger.info(f"site {name} has redeemed its invitation")


def with_claim(run: str, number: int, claim: bytes, members: MemberList) -> MemberList:
    """Returns the list in which a site has the identity that it claims. Raises ``ValueError`` if the claim is not valid."""
    site = members.current.get(number)
    if site is None or site.identity is not None:
        return members
    if not is_signed_by(site.invitation_key, run, f"claim/{number}", claim):
        raise ValueError("the claim lacks its invitation's signature")
    identity = SiteIdentity.model_validate_json(body_of(claim))
    taken = {run, *(each.invitation_hash for each in members.sites.values())}
    taken |= {value for each in members.sites.values() for _, value in each.identity or ()}
    if any(value in taken for _, value in identity):
        raise ValueError("the claim has another member's key or token")
    return members.with_site(number, site.model_copy(update={"identity": identity}))
