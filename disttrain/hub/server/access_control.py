"""The hub's access control for private runs. All its state is on the hub's disk, so a restart changes nothing."""

from typing import NamedTuple

from disttrain.hub.server.disk import Disk
from disttrain.hub.server.quota import on_disk
from disttrain.hub.store.access import OF_A_WORKER, OF_ANY_MEMBER, ObjectHeader, access_to, is_from_a_site
from disttrain.hub.store.hub_requests import HAS_REVOKED, NO_SUCH_RUN, USED, Declined
from disttrain.hub.store.members import OWNER, MemberList
from disttrain.hub.store.secret import run_of
from disttrain.hub.store.signing import body_of

MOST_NOTICE_BYTES = 2**14
"""The size limit of a site's notice, because every member keeps all notices in memory."""
MOST_METADATA_BYTES = 2**20
"""The bytes that are kept of revoked sites' metadata in start/, the oldest first. Newcomers compare their settings with it."""


class Caller(NamedTuple):
    """The member behind a token. A site that shows only its invitation is not admitted yet."""

    number: int
    is_admitted: bool = True


class Gate:
    """Authorizes the requests for one private run. Its checks raise ``Declined``.

    It runs in the hub's event loop, and has no lock. Only :meth:`delete_uploads_of_the_revoked` runs in a pool thread, where it
    reads the list of members once. That list is immutable, and is replaced whole.
    """

    def __init__(self, disk: Disk, run: str) -> None:
        self._disk = disk
        self._run = run
        self._num_lists = 0
        self._members = MemberList()

    def caller(self, token: str) -> Caller:
        self._read_new_lists()
        if (shown := run_of(token)) == self._run:
            return Caller(OWNER)
        for number, site in self._members.sites.items():
            is_admitted = site.identity is not None and shown == site.identity.token_hash
            if is_admitted or shown == site.invitation_hash:
                if number in self._members.revoked:
                    raise Declined(401, f"{HAS_REVOKED} {site.name}; only a new invitation lets it in again")
                if site.identity is not None and not is_admitted:
                    raise Declined(401, USED)
                return Caller(number, is_admitted)
        raise Declined(401, NO_SUCH_RUN)

    def check_request(self, token: str, method: str, name: str) -> Caller:
        caller = self.caller(token)
        if caller.number == OWNER:
            if method == "DELETE" and (not name or name.startswith("members/")):
                raise Declined(403, "a private run keeps its list of members: remove the whole run by `disttrain remove-run`")
        elif method not in ("GET", "PUT") or not name or name.endswith("/"):
            raise Declined(403, "only the owner of a private run may list or delete its objects")
        elif not self._allows(caller, method, name):
            raise Declined(403, f"this site may not {'read' if method == 'GET' else 'write'} {name} in a private run")
        return caller

    def check_object(self, token: str, name: str, data: bytes) -> None:
        """Checks an upload's author, key epoch and signature once it is complete. Its sender may have been revoked meanwhile."""
        caller = self.caller(token)
        if not caller.is_admitted:
            return  # a claim, which the owner judges
        if name.startswith("members/"):
            MemberList.decode(body_of(data))
            return
        header = ObjectHeader.of(data)
        if header is None or header.author != caller.number:
            raise Declined(403, f"{name} does not name its sender as its author")
        if header.epoch != self._members.epoch:
            raise Declined(409, "the run's key has changed")
        if caller.number != OWNER:
            if not is_from_a_site(self._members, self._run, name, data):
                raise Declined(403, f"{name} lacks this site's signature for that name")
            if OF_ANY_MEMBER.fullmatch(name) and len(data) > MOST_NOTICE_BYTES:
                raise Declined(413, f"{name} may have {MOST_NOTICE_BYTES} bytes")

    def delete_uploads_of_the_revoked(self) -> None:
        """Deletes revoked sites' objects, except their notices and the spec, which are a part of the log. This may take long."""
        revoked = {str(number) for number in self._members.revoked}
        folders: set[str] = set()
        metadata: list[tuple[float, str, int]] = []
        for name, file in self._disk.objects(self._run):
            if (match := OF_A_WORKER.fullmatch(name)) and match["site"] in revoked:
                if name.startswith(f"{match['folder']}start/"):
                    metadata.append((file.st_mtime, name, on_disk(file.st_size)))
                else:
                    folders.add(name[: match.start("rest")])
        for folder in folders:
            self._disk.delete(self._run, folder)
        kept_bytes = 0
        for _, name, size in sorted(metadata):
            kept_bytes += size
            if kept_bytes > MOST_METADATA_BYTES:
                self._disk.forget(self._run, name)

    def _allows(self, caller: Caller, method: str, name: str) -> bool:
        if not caller.is_admitted:
            return name == f"claim/{caller.number}" or (method == "GET" and name.startswith("members/"))
        if method == "GET":
            return access_to(name).reader in (None, caller.number)
        return access_to(name).writer == caller.number or self._is_next(name)

    def _is_next(self, name: str) -> bool:
        """Returns whether a notice or a spec is due now. No site may leave one for later, when it may have been revoked."""
        if (match := OF_ANY_MEMBER.fullmatch(name)) is None:
            return False
        if match["notice"] is None:
            before = f"attempt/{match['attempt']}" if match["attempt"] else "terms"
        elif int(match["notice"]) <= self._disk.last(self._run, f"{match['folder']}notice/"):
            return True  # it is taken, although the one before may have been deleted
        else:
            before = match["folder"] + ("run" if match["notice"] == "0" else f"notice/{int(match['notice']) - 1}")
        return self._disk.may_have(self._run, before)

    def _read_new_lists(self) -> None:
        count = self._num_lists
        while self._disk.may_have(self._run, f"members/{count}"):
            count += 1
        for number in reversed(range(self._num_lists, count)):  # the newest may not be synced yet
            if (data := self._disk.read(self._run, f"members/{number}")) is not None:
                self._members = MemberList.decode(body_of(data))
                self._num_lists = number + 1
                return
