"""Counts what a hub's runs take of ``--max-disk``, and remembers whose objects have found no room."""

import errno
import os
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from disttrain.elastic.store.hub_requests import Room
from disttrain.elastic.store.hub_reserve import RESERVE_BYTES

BLOCK_BYTES = 4096
RECOUNT_SECONDS = 10.0
PAUSE_FACTOR = 50
"""After counting all files, so many times as long passes before the next time."""
REFUSAL_SECONDS = 15.0
"""A living worker repeats a refused upload sooner than this."""


def on_disk(size: int) -> int:
    """Returns what an object counts against the limit. An empty one takes room too."""
    return (size // BLOCK_BYTES + 1) * BLOCK_BYTES


def files_in(folder: Path) -> Iterator[Path]:
    for parent, _, names in os.walk(folder):
        yield from (Path(parent, name) for name in names)


def facts_in(folder: Path) -> Iterator[os.stat_result]:
    for path in files_in(folder):
        with suppress(FileNotFoundError):
            yield path.stat()


class Usage:
    """The bytes of each run in the folder ``runs``. Callers hold ``lock`` while they change a file and tell of it."""

    def __init__(self, runs: Path, max_bytes: int, lock: threading.Condition) -> None:
        self._runs, self._max_bytes, self._lock = runs, max_bytes, lock
        self._bytes = Counter[str]()
        self._changed: set[str] = set()  # the runs that have changed since the last count began
        self._refusals: dict[str, tuple[float, int]] = {}  # the time and the size of each run's last one
        self._count_at = 0.0
        self._count()
        self._reserve_from = max(max_bytes, self._bytes.total())  # a hub may be started with less than it has

    def add(self, run: str, size: int) -> None:
        """Takes the size of a new file, or the negative size of a deleted one."""
        self._bytes[run] += size
        self._changed.add(run)

    def drop(self, run: str) -> None:
        self._bytes.pop(run, None)
        self._refusals.pop(run, None)
        self._changed.add(run)

    def check(self, size: int, share: float) -> None:
        """Raises ``OSError`` unless so many more bytes fit. With a ``share`` of the reserve, they may go beyond the limit."""
        used = self._bytes.total()
        self._reserve_from = max(self._max_bytes, min(self._reserve_from, used))
        if used + size > (self._reserve_from + share * RESERVE_BYTES if share else self._max_bytes):
            raise OSError(errno.EDQUOT, f"its objects have reached the {self._max_bytes:,} bytes of --max-disk")

    def recount_if_short_of(self, size: int) -> None:
        """Finds out now and then whether the operator has deleted files. The caller must not hold the lock."""
        with self._lock:
            if self._bytes.total() + size <= self._max_bytes or time.monotonic() < self._count_at + RECOUNT_SECONDS:
                return
            self._count_at = float("inf")
            self._changed.clear()
        self._count()

    def _count(self) -> None:
        """Leaves out the runs that change meanwhile, since it may or may not have met their new files."""
        began_at = time.monotonic()
        try:
            found = {run.name: sum(on_disk(each.st_size) for each in facts_in(run)) for run in self._runs.iterdir()}
            with self._lock:
                kept = {run: size for run, size in self._bytes.items() if run in self._changed}
                self._bytes = Counter({run: size for run, size in found.items() if run not in self._changed} | kept)
        finally:
            self._count_at = time.monotonic() + PAUSE_FACTOR * (time.monotonic() - began_at)

    def note_upload(self, run: str, size: int, was_refused: bool) -> None:
        """A small object that still fits says nothing about a large one that does not."""
        with self._lock:
            if was_refused:
                self._refusals[run] = time.monotonic(), size
            elif run in self._refusals and size >= self._refusals[run][1]:
                del self._refusals[run]

    def room(self, run: str, reserved_bytes: int) -> Room:
        """``reserved_bytes`` look free to the file system, and are not."""
        system = os.statvfs(self._runs)
        whole, free = (system.f_frsize * blocks for blocks in (system.f_blocks, system.f_bavail))
        if not whole:  # some network file systems tell nothing
            whole = free = self._max_bytes
        if system.f_files and not system.f_favail:
            free = 0
        with self._lock:
            free = max(0, min(self._max_bytes - self._bytes.total(), free - reserved_bytes))
            is_full = run in self._refusals and time.monotonic() - self._refusals[run][0] < REFUSAL_SECONDS
            return Room(min(self._max_bytes, whole), free, self._bytes[run], is_full)
