"""Private files that get what the trial writes to a file that is not its own. Their locks are also taken on the real files."""

import errno
import fcntl
import os
import shutil
import struct
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

SECONDS_TO_LOCK = 0.05
"""A call that the guard has let go on has locked its stand-in by then."""
LARGEST_COPY = 2**24
"""A log or lock file up to this size that is opened to be read too gets a stand-in with its contents."""
MOST_UNREAD_BYTES = 2**26
"""A stand-in that cannot be read is emptied at this size, so that it does not fill the disk."""
_LOCK = struct.Struct("hhqqi4x")  # struct flock


@dataclass
class _RealLock:
    descriptor: int
    operation: int = 0
    asked_at: float = 0.0


class StandIns:
    """Keeps them in ``folder``. All processes of the trial get the same stand-in for a path, so they exclude each other there."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self._folder = folder.resolve()
        self._files: dict[str, str] = {}  # by the real paths
        self._real_paths: dict[str, str] = {}
        self._readable: set[str] = set()
        self._locks: dict[tuple[str, str], _RealLock] = {}  # by stand-in and kind

    def open(self, path: str, flags: int) -> int:
        if path not in self._files:
            file = str(self._folder / str(len(self._files)))
            self._files[path] = file
            self._real_paths[file] = path
            if flags & os.O_RDWR and not flags & os.O_TRUNC and os.path.isfile(path) and os.path.getsize(path) <= LARGEST_COPY:
                shutil.copyfile(path, file)
        if flags & os.O_RDWR:
            self._readable.add(self._files[path])
        return os.open(self._files[path], flags & ~(os.O_EXCL | os.O_DIRECT) | os.O_CREAT, 0o600)

    def lock(self, file: str, kind: str, operation: int, quiet_path: Callable[[str], str]) -> None:
        """Locks the real file, if ``file`` is a stand-in. Raises a BlockingIOError while somebody else has that lock."""
        operation &= fcntl.LOCK_SH | fcntl.LOCK_EX
        if not operation or not os.path.isfile(path := self._real_paths.get(file, "")):
            return
        if (file, kind) not in self._locks:
            self._locks[file, kind] = _RealLock(os.open(quiet_path(path), os.O_RDWR))  # NFS needs that, and nothing is written
        lock = self._locks[file, kind]
        if operation > lock.operation:
            _lock(lock.descriptor, kind, operation)
            lock.operation = operation
        lock.asked_at = time.monotonic()

    def release_unused_locks(self) -> None:
        """The guard does not see how a descriptor is closed, so it tries the lock of the stand-in."""
        for (file, kind), lock in list(self._locks.items()):
            if time.monotonic() - lock.asked_at > SECONDS_TO_LOCK:
                with suppress(BlockingIOError), open(file, "r+b") as stand_in:
                    if lock.operation:
                        _lock(stand_in.fileno(), kind, fcntl.LOCK_EX)
                    os.close(self._locks.pop((file, kind)).descriptor)

    def drop_what_is_unread(self) -> None:
        for file in self._real_paths.keys() - self._readable:
            with suppress(OSError):
                if 512 * os.stat(file).st_blocks > MOST_UNREAD_BYTES:
                    os.truncate(file, 0)

    def close(self) -> None:
        while self._locks:
            os.close(self._locks.popitem()[1].descriptor)


def _lock(descriptor: int, kind: str, operation: int) -> None:
    """Locks the whole file without waiting."""
    if kind == "flock":
        fcntl.flock(descriptor, operation | fcntl.LOCK_NB)
        return
    how = fcntl.F_WRLCK if operation == fcntl.LOCK_EX else fcntl.F_RDLCK
    try:
        fcntl.fcntl(descriptor, fcntl.F_OFD_SETLK, _LOCK.pack(how, os.SEEK_SET, 0, 0, 0))
    except PermissionError:  # some file systems say it so
        raise BlockingIOError(errno.EAGAIN, "the file is locked") from None
