"""Files that survive a power cut, and their hashes."""

import glob
import hashlib
import os
from pathlib import Path


def write_atomically(path: Path, text: str, permissions: int = 0o666) -> None:
    """Writes a text file; a reader sees the old one or the new one, never half of it, not even after a power cut.

    Several hosts may do so at once. An OSError names the file, of which nothing is left.
    """
    beside = path.with_name(f".{path.name}.{os.urandom(4).hex()}")
    try:
        with open(os.open(beside, os.O_WRONLY | os.O_CREAT, permissions), "w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        beside.replace(path)
    except OSError as error:  # a failed write names no file of itself
        beside.unlink(missing_ok=True)
        raise OSError(error.errno, error.strerror, str(path)) from None


def remove_halves(path: Path) -> None:
    """Removes what killed calls of :func:`write_atomically` have left beside ``path``. Nobody may be writing it now."""
    for half in path.parent.glob(f".{glob.escape(path.name)}.{'[0-9a-f]' * 8}"):
        half.unlink(missing_ok=True)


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
