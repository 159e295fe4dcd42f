"""Keeps room for the small objects that steer a run, so that a full hub can still stop one, or revoke a site.

The reserve is real files, for a file system may run out of bytes or of inodes. Each kind of object may use up only a share of
it, and payloads none. So they are refused until the reserve is whole again.
"""

import errno
import os
import re
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from disttrain.elastic.store.members import OWNER

T = TypeVar("T")

NUM_FILES, FILE_BYTES = 256, 2**14
RESERVE_BYTES = NUM_FILES * FILE_BYTES
LARGEST_STEERING_BYTES = 2**18

NOTHING, FOR_SITES, FOR_ROUNDS, FOR_MEMBERS, ALL = 0.0, 0.25, 0.5, 0.75, 1.0
"""An object is refused once this share of the reserve is gone."""

_LOG = "(?:again/[0-9]+/)?"
_COMMAND = re.compile(f"terms|(?:members|attempt|claim)/[0-9]+|{_LOG}(?:run|notice/[0-9]+)")
_OF_A_ROUND = re.compile(f"{_LOG}(?:model|(?:record|summary|call|figures|averaging)/[^/]+)")


def share_for(name: str, size: int, member: int | None) -> float:
    """Returns the share for an object. ``member`` is its writer's number in a private run, and None in an ordinary one."""
    if size > LARGEST_STEERING_BYTES:
        return NOTHING
    if _COMMAND.fullmatch(name):
        return FOR_MEMBERS if member is None else ALL if member == OWNER else FOR_SITES
    return FOR_ROUNDS if _OF_A_ROUND.fullmatch(name) else NOTHING


def is_lack_of_room(error: OSError) -> bool:
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


class Reserve:
    """The files in ``folder``, which are made whenever there is room. Any threads may call."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._turn = threading.Lock()  # held while files are made or given up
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
        """Calls ``attempt``, and gives up files for as long as it fails for lack of room. Raises that error beyond ``share``."""
        fewest = round((1 - share) * NUM_FILES)
        with self._turn:
            self._refill(fewest)
            with self._idle:
                self._num_writers += 1
        try:
            return attempt()
        except OSError as error:
            if not (share and is_lack_of_room(error)):
                raise
        finally:
            with self._idle:
                self._num_writers -= 1
                self._idle.notify_all()
        return self._write_alone(fewest, attempt)

    def _write_alone(self, fewest: int, attempt: Callable[[], T]) -> T:
        with self._turn:
            with self._idle:
                self._idle.wait_for(lambda: not self._num_writers)  # or an upload could take the room
            while True:
                try:
                    return attempt()
                except OSError as error:
                    if not is_lack_of_room(error) or self._num_files <= fewest:
                        raise
                self._file(self._num_files - 1).unlink(missing_ok=True)
                self._num_files -= 1

    def _refill(self, fewest: int) -> None:
        """Raises the file system's error if it has no room for the ``fewest`` files."""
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
