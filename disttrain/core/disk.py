"""Atomic, durable writes of files, hashes of files, and folders that only their owner can enter."""

import errno
import glob
import hashlib
import os
import stat
from pathlib import Path


def write_atomically(path: Path, text: str | bytes | bytearray, permissions: int = 0o666) -> None:
    """Writes text as UTF-8, or bytes; a reader sees the old file or the new one, never half of it, not even after a power cut.

    Several hosts may write it at once. After a failure, the temporary file is removed, and the OSError names ``path``.
    """
    temporary = path.with_name(f".{path.name}.{os.urandom(4).hex()}")
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT, permissions), "wb") as file:
            file.write(text.encode() if isinstance(text, str) else text)
            file.flush()
            os.fsync(file.fileno())
        temporary.replace(path)
    except OSError as error:  # the error of a failed write has no file name
        temporary.unlink(missing_ok=True)
        raise OSError(error.errno, error.strerror, str(path)) from None


def remove_temporary_files(path: Path) -> None:
    """Removes the temporary files that killed calls of :func:`write_atomically` have left. Nobody may be writing ``path`` now."""
    for temporary in path.parent.glob(f".{glob.escape(path.name)}.{'[0-9a-f]' * 8}"):
        temporary.unlink(missing_ok=True)


def make_private_folder(path: Path) -> None:
    """Creates a folder that only its owner can enter, or takes all rights to an existing one from group and others."""
    path.mkdir(mode=0o700, parents=True, exist_ok=True)
    mode = stat.S_IMODE(path.stat().st_mode)
    if mode & stat.S_ISVTX:  # root could close /tmp
        raise PermissionError(errno.EPERM, "all users share it", str(path))
    if mode & 0o077:
        path.chmod(mode & ~0o077)


def sha256_of_file(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def sync_folder(path: Path) -> None:
    """Makes new and renamed entries of a folder survive a power cut."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
