"""Keeps what a change of a file would destroy, just before the change is made.

An older file is kept by a hard link, which costs neither time nor room. Only small files are ever copied: those that are changed
in place, and those on a disk without hard links.
"""

import os
import shutil
import stat
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from disttrain.tools.profiling.guard.changes import FileChange
from disttrain.tools.profiling.guard.journal import SYNCED_BYTES, FileJournal, PathNote

LARGEST_COPY = 10**8
ALL_COPIES = 10**9
"""The bytes of one copy, and of all together."""


class CannotKeep(Exception):
    """The change must not be made, because it could not be undone. The argument is the cause."""


class FileKeeper:
    """Writes the notes of one journal. Call it with the journal locked.

    Attributes:
        has_kept_a_file: whether the journal has any of the user's older data.
    """

    has_kept_a_file = False

    def __init__(self, journal: FileJournal) -> None:
        self.journal = journal
        self._copied_bytes = 0
        self._held_names: set[str] = set()

    def keep_name(self, path: str) -> None:
        """Notes what ``path`` names now, unless it has a note. The folders above it get notes too, and stay while it is held."""
        relative = self.journal.relative(path)
        if relative in self._held_names:
            return
        if relative not in self.journal.names:
            self.journal.add(self._note_of(path))
        self._held_names.add(relative)
        self._hold_with_its_folders(relative)

    def _hold_with_its_folders(self, relative: str) -> None:
        """Otherwise another guard might restore a folder first, whose time would change when this path comes back."""
        self.journal.hold(relative)
        if folder := os.path.dirname(relative):
            self.keep_name(self.journal.absolute(folder))

    def _note_of(self, path: str) -> PathNote:
        relative = self.journal.relative(path)
        folder = os.path.dirname(path)
        if not os.path.lexists(path) or os.path.realpath(folder) != folder:  # a folder is about to replace that link
            return PathNote(relative, "absent")
        status = os.lstat(path)
        if stat.S_ISDIR(status.st_mode):
            return PathNote(relative, "folder", **_attributes(status))
        kept = self.journal.new_file(path)
        try:
            os.link(path, kept, follow_symlinks=False)
        except OSError as error:
            if not self._has_room_for(status):
                raise CannotKeep(f"it is too large to copy, and a hard link to it has failed ({error.strerror})") from None
            return PathNote(relative, "copy", self._copy(path), **_attributes(status))
        self.has_kept_a_file = True
        return PathNote(relative, "link", kept.name, **_attributes(kept.lstat()))

    def keep_contents(self, change: FileChange) -> None:
        """Prepares for writing into a regular file."""
        status = os.lstat(change.path)
        origin = self._origin_of(change.path, status)
        if origin is None:
            self.keep_name(change.path)  # for holding it
            return
        if change.action == "truncate" and status.st_size > 0:
            with suppress(OSError, CannotKeep):  # as in a folder that is not ours; the file is then treated in place
                self._put_aside(change.path, status)
                return
        note = self.journal.contents.get(status.st_ino)
        if note is None and change.action == "resize":  # the command has inherited this descriptor
            return
        note = note or PathNote(origin, "contents", only_grows=True, **_attributes(status))
        destroys = note.size > 0 and change.action != "append" and not (change.action == "resize" and change.size >= note.size)
        if destroys and not note.kept:
            note = self._with_a_copy(note, change, status)
        if note != self.journal.contents.get(status.st_ino):
            self.journal.add(note)
        self._hold_with_its_folders(note.path)

    def _origin_of(self, path: str, status: os.stat_result) -> str | None:
        """Returns the path that a file had before the trial. Returns None if the trial has made it, or if a copy is kept."""
        if status.st_ino in self.journal.links:
            return self.journal.links[status.st_ino].path
        relative = self.journal.relative(path)
        return None if relative in self.journal.names else relative

    def _put_aside(self, path: str, status: os.stat_result) -> None:
        """Leaves an empty file for the program to truncate, and the older one in the journal."""
        if not os.access(path, os.W_OK):  # the call will fail, as it should
            return
        self.keep_name(path)
        self.journal.write()
        if os.lstat(path).st_ino not in self.journal.links:
            return
        empty = self.journal.new_file(path)
        try:
            empty.touch()
            empty.chmod(stat.S_IMODE(status.st_mode))
            empty.replace(path)
        finally:
            empty.unlink(missing_ok=True)

    def _with_a_copy(self, note: PathNote, change: FileChange, status: os.stat_result) -> PathNote:
        if self._has_room_for(status):
            return replace(note, kept=self._copy(change.path), only_grows=False)
        if change.action == "update":  # numpy's memmap and LMDB open large data sets like this, and only read them
            return replace(note, only_grows=False)
        raise CannotKeep("it would be changed in place, and is too large to copy")

    def _has_room_for(self, status: os.stat_result) -> bool:
        return status.st_size <= min(LARGEST_COPY, ALL_COPIES - self._copied_bytes)

    def _copy(self, path: str) -> str:
        kept = self.journal.new_file(path)
        try:
            shutil.copyfile(path, kept, follow_symlinks=False)
            _sync(kept)
        except OSError:
            kept.unlink(missing_ok=True)
            raise
        self._copied_bytes += kept.lstat().st_size
        self.has_kept_a_file = True
        return kept.name


def _attributes(status: os.stat_result) -> dict[str, Any]:
    return {
        "inode": status.st_ino,
        "size": status.st_size,
        "modified_ns": status.st_mtime_ns,
        "mode": stat.S_IMODE(status.st_mode),
        "user": status.st_uid,
        "group": status.st_gid,
    }


def _sync(path: Path) -> None:
    if path.lstat().st_size >= SYNCED_BYTES:
        with path.open("rb") as file:
            os.fsync(file.fileno())
