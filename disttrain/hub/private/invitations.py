"""Redeems a site's invitation: the site makes a key of its own, claims the invitation with it, and waits for the owner.

A site of a private run does this when it first opens the run's store. The invitation, ``line``, is the join line that the run's
owner has given it: ``site-SECRET...@HUB``. Later, the site logs in with the key that it has saved.

Success usually arrives as an exception. Once the owner has admitted the site, the hub refuses the invitation as ``USED``, which
raises ``Cancelled``. The site then tries its own key, and so learns whether it was the one admitted.
"""

import json
import os
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile

from disttrain.core.disk import sync_folder
from disttrain.core.errors import UserError
from disttrain.core.log import logger
from disttrain.core.versions import SITE_KEY, NewerRelease
from disttrain.hub.private.keys import identity_of
from disttrain.hub.private.owner import BRIEF
from disttrain.hub.private.roster import Roster
from disttrain.hub.private.store import PrivateStore
from disttrain.hub.protocol.connection import Cancelled, Connection, Timeouts, as_user_errors
from disttrain.hub.site_names import FOLDER
from disttrain.hub.store.hub_client import HubStore
from disttrain.hub.store.hub_requests import NO_SUCH_RUN, USED
from disttrain.hub.store.join_lines import SiteLine
from disttrain.hub.store.secret import Secret
from disttrain.hub.store.signing import Signer

UNKNOWN = (
    "the hub at {} does not know this site. If it has lost the run, start this site again when the owner has continued it; if "
    "the run is on another hub now, replace what follows the @ in your invitation with what follows it in the owner's join line. "
    "Otherwise ask for a new invitation"
)
TOO_LATE = "the run has ended before this site could join it: ask its owner for the result"


class NotOnTheHub(UserError):
    """The hub has neither a site's invitation nor its key. This may be temporary."""


def key_file(line: SiteLine) -> Path:
    return Path(FOLDER, "keys", f"{line.secret.run[:16]}.json").absolute()


def open_as_site(line: SiteLine, redeems: bool = True) -> PrivateStore:
    """Returns the store of an admitted site. Raises a UserError if the invitation is used up or revoked.

    With ``redeems``, a site that is not admitted yet claims its invitation, and waits for the owner.
    """
    path = key_file(line)
    with as_user_errors():
        if (store := _if_admitted(line, path)) is None and redeems:
            try:
                _redeem(line, path)
            except Cancelled as error:
                if NO_SUCH_RUN in str(error):
                    raise NotOnTheHub(UNKNOWN.format(line.place)) from None
                if USED not in str(error):  # USED may mean success: the key is tried next
                    raise
            store = _if_admitted(line, path)
    if store is not None:
        return store
    if not redeems:
        raise UserError(f"the run knows no key in {path}: run this command in the folder in which the site has joined")
    raise UserError(
        f"{USED}, and its key is not in {path}. Start in the folder in which this site first joined, or move that file here. "
        "If the key is lost, or somebody else has used the invitation, ask the owner to revoke the site and invite it again"
    )


def _if_admitted(line: SiteLine, path: Path) -> PrivateStore | None:
    """Opens the store with the key in ``path``. Returns None if there is no key, or the hub does not know it."""
    if not os.path.exists(path):
        return None
    secret = read_key(path)
    with ExitStack() as stack:
        store = stack.enter_context(PrivateStore(HubStore(line.place, secret, line.run), line, secret))
        try:
            Connection(store, BRIEF).repeat(store.keyring)  # a first request, retried with backoff within short timeouts
        except Cancelled as error:
            if NO_SUCH_RUN in str(error):
                return None
            raise
        stack.pop_all()
    return store


def _redeem(line: SiteLine, path: Path) -> None:
    """Claims the invitation, and waits for admission. The hub usually ends the wait by ``Cancelled``, with the text ``USED``.

    Neither that nor a return proves success: another site may have claimed the invitation first.
    """
    signer = Signer(line.secret, line.run)
    with HubStore(line.place, line.secret, line.run) as hub:
        connection, roster = Connection(hub, BRIEF), Roster(hub, line.run, line.owners_key)
        members = connection.repeat(roster.refresh).members
        if members.is_over:
            raise UserError(TOO_LATE)
        sites = members.current
        number = next((number for number, site in sites.items() if site.invitation_key == signer.public_key), None)
        if number is None:
            raise UserError("the run's list of members lacks this invitation: ask the owner for a new one")
        name = f"claim/{number}"
        claim = signer.signed(name, identity_of(_ensure_key(path), line.run).model_dump_json().encode())
        if not connection.create(name, claim) and connection.get(name) != claim:
            return
        logger.info(f"site {sites[number].name} keeps its key in {path}, and waits until the owner's process admits it")
        connection.timeouts = Timeouts()
        _await_admission(connection, roster, number)


def _await_admission(connection: Connection, roster: Roster, number: int) -> None:
    began_at, limit = connection.clock.monotonic(), connection.timeouts.unreachable
    while (members := roster.known.members).sites[number].identity is None:
        if members.is_over:
            raise UserError(TOO_LATE)
        if connection.clock.monotonic() - began_at > limit:
            raise UserError(f"nobody has admitted this site in {limit / 60:.0f} minutes: start it again while the owner runs "
                            "`disttrain federated` or `disttrain coordinate`")  # fmt: skip
        connection.repeat(lambda: roster.refresh(connection.timeouts.poll))


def _ensure_key(path: Path) -> Secret:
    """Makes the key unless there is one. It is on disk before it is claimed, so a crash cannot use up the invitation."""
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        (path.parent / ".gitignore").write_text("*\n")
        with NamedTemporaryFile("w", dir=path.parent) as file, suppress(FileExistsError):
            json.dump({"secret": Secret.new().text()} | SITE_KEY.stamp, file)
            file.flush()
            os.fsync(file.fileno())
            os.link(file.name, path)
        for folder in path.parents[:3]:  # keys/, .disttrain/ and the working directory: each may have a new entry
            sync_folder(folder)
    except OSError as error:
        raise UserError(f"this site cannot keep its key in {path.parent}: {error.strerror}; start in another folder") from None
    return read_key(path)


def read_key(path: Path) -> Secret:
    try:
        return Secret.parse(str(SITE_KEY.upgraded(dict(json.loads(path.read_bytes())), path)["secret"]))
    except NewerRelease:
        raise
    except OSError as error:
        raise UserError(f"cannot read this site's key in {path}: {error.strerror}") from None
    except (ValueError, TypeError, KeyError, RecursionError):
        raise UserError(f"the key in {path} is damaged: restore it, or have this site revoked and invited again") from None
