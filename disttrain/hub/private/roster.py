"""Follows the versions of a private run's list of members, and trusts only those that the owner has signed."""

import threading
from bisect import bisect_left
from typing import NamedTuple

from disttrain.hub.store.base import Damaged, Store
from disttrain.hub.store.members import MemberList
from disttrain.hub.store.signing import body_of, is_signed_by


class RosterVersion(NamedTuple):
    number: int
    members: MemberList


class Roster:
    """Reads the lists of members from ``hub``, the plain store below the encryption. ``known`` is the newest list so far.

    Any thread may call :meth:`refresh`. ``_lock`` guards the update of ``known``, so that it never goes back to an older list.
    """

    def __init__(self, hub: Store, run: str, owners_key: str) -> None:
        self._hub = hub
        self._run = run
        self._owners_key = owners_key
        self._lock = threading.Lock()
        self.known = RosterVersion(-1, MemberList())

    def refresh(self, wait: float = 0.0) -> RosterVersion:
        """Finds the newest list in few requests. Waits up to ``wait`` seconds for one that is newer than ``known``."""
        taken, stride = self.known.number, 1
        while not self._is_missing(taken + stride, wait if stride == 1 else 0.0):
            taken += stride
            stride *= 2
        bisect_left(range(taken + 1, taken + stride), True, key=self._is_missing)
        return self.known

    def _is_missing(self, number: int, wait: float = 0.0) -> bool:
        name = f"members/{number}"
        if (data := self._hub.get(name, wait)) is None:
            return True
        if not is_signed_by(self._owners_key, self._run, name, data):
            raise Damaged(f"{name} is not the list of members that the run's owner has signed")
        with self._lock:
            if number > self.known.number:
                self.known = RosterVersion(number, MemberList.decode(body_of(data)))
        return False
