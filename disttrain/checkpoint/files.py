"""Writes a checkpoint's files piece by piece, brings them to the disk, and verifies and reads them.

Training waits only for :func:`write`, which copies the live tensors into the page cache. If it went on meanwhile, weights,
buffers and error feedback in the file could be of different steps. :func:`seal`, which takes longer, can run in a thread. If the
kernel has no room for unwritten pages (``vm.dirty_ratio``), :func:`write` is as slow as the disk.
"""

import hashlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

PIECE_BYTES = 2**25
"""The memory that a checkpoint needs, whatever the state's size."""


class CheckpointError(RuntimeError):
    """A checkpoint could not be written, or is damaged. The message names the file."""


def write(path: Path, content: dict[str, Any]) -> None:
    """Copies ``content`` into a file, laid out as by ``torch.save``. An OSError names the file.

    ``torch.save`` alone would copy every GPU tensor to the host as a whole, and the largest may be a quarter of the state. It
    therefore only lays out the file here, and the tensors' bytes follow in pieces.
    """
    try:
        with path.open("wb") as file, torch.serialization.skip_data():
            torch.save(content, file)
        records = torch._C.PyTorchFileReader(str(path))
        with path.open("r+b") as file:
            for number, storage in enumerate(_storages(content)):
                file.seek(records.get_record_offset(f"data/{number}"))  # type: ignore[attr-defined]
                for piece in _pieces(storage):
                    file.write(piece)
    except (OSError, RuntimeError) as error:
        reason = error if isinstance(error, OSError) else error.__context__  # torch hides a full disk behind an error of its own
        if not isinstance(reason, OSError):
            raise
        raise OSError(reason.errno, reason.strerror, str(path)) from None


def _storages(content: Any) -> list[torch.UntypedStorage]:
    """Returns the memory behind all tensors, each once, in the order in which ``torch.save`` numbers it."""
    if isinstance(content, Tensor):
        return [content.untyped_storage()]
    inner = content.values() if isinstance(content, dict) else content if isinstance(content, list | tuple) else ()
    return list({storage._cdata: storage for each in inner for storage in _storages(each)}.values())


def _pieces(storage: torch.UntypedStorage) -> Iterator[memoryview]:
    """Yields the bytes of a storage. Those on a GPU pass through one pinned buffer."""
    whole = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)  # type: ignore[call-overload]
    on_host = storage.device.type == "cpu"
    buffer = whole if on_host else torch.empty(min(PIECE_BYTES, len(whole)), dtype=torch.uint8, pin_memory=True)
    for piece in whole.split(PIECE_BYTES):
        yield (piece if on_host else buffer[: len(piece)].copy_(piece)).numpy().data


def seal(path: Path) -> dict[str, Any]:
    """Waits until a file is on the disk; returns its size and SHA-256."""
    with path.open("rb") as file:
        os.fsync(file.fileno())
    return _entry(path)


def read(path: Path, lazily: bool = False) -> dict[str, Any]:
    """Returns what :func:`write` has written; with ``lazily``, tensors are read when they are used."""
    try:
        return torch.load(path, map_location="cpu", weights_only=True, mmap=lazily)
    except Exception as error:  # torch has many for a file that is not its own
        raise CheckpointError(f"{path} is unreadable: {error}") from None


def _entry(path: Path) -> dict[str, Any]:
    with path.open("rb") as file:
        return {"bytes": path.stat().st_size, "sha256": hashlib.file_digest(file, "sha256").hexdigest()}


def verify(path: Path, expected: dict[str, Any]) -> None:
    """Raises a CheckpointError, naming the file, unless its size and SHA-256 are the expected ones."""
    try:
        found = _entry(path)
    except OSError as error:
        raise CheckpointError(f"{path} is unreadable: {error.strerror}") from None
    if found["bytes"] != expected["bytes"]:
        raise CheckpointError(f"{path} is damaged: {found['bytes']} bytes instead of {expected['bytes']}")
    if found != expected:
        raise CheckpointError(f"{path} is damaged: its SHA-256 is not the manifest's")


def sync(directory: Path) -> None:
    """Makes renames inside ``directory`` survive a power cut."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
