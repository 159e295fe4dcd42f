"""Checks that a restarted hub still has the objects that this process has seen there.

A hub whose folder was restored from a backup seems healthy. But it would let workers close a round for a second time, and give a
newcomer the number of a living worker. A backup lacks the newest objects, so it is enough to check the newest of each kind.
"""

import re
from collections.abc import Callable

from disttrain.hub.store.base import Gone

_NUMBERED = re.compile(r"(?P<kind>(?:again/[0-9]+/)?(?:run|(?:record|notice|call|members|attempt|averaging)/))(?P<number>[0-9]*)")
_UPLOAD = re.compile(r"(?P<log>(?:again/[0-9]+/)?)round/(?P<round>[0-9]+)/.*")


class SeenObjects:
    """The newest objects that one process has read or written. Not thread-safe: ``HubStore`` notes and copies under its lock."""

    def __init__(self) -> None:
        self._newest: dict[str, tuple[int, str, bytes]] = {}  # the number, name and content, by kind
        self._upload: tuple[int, str, str] | None = None  # the latest: round, name, and the record that makes it needless

    def note(self, name: str, data: bytes, is_own: bool) -> None:
        if match := _NUMBERED.fullmatch(name):
            kind, number = match["kind"], int(match["number"] or 0)
            if kind not in self._newest or number > self._newest[kind][0]:
                self._newest[kind] = number, name, data
                if kind == "attempt/":  # the uploads of an earlier log may be deleted
                    self._upload = None
        elif is_own and (match := _UPLOAD.fullmatch(name)) and (self._upload is None or int(match["round"]) >= self._upload[0]):
            self._upload = int(match["round"]), name, f"{match['log']}record/{match['round']}"

    def copy(self) -> "SeenObjects":
        other = SeenObjects()
        other._newest, other._upload = dict(self._newest), self._upload
        return other

    def first_missing(self, get: Callable[[str], bytes | None]) -> str | None:
        """Returns the name of an object that the hub has lost, or has with another content."""

        def has(name: str, data: bytes | None = None) -> bool:
            try:
                found = get(name)
            except Gone:  # the run has gone on since, and has deleted it
                return True
            return found is not None and data in (None, found)

        for _, name, data in self._newest.values():
            if not has(name, data):
                return name
        if self._upload is not None and not any(map(has, self._upload[1:])):
            return self._upload[1]
        return None
