"""A hub's disk space: ``Usage`` counts each run's bytes against ``--max-disk``, and ``Reserve`` holds space for emergencies.

The reserve is for the small objects that control a run, so that a full hub can still stop a run or revoke a site. It consists of
real files, because a file system may run out of bytes or of inodes. Each kind of object may use up only a share of the reserve,
and payloads none. So payloads are refused until the reserve is whole again.
"""

import errno
import os
import re
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from disttrain.hub.store.hub_requests import DiskSpace
from disttrain.hub.store.members import OWNER

T = TypeVar("T")

NUM_FILES, FILE_BYTES = 256, 2**14
RESERVE_BYTES = NUM_FILES * FILE_BYTES
LARGEST_STEERING_BYTES = 2**18

NOTHING, FOR_SITES, FOR_ROUNDS, FOR_MEMBERS, ALL = 0.0, 0.25, 0.5, 0.75, 1.0
"""Shares of the reserve, by kind of object. An object is refused once its share is used up."""

_LOG = "(?:again/[0-9]+/)?"
_COMMAND = re.compile(f"terms|(?:members|attempt|claim)/[0-9]+|{_LOG}(?:run|notice/[0-9]+)")
_OF_A_ROUND = re.compile(f"{_LOG}(?:model|(?:record|summary|call|figures|averaging)/[^/]+)")


def share_for(name: str, size: int, member: int | None) -> float:
    """Returns the share of the reserve that an object may use. ``member`` is its writer in a private run, and otherwise None."""
    if size > LARGEST_STEERING_BYTES:
        return NOTHING
    if _COMMAND.fullmatch(name):
        return FOR_MEMBERS if member is None else ALL if member == OWNER else FOR_SITES
    return FOR_ROUNDS if _OF_A_ROUND.fullmatch(name) else NOTHING


def is_out_of_space(error: OSError) -> bool:
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


class Reserve:
    """Placeholder files in ``folder``, which are deleted to make space for a write, and made again when there is space.

    Any thread may call :meth:`write`, and writes normally run in parallel. ``_files_lock`` guards the placeholder files, and
    ``_idle`` the number of writes under way. A write that needs the reserve holds ``_files_lock``, which stops new writes, and
    waits for the others to end. So no other write can take the space that it frees.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._files_lock = threading.Lock()  # held while files are made or given up
        self._idle = threading.Condition()
        self._num_writers = 0
        self._num_files = 0
        with suppress(FileNotFoundError):
            while self._num_files < NUM_FILES and self._file(self._num_files).stat().st_size == FILE_BYTES:
                self._num_files += 1

    @property
    def missing_bytes(self) -> int:
        return (NUM_FILES - self._num_files) * FILE_BYTES

    def write(self, share: float, attempt: Callable[[], T]) -> T:
        """Calls ``attempt``, and deletes placeholders while it fails for lack of space. Beyond ``share``, raises that error."""
        fewest = round((1 - share) * NUM_FILES)
        with self._files_lock:
            self._refill(fewest)
            with self._idle:
                self._num_writers += 1
        try:
            return attempt()
        except OSError as error:
            if not (share and is_out_of_space(error)):
                raise
        finally:
            with self._idle:
                self._num_writers -= 1
                self._idle.notify_all()
        return self._write_alone(fewest, attempt)

    def _write_alone(self, fewest: int, attempt: Callable[[], T]) -> T:
        with self._files_lock:
            with self._idle:
                self._idle.wait_for(lambda: not self._num_writers)  # or an upload could take the room
            while True:
                try:
                    return attempt()
                except OSError as error:
                    if not is_out_of_space(error) or self._num_files <= fewest:
                        raise
                self._file(self._num_files - 1).unlink(missing_ok=True)
                self._num_files -= 1

    def _refill(self, fewest: int) -> None:
        """Makes the missing placeholders. Raises the file system's error if not even the ``fewest`` fit."""
        try:
            while self._num_files < NUM_FILES:
                self._folder.mkdir(exist_ok=True)
                self._file(self._num_files).write_bytes(os.urandom(FILE_BYTES))  # some file systems would compress zeros
                self._num_files += 1
        except OSError:
            self._file(self._num_files).unlink(missing_ok=True)
            if self._num_files < fewest:
                raise

    def _file(self, number: int) -> Path:
        return self._folder / str(number)


BLOCK_BYTES = 4096
RECOUNT_SECONDS = 10.0
PAUSE_FACTOR = 50
"""The pause after a count of all files, as a multiple of the count's duration."""
REFUSAL_SECONDS = 15.0
"""A living worker repeats a refused upload sooner than this."""


def on_disk(size: int) -> int:
    """Returns the bytes that an object counts against the limit, in whole blocks. An empty object takes one too."""
    return (size // BLOCK_BYTES + 1) * BLOCK_BYTES


def files_in(folder: Path) -> Iterator[Path]:
    for parent, _, names in os.walk(folder):
        yield from (Path(parent, name) for name in names)


def file_stats_in(folder: Path) -> Iterator[os.stat_result]:
    for path in files_in(folder):
        with suppress(FileNotFoundError):
            yield path.stat()


class Usage:
    """The bytes of each run in the folder ``runs``, and each run's last refused upload.

    ``lock`` is the ``Disk``'s, and guards the counters. Callers hold it for :meth:`add`, :meth:`drop` and :meth:`check`, so that
    a file and its count change together. The other methods take it themselves.
    """

    def __init__(self, runs: Path, max_bytes: int, lock: threading.Condition) -> None:
        self._runs, self._max_bytes, self._lock = runs, max_bytes, lock
        self._bytes = Counter[str]()
        self._changed: set[str] = set()  # the runs that have changed since the last count began
        self._refusals: dict[str, tuple[float, int]] = {}  # the time and the size of each run's last refusal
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
        """Raises ``OSError`` unless ``size`` more bytes fit. With a ``share`` of the reserve, they may go beyond the limit."""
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
        """Recounts the files without the lock. A run that changes meanwhile keeps its count, since the scan may miss files."""
        began_at = time.monotonic()
        try:
            found = {run.name: sum(on_disk(each.st_size) for each in file_stats_in(run)) for run in self._runs.iterdir()}
            with self._lock:
                kept = {run: size for run, size in self._bytes.items() if run in self._changed}
                self._bytes = Counter({run: size for run, size in found.items() if run not in self._changed} | kept)
        finally:
            self._count_at = time.monotonic() + PAUSE_FACTOR * (time.monotonic() - began_at)

    def note_upload(self, run: str, size: int, was_refused: bool) -> None:
        """Remembers a refusal, until an upload of at least that size succeeds. A smaller one proves nothing."""
        with self._lock:
            if was_refused:
                self._refusals[run] = time.monotonic(), size
            elif run in self._refusals and size >= self._refusals[run][1]:
                del self._refusals[run]

    def room(self, run: str, reserved_bytes: int) -> DiskSpace:
        """Returns the disk space as ``run`` sees it. The file system calls ``reserved_bytes`` free, but they are not."""
        system = os.statvfs(self._runs)
        whole, free = (system.f_frsize * blocks for blocks in (system.f_blocks, system.f_bavail))
        if not whole:  # some network file systems tell nothing
            whole = free = self._max_bytes
        if system.f_files and not system.f_favail:
            free = 0
        with self._lock:
            free = max(0, min(self._max_bytes - self._bytes.total(), free - reserved_bytes))
            is_full = run in self._refusals and time.monotonic() - self._refusals[run][0] < REFUSAL_SECONDS
            return DiskSpace(min(self._max_bytes, whole), free, self._bytes[run], is_full)
