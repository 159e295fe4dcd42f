"""Puts the paths of a journal back as they were, once no running guard holds them.

It removes only what a trial has made. A file that was written after the trial's end, or that another program is writing, stays.
A folder goes only if it is empty. Every step may be repeated, so a guard that is killed here loses nothing either.
"""

import errno
import glob
import os
import shutil
import stat
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import count

from disttrain.tools.profiling.guard.journal import FileJournal, PathNote
from disttrain.tools.profiling.guard.members import HEARTBEAT_SECONDS

SECONDS_AFTER_THE_LAST_HEARTBEAT = 2 * HEARTBEAT_SECONDS
"""A file that has changed later than this is not the trial's."""
BESIDE = ".before-profile"
"""Ends the name of an older file whose place is taken."""
NOT_OURS = "another program has written it"


@dataclass
class UndoneChanges:
    num_removed: int = 0
    num_put_back: int = 0
    left: dict[str, str] = field(default_factory=dict)
    """The paths that are not as they were, each with the reason."""


def restore(journal: FileJournal, undone: UndoneChanges) -> None:
    """Restores all paths that no running command holds, and adds to ``undone``. The journal must be locked."""
    holding = journal.member.holding()
    _Restoration(journal, {path for path, holders in journal.holders.items() if holders & holding}, undone).run()


class _Restoration:
    def __init__(self, journal: FileJournal, held: set[str], undone: UndoneChanges) -> None:
        self._journal = journal
        self._undone = undone
        self._names = sorted((each for each in journal.names.values() if each.path not in held), key=_depth)
        self._contents = [each for each in journal.contents.values() if each.path not in held]
        self._heard = {name: journal.member.last_heard_of(name) for name in set().union(*journal.holders.values())}
        self._failed: set[str] = set()
        self._foreign: set[str] = set()
        self._folders: list[PathNote] = []  # those that get their earlier time

    def run(self) -> None:
        notes = [*self._names, *self._contents]
        self._for_each(notes, self._note_if_foreign)  # first, because restoring changes the times of hard links
        self._for_each(self._names, self._note_if_its_time_is_ours)
        self._for_each(reversed(self._names), self._remove)
        self._for_each(self._names, self._put_back)
        self._for_each(self._contents, self._put_back_contents)
        self._for_each(self._folders, _set_the_time)
        restored = [each for each in notes if each.path not in self._failed]
        self._journal.forget({each.path for each in restored})
        self._journal.write()
        for each in restored:
            if each.kept:
                (self._journal.folder / each.kept).unlink(missing_ok=True)

    def _for_each(self, notes: Iterable[PathNote], act: Callable[[PathNote, str], None]) -> None:
        for note in notes:
            path = self._journal.absolute(note.path)
            try:
                if note.path not in self._failed:
                    act(note, path)
            except OSError as error:
                self._failed.add(note.path)
                where = f". The older one is {self._journal.folder / note.kept}" if note.kept else ""
                self._undone.left[path] = f"it could not be restored ({error.strerror}){where}"

    # --- what is there now -------------------------------------------------------------------------------------------

    def _note_if_foreign(self, note: PathNote, path: str) -> None:
        status = _status_of(path)
        if status is None or stat.S_ISDIR(status.st_mode) or self._is_as_before(note, status):
            return
        if note.was == "contents" and status.st_ino != note.inode:
            if note.path not in self._journal.names:  # with such a note, the trial has replaced it
                self._foreign.add(note.path)
            return
        changed = status.st_mtime if note.was == "contents" else status.st_ctime
        if changed > self._end_of(note) or path in self._being_written:
            self._foreign.add(note.path)

    def _is_as_before(self, note: PathNote, status: os.stat_result) -> bool:
        if note.was == "absent":
            return False
        if note.was == "folder":
            return stat.S_ISDIR(status.st_mode)
        if note.was == "link":
            kept = _status_of(str(self._journal.folder / note.kept))
            return status.st_ino == (note.inode if kept is None else kept.st_ino)
        return (status.st_size, status.st_mtime_ns) == (note.size, note.modified_ns)

    @cached_property
    def _being_written(self) -> set[str]:
        """The files that a process on this host has open for writing."""
        paths = set()
        for link in glob.iglob("/proc/[0-9]*/fd/*"):
            with suppress(OSError):
                if os.lstat(link).st_mode & stat.S_IWUSR:
                    paths.add(os.readlink(link))
        return paths

    # --- names -------------------------------------------------------------------------------------------------------

    def _remove(self, note: PathNote, path: str) -> None:
        """Removes what the trial has put at ``path``. A file in the place of an older one stays until that replaces it."""
        status = _status_of(path)
        if status is None or self._is_as_before(note, status):
            return
        if note.path in self._foreign:
            self._undone.left[path] = NOT_OURS
        elif stat.S_ISDIR(status.st_mode):
            self._remove_folder(note, path)
        elif not note.kept:
            os.unlink(path)
            self._undone.num_removed += 1

    def _remove_folder(self, note: PathNote, path: str) -> None:
        for entry in list(os.scandir(path)):  # the guard has no notes of these
            if stat.S_ISSOCK(entry.stat(follow_symlinks=False).st_mode):
                os.unlink(entry)
            elif entry.name == "__pycache__":
                shutil.rmtree(entry)
        if os.listdir(path):
            self._foreign.add(note.path)
            self._undone.left[path] = "it holds files that the trial has not made"
        else:
            os.rmdir(path)
            self._undone.num_removed += 1

    def _put_back(self, note: PathNote, path: str) -> None:
        status = _status_of(path)
        if note.was == "absent" or (status is not None and self._is_as_before(note, status)):
            return
        if self._is_taken(note):
            return
        folder = os.path.dirname(path)
        if os.path.realpath(folder) != folder:
            raise NotADirectoryError(errno.ENOTDIR, "its folder has become a link")
        os.makedirs(folder, exist_ok=True)  # another guard may still hold it
        if note.path in self._foreign:
            self._put_beside(note, path)
            return
        if note.was == "folder":
            os.mkdir(path)
        else:
            self._move_back(note, path)
        if note.was != "link":
            _set_attributes(note, path)
        self._undone.num_put_back += 1

    def _is_taken(self, note: PathNote) -> bool:
        """Returns whether the user, or a guard that was then killed, has taken the older file from the journal."""
        return bool(note.kept) and not os.path.lexists(self._journal.folder / note.kept)

    def _move_back(self, note: PathNote, path: str) -> None:
        kept = self._journal.folder / note.kept
        try:
            kept.replace(path)
        except OSError:
            if note.was != "copy":
                raise
            shutil.copyfile(kept, path, follow_symlinks=False)  # it is on another mount, or its folder is not ours

    def _put_beside(self, note: PathNote, path: str) -> None:
        if note.kept:
            places = (f"{path}{BESIDE}{number or ''}" for number in count())
            place = next(each for each in places if not os.path.lexists(each))
            shutil.move(self._journal.folder / note.kept, place)
            self._undone.left[path] = f"{NOT_OURS}. The older one is {place}"

    # --- contents and times ------------------------------------------------------------------------------------------

    def _put_back_contents(self, note: PathNote, path: str) -> None:
        status = _status_of(path)
        if self._is_taken(note) or (status is not None and self._is_as_before(note, status)):
            return
        if status is None or note.path in self._foreign:
            self._undone.left.setdefault(path, NOT_OURS)
            self._put_beside(note, path)
        elif note.kept or (note.only_grows and status.st_size >= note.size):
            if note.kept:
                shutil.copyfile(self._journal.folder / note.kept, path)
            os.truncate(path, note.size)
            _set_the_time(note, path)
            self._undone.num_put_back += 1
        else:
            self._undone.left[path] = "the program has changed it in place, and it was too large to copy"

    def _note_if_its_time_is_ours(self, note: PathNote, path: str) -> None:
        """Programs find their newest checkpoint by a folder's time. One that has changed after the trial keeps its time."""
        status = _status_of(path)
        if note.was == "folder" and (status is None or status.st_mtime <= self._end_of(note)):
            self._folders.append(note)

    def _end_of(self, note: PathNote) -> float:
        """Returns the latest time at which a trial may have changed the path."""
        heard = max((self._heard[name] for name in self._journal.holders[note.path]), default=0.0)
        return heard + SECONDS_AFTER_THE_LAST_HEARTBEAT


def _depth(note: PathNote) -> int:
    return note.path.count("/")


def _status_of(path: str) -> os.stat_result | None:
    """Returns None also if ``path`` leads through a symbolic link, because it then names another file."""
    folder = os.path.dirname(path)
    if os.path.realpath(folder) != folder or not os.path.lexists(path):
        return None
    return os.lstat(path)


def _set_attributes(note: PathNote, path: str) -> None:
    if not os.path.islink(path):
        with suppress(OSError):  # only its owner may, and some disks have neither
            os.chown(path, note.user, note.group)
        with suppress(OSError):
            os.chmod(path, note.mode)
    _set_the_time(note, path)


def _set_the_time(note: PathNote, path: str) -> None:
    with suppress(OSError):
        status = os.lstat(path)
        if status.st_mtime_ns != note.modified_ns:
            os.utime(path, ns=(status.st_atime_ns, note.modified_ns), follow_symlinks=False)
