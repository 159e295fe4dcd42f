"""Keeps small results in the user's cache folder, so that later starts need not compute them again.

Unlike hosts and several users may share that folder, and it may be full or read-only. So an entry is found by a key that has
everything on which it depends. It counts only if this user has written it for that key, and if it is undamaged. There are no
locks: processes that start together each compute the result, and replace the file whole. Any entry may be deleted at any time.
"""

import hashlib
import os
import stat
from contextlib import suppress
from pathlib import Path

from disttrain.core.disk import write_atomically

CHECKSUM_BYTES = 32


def cache_folder(kind: str) -> Path:
    """Returns the folder for entries of one ``kind``, which may not exist yet."""
    home = os.environ.get("XDG_CACHE_HOME", "")
    return Path(home if os.path.isabs(home) else os.path.expanduser("~/.cache"), "disttrain", kind)


class CacheEntry:
    """One file in the cache: a checksum of the key and the content, followed by the content."""

    def __init__(self, kind: str, key: bytes) -> None:
        self._key = hashlib.sha256(b"%d %b" % (os.geteuid(), key)).digest()
        self.path = cache_folder(kind) / self._key.hex()[:32]

    def read(self) -> bytes | None:
        """Returns the content, or None if there is none that can be trusted."""
        with suppress(OSError), open(self.path, "rb", opener=_open_without_waiting) as file:
            if _is_only_ours(os.fstat(file.fileno())):
                checksum = file.read(CHECKSUM_BYTES)
                content = file.read()
                if checksum == self._checksum(content):
                    return content
        return None

    def write(self, content: bytes) -> None:
        """Replaces the entry. Raises an OSError if it cannot be kept."""
        if not self.path.is_absolute():  # "~" would become a folder in the user's project
            raise OSError(0, "this user has no home folder")
        self.path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(self.path, self._checksum(content) + content, permissions=0o600)

    def _checksum(self, content: bytes) -> bytes:
        return hashlib.sha256(self._key + content).digest()


def _open_without_waiting(path: str, flags: int) -> int:
    """Opens a file. A named pipe in its place would otherwise block."""
    return os.open(path, flags | os.O_NONBLOCK)


def _is_only_ours(status: os.stat_result) -> bool:
    others_may_write = status.st_mode & (stat.S_IWGRP | stat.S_IWOTH)
    return stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid() and not others_may_write
