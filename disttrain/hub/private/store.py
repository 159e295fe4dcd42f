"""The store of a private run. It signs and encrypts objects by the rules of `store/access.py`, and vets what sites write."""

import builtins
import json
import re
import threading
from contextlib import suppress
from typing import NamedTuple

from disttrain.hub.private import keys
from disttrain.hub.private.keys import Keyring
from disttrain.hub.private.roster import Roster
from disttrain.hub.private.vetting import VOID, Author, WorkerAuthors, is_head_of, vetted_spec
from disttrain.hub.protocol.messages import RunSpec, RunTerms, Summary
from disttrain.hub.store.access import HEADER_BYTES, OF_A_WORKER, OF_ANY_MEMBER, ObjectHeader, access_to, is_from_a_site
from disttrain.hub.store.base import Damaged, Gone, KeyChanged, Refused, Store, Unreachable, check_name
from disttrain.hub.store.hub_requests import DiskSpace
from disttrain.hub.store.join_lines import OwnerLine, SiteLine
from disttrain.hub.store.members import OWNER
from disttrain.hub.store.secret import Secret
from disttrain.hub.store.signing import SIGNATURE_BYTES, Signer, context, is_signed_by

_SUMMARY = re.compile(r"(?P<folder>(?:again/[0-9]+/)?)summary/[0-9]+")
"""In a private run, a summary begins with a line that has each worker's site number, which no notice contains."""


class _Opened(NamedTuple):
    author: Author
    data: bytes | None
    """None if the author has signed something that cannot be unsealed."""


class PrivateStore(Store):
    """One member's view of a private run. ``secret`` is the owner's or a site's, and ``hub`` is the plain store below.

    For each attempt it keeps a *ledger*, a ``WorkerAuthors``, which says to which site each worker belongs.

    Threads: as with any store, many threads call at once. ``_lock`` guards the changes to a ledger and the vetting of notices,
    and is never held during a request. The keyring is immutable, so two threads may both derive it without harm.
    """

    is_private = True

    def __init__(self, hub: Store, line: OwnerLine | SiteLine, secret: Secret) -> None:
        self.hub = hub
        self.line = line
        self.traffic = hub.traffic
        self.piece_bytes = hub.piece_bytes
        self.has_series = hub.has_series
        self.boxes = self
        self._run = line.run
        self._owners_key = line.owners_key
        self._secret = secret
        self._signer = Signer(secret, self._run)
        self.roster = Roster(hub, self._run, self._owners_key)
        self._keyring: Keyring | None = None
        self._ledgers: dict[str, WorkerAuthors] = {}  # by the folder of their attempt
        self._lock = threading.Lock()

    # --- who is who --------------------------------------------------------------------------------------------------

    def keyring(self) -> Keyring:
        """Returns the keys under the newest list that is known. Only the first call asks the hub."""
        members = (self.roster.known if self.roster.known.number >= 0 else self.roster.refresh()).members
        keyring = self._keyring
        if keyring is None or keyring.members is not members:
            if isinstance(self.line, OwnerLine):
                keyring = keys.owners_keyring(self._secret, members)
            else:
                keyring = keys.sites_keyring(self._secret, self._run, members)
                self.site_name = members.sites[keyring.number].name
            self._keyring = keyring
        return keyring

    def member_names(self) -> builtins.list[str]:
        """Returns the sites that are invited and not revoked, in the order of their invitations."""
        return [site.name for site in self.keyring().members.current.values()]

    def revoked_workers(self, folder: str) -> set[int]:
        """Returns the workers of revoked sites, as far as they are known, in the attempt that has this folder."""
        workers = self._ledgers[folder].workers if folder in self._ledgers else []
        return {worker for worker, author in enumerate(workers) if author.number in self.roster.known.members.revoked}

    def _author(self, number: int) -> Author:
        return Author(number, "" if number == OWNER else self.keyring().members.sites[number].name)

    def _ledger(self, folder: str, num_notices: int = 0, num_workers: int = 0) -> WorkerAuthors:
        """Returns an attempt's ledger, after reading on until it has ``num_notices`` and ``num_workers``."""
        if folder not in self._ledgers and self.get(f"{folder}run") is None:
            raise Unreachable("the run has not begun")
        ledger = self._ledgers[folder]
        while (known := ledger.count) < num_notices or len(ledger.workers) < num_workers:
            name = f"{folder}notice/{known}"
            with suppress(Gone):
                self.get(name)
            if ledger.count == known and (last := self.last(f"{folder}summary/")) is not None and last >= 0:
                self.get(f"{folder}summary/{last}")
            if ledger.count == known:
                raise Damaged(f"{name} is missing at {self.line.place}")
        return ledger

    def _note(self, ledger: WorkerAuthors, number: int, author: Author, data: bytes) -> None:
        with self._lock:
            if ledger.count == number:
                ledger.add(author, data)

    def name_at_the_hub(self, name: str) -> str:
        """Returns a name or a prefix with the site's number after the worker's."""
        if (match := OF_A_WORKER.fullmatch(name)) is None:
            return name
        worker = int(match["worker"])
        site = self._ledger(match["folder"], num_workers=worker + 1).workers[worker].number
        return f"{name[: match.end('worker')]}-{site}/{match['rest']}"

    # --- writing -----------------------------------------------------------------------------------------------------

    def create(self, name: str, data: bytes) -> bool:
        check_name(name)
        if (match := OF_ANY_MEMBER.fullmatch(name)) and match["notice"]:
            return self._post(name, match["folder"], int(match["notice"]), data)
        if match := _SUMMARY.fullmatch(name):
            data = json.dumps([each.number for each in self._ledger(match["folder"]).workers]).encode() + b"\n" + data
        return self._put(self.name_at_the_hub(name), data)

    def _post(self, name: str, folder: str, number: int, data: bytes) -> bool:
        ledger, author = self._ledger(folder, num_notices=number), self._author(self.keyring().number)
        with self._lock:
            if ledger.count > number:
                return False
            if ledger.vetted(author, data, number) is VOID:
                raise Refused(f"in a private run, site {author.name} may speak only for itself, and by one process at a time")
        if is_new := self._put(name, data):
            self._note(ledger, number, author, data)
        return is_new

    def _put(self, name: str, data: bytes) -> bool:
        try:
            return self.hub.create(name, self.wrap(name, data))
        except KeyChanged:
            self.roster.refresh()
            return self.hub.create(name, self.wrap(name, data))

    def wrap(self, name: str, data: bytes) -> bytes:
        """Returns the object as the hub keeps it under ``name``."""
        keyring = self.keyring()
        header = ObjectHeader(keyring.number, keyring.members.epoch)
        sealed = keys.seal(self._key(name, header.epoch), data, context("object", self._run, name, header.encode()))
        return self._signer.signed(name, header.encode() + sealed)

    def _key(self, name: str, epoch: int = 0) -> bytes:
        if (key := self.keyring().key_for(access_to(name).reader, epoch)) is None:
            raise Refused(f"this site has no key for {name}")
        return key

    # --- reading -----------------------------------------------------------------------------------------------------

    def get(self, name: str, wait: float = 0.0) -> bytes | None:
        name = self.name_at_the_hub(name)
        if (stored := self.hub.get(name, wait)) is None:
            return None
        opened = self._open(name, stored)
        if match := OF_ANY_MEMBER.fullmatch(name):
            return self._vetted(match, opened.author, opened.data or b"")
        if (match := OF_A_WORKER.fullmatch(name)) and match["beat"]:
            return opened.data or b""
        if opened.data is None:
            raise Damaged(f"{name} cannot be unsealed")
        if summary := _SUMMARY.fullmatch(name):
            return self._apply_summary(summary["folder"], opened.data)
        if match and (match["up"] or "").startswith("round/"):
            self._check_piece(match, opened.author, opened.data)
        return opened.data

    def _open(self, name: str, stored: bytes) -> _Opened:
        header = ObjectHeader.of(stored)
        if header is None or not (self._is_valid(name, header, stored) or self._is_valid(name, header, stored, refresh=True)):
            raise Damaged(f"{name} at {self.line.place} is not what its rightful author wrote: it was changed, cut or replaced")
        sealed = memoryview(stored)[HEADER_BYTES:-SIGNATURE_BYTES]
        data = keys.unseal(self._key(name, header.epoch), sealed, context("object", self._run, name, header.encode()))
        return _Opened(self._author(header.author), data)

    def _is_valid(self, name: str, header: ObjectHeader, stored: bytes, refresh: bool = False) -> bool:
        if refresh:
            self.roster.refresh()
        members = self.keyring().members
        if header.epoch > members.epoch or access_to(name).writer not in (None, header.author):
            return False
        if header.author == OWNER:
            return is_signed_by(self._owners_key, self._run, name, stored)
        return is_from_a_site(members, self._run, name, stored)

    def _vetted(self, name: re.Match[str], author: Author, data: bytes) -> bytes:
        if name["notice"]:
            number = int(name["notice"])
            ledger = self._ledger(name["folder"], num_notices=number)
            self._note(ledger, number, author, data)
            with self._lock:
                return ledger.vetted(author, data, number).encode()
        if author.number != OWNER:
            if (terms := self.get("terms")) is None:
                raise Damaged("the run's terms are missing")
            data = vetted_spec(data, author.name, RunTerms.decode(terms).least).encode()
        self._ledgers.setdefault(name["folder"], WorkerAuthors([author] * RunSpec.decode(data).founders))
        return data

    def _apply_summary(self, folder: str, data: bytes) -> bytes:
        line, _, summary = data.partition(b"\n")
        numbers, ledger = json.loads(line), self._ledger(folder)
        if not {*numbers} <= {OWNER, *self.keyring().members.sites}:
            self.roster.refresh()
        authors = [self._author(number) for number in numbers]
        with self._lock:
            ledger.skip_to(Summary.decode(summary), authors)
        return summary

    def _check_piece(self, name: re.Match[str], author: Author, data: bytes) -> None:
        worker = int(name["worker"])
        if author.number in self.roster.known.members.revoked:
            raise Damaged(f"{name[0]} is from site {author.name}, which was revoked")
        if worker != self._ledgers[name["folder"]].workers_of(author.name)[-1]:
            raise Damaged(f"{name[0]} is from an earlier process of site {author.name}")
        if name["rest"] == "head" and not is_head_of(worker, data):
            raise Damaged(f"{name[0]} is not a contribution of site {author.name}")

    # --- the rest ----------------------------------------------------------------------------------------------------

    def box(self, name: str, data: bytes) -> bytes:
        name = self.name_at_the_hub(name)
        return keys.seal(self._key(name), data, context("box", self._run, name))

    def unbox(self, name: str, box: bytes) -> bytes | None:
        name = self.name_at_the_hub(name)
        key = self.keyring().key_for(access_to(name).reader, 0)
        return None if key is None else keys.unseal(key, box, context("box", self._run, name))

    def list(self, prefix: str) -> builtins.list[str]:
        return sorted(map(_without_the_site, self.hub.list(self.name_at_the_hub(prefix))))

    def delete(self, prefix: str) -> None:
        self.hub.delete(self.name_at_the_hub(prefix))

    def last(self, series: str) -> int | None:
        return self.hub.last(series)

    def forget(self, name: str) -> None:
        self.hub.forget(name)

    def room(self) -> DiskSpace | None:
        return self.hub.room()

    def close(self) -> None:
        self.hub.close()


def _without_the_site(name: str) -> str:
    match = OF_A_WORKER.fullmatch(name)
    return name if match is None else f"{name[: match.end('worker')]}/{match['rest']}"
