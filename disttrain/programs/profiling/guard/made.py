"""Makes, moves and removes the trial's own files. A file stops being the trial's own when another process writes it.

No call here replaces a file that it has not checked, so a name that another job takes at the same moment stays that job's.

To see other writers, the guard opens each new file under a spare name, links it to its real name, and drops the spare one.
The trial's descriptors all stem from that first opening. So whatever inotify reports under the real name, somebody else has done.
"""

import ctypes
import errno
import fcntl
import os
import signal
import stat
import struct
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

import psutil

from disttrain.programs.profiling.guard.changes import AT_FDCWD
from disttrain.programs.profiling.guard.places import COMPANION, is_inside, is_local
from disttrain.programs.profiling.guard.processes import is_open_only_in_the_command

RENAME_NOREPLACE, RENAME_EXCHANGE = 1, 2
# From linux/inotify.h.
_MODIFY, _CLOSE_WRITE, _OVERFLOW, _EXCL_UNLINK = 0x2, 0x8, 0x4000, 0x4000000
_EVENT = struct.Struct("iIII")


@dataclass(eq=False)
class MadeFile:
    """A file, folder or symbolic link."""

    handle: int
    """Keeps the inode's number from being used again."""
    status: os.stat_result
    is_watched: bool = False
    is_shared: bool = False
    """Whether another process has written it."""
    may_be_overwritten: bool = False
    """Whether the trial has got a descriptor that does more than append."""
    num_names: int = 0

    @property
    def link(self) -> str:
        """The path by which the file is opened without an event."""
        return f"/proc/self/fd/{self.handle}"


class MadeFiles:
    """Methods raise the OSError with which the trial's call would fail.

    Attributes:
        contested: a file that another process has written while the trial may be writing at any place in it.
    """

    contested = ""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._events = self._libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._folders: dict[int, str] = {}  # by the numbers of their watches
        self._is_local: dict[int, bool] = {}  # for each device
        self._names: dict[str, MadeFile] = {}
        self._moving: set[str] = set()  # an event under either name may be meant for the other
        self._inodes: dict[tuple[int, int], MadeFile] = {}

    def own(self, status: os.stat_result) -> MadeFile | None:
        made = self._inodes.get((status.st_dev, status.st_ino))
        return None if made is None or made.is_shared else made

    def is_own(self, path: str) -> bool:
        try:
            return path in self._names and self.own(os.lstat(path)) is self._names[path]
        except OSError:
            return False

    def paths(self) -> list[str]:
        """Returns what is still there of all that the trial has made, each folder after its contents."""
        return sorted(filter(os.path.lexists, self._names), reverse=True)

    # --- making and moving -------------------------------------------------------------------------------------------

    def create(self, path: str, flags: int, mode: int) -> int:
        """Returns a descriptor of a new file."""
        is_watched = self._watch(os.path.dirname(path))
        first = _spare_name(path) if is_watched else path
        descriptor = os.open(first, flags | os.O_CREAT | os.O_EXCL, mode)
        try:
            if is_watched:
                try:
                    os.link(first, path)
                finally:
                    os.unlink(first)
            self._add(path, os.open(f"/proc/self/fd/{descriptor}", os.O_PATH), is_watched)
        except OSError:
            os.close(descriptor)
            raise
        return descriptor

    def adopt(self, path: str) -> None:
        """Notes a folder, a link or a pipe that has just been made."""
        self._add(path, os.open(path, os.O_PATH | os.O_NOFOLLOW), is_watched=False)

    def link(self, source: str, path: str) -> None:
        """Gives a further name to a file of the trial, or the first to an open one."""
        is_watched = self._watch(os.path.dirname(path))
        handle = os.open(source, os.O_PATH | (0 if source.startswith("/proc/") else os.O_NOFOLLOW))
        try:
            os.link(f"/proc/self/fd/{handle}", path, src_dir_fd=handle)  # with a folder's descriptor, Python follows the link
        except OSError:
            os.close(handle)
            raise
        self._add(path, handle, is_watched)

    def _add(self, path: str, handle: int, is_watched: bool) -> None:
        status = os.fstat(handle)
        made = self._inodes.setdefault((status.st_dev, status.st_ino), MadeFile(handle, status, is_watched))
        if made.handle != handle:
            os.close(handle)
        made.num_names += 1
        self._forget(path)
        self._names[path] = made

    def _forget(self, path: str) -> None:
        if made := self._names.pop(path, None):
            made.num_names -= 1
            if not made.num_names:
                del self._inodes[made.status.st_dev, made.status.st_ino]
                os.close(made.handle)

    def move(self, source: str, path: str) -> bool:
        """Renames, unless that would move or replace anything but the trial's own. Returns whether it has."""
        inside = [f"{folder}/{name}" for folder, folders, files in os.walk(source) for name in (*folders, *files)]
        inside = [] if os.path.islink(source) else inside
        if not all(map(self.is_own, [source, *inside])):
            return False
        self._watch(os.path.dirname(path))
        self._moving = {source, path}
        try:
            if not os.path.lexists(path):
                self._rename(source, path, RENAME_NOREPLACE)
            elif not self.remove(path, replacement=source):
                return False
        finally:
            self.notice_writers()
            self._moving = set()
        self._forget(path)
        for each in (source, *inside):
            self._forget(path + each.removeprefix(source))
            self._names[path + each.removeprefix(source)] = self._names.pop(each)
        if stat.S_ISDIR(self._names[path].status.st_mode):
            for number, folder in self._folders.items():
                self._folders[number] = path + folder.removeprefix(source) if is_inside(folder, source) else folder
        return True

    def _rename(self, source: str, path: str, flags: int) -> None:
        if self._libc.renameat2(AT_FDCWD, os.fsencode(source), AT_FDCWD, os.fsencode(path), flags) == 0:
            return
        number = ctypes.get_errno()
        if number != errno.EINVAL or flags == RENAME_EXCHANGE:
            raise OSError(number, os.strerror(number))
        try:  # NFS knows no flags
            os.link(source, path, follow_symlinks=False)
        except FileExistsError:
            raise
        except OSError:  # it is a folder, or the disk has no hard links
            os.rename(source, path)
        else:
            os.unlink(source)

    # --- removing ----------------------------------------------------------------------------------------------------

    def remove(self, path: str, replacement: str = "") -> bool:
        """Removes one of the trial's own, unless another job has it open for writing. Returns whether it has."""
        if not self.is_own(path):
            return False
        made = self._names[path]
        is_a_folder = stat.S_ISDIR(made.status.st_mode)
        if made.is_watched and stat.S_ISREG(made.status.st_mode) and not os.path.isdir(replacement):
            if not self._remove_watched(made, path, replacement):
                return False
        elif replacement:
            os.replace(replacement, path)
        elif is_a_folder:
            entries = list(os.scandir(path))  # the guard does not see how sockets are made
            if all(stat.S_ISSOCK(each.stat(follow_symlinks=False).st_mode) and _may_go(each.path) for each in entries):
                for entry in entries:
                    os.unlink(entry)
            os.rmdir(path)
        else:
            self._forget(path)  # first, because NFS keeps an open file under another name
            os.unlink(path)
        self._forget(path)
        return True

    def _remove_watched(self, made: MadeFile, path: str, replacement: str) -> bool:
        """Takes the name away first, and looks again. So a writer who comes between the look and the removal loses nothing."""
        aside, flags = (replacement, RENAME_EXCHANGE) if replacement else (_spare_name(path), RENAME_NOREPLACE)
        with self._lease(made, os.O_RDONLY) as (_, is_undisturbed):
            if not is_undisturbed():
                return False
            self._rename(path, aside, flags)
            if is_undisturbed() and os.path.samestat(os.lstat(aside), made.status):
                os.unlink(aside)
                return True
            self._rename(aside, path, flags)
            return False

    def cut(self, made: MadeFile, size: int = 0) -> bool:
        """Cuts a file to ``size``, unless another job has it open. Returns whether it has that size now."""
        if os.fstat(made.handle).st_size == size:
            return True
        with self._lease(made, os.O_WRONLY) as (descriptor, is_undisturbed):
            if may_cut := not made.is_watched or is_undisturbed():
                os.ftruncate(descriptor, size)
            return may_cut

    def is_certainly_unwritten(self, path: str) -> bool:
        """Returns False for a file with contents that another host may have written unseen."""
        status = os.lstat(path)
        return self._names[path].is_watched or not (stat.S_ISREG(status.st_mode) and status.st_size)

    def is_locked(self, path: str) -> bool:
        """Returns whether somebody holds a file's ``flock``, for which it need not be open for writing."""
        if not (self.is_own(path) and stat.S_ISREG(self._names[path].status.st_mode)):
            return False
        with open(self._names[path].link, "rb") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def is_needed(self, path: str) -> bool:
        """Returns whether ``path`` is the journal of a database that stays."""
        return bool(COMPANION.search(path)) and os.path.isfile(COMPANION.sub("", path))

    # --- other writers -----------------------------------------------------------------------------------------------

    def _watch(self, folder: str) -> bool:
        device = os.stat(folder).st_dev
        if device not in self._is_local:
            self._is_local[device] = is_local(folder)
        if not self._is_local[device]:
            return False
        number = self._libc.inotify_add_watch(self._events, os.fsencode(folder), _MODIFY | _CLOSE_WRITE | _EXCL_UNLINK)
        self._folders[number] = folder
        return bool(number >= 0)

    def notice_writers(self) -> None:
        written: set[str] = set()
        with suppress(OSError):  # there are no more events
            while events := os.read(self._events, 2**16):
                start = 0
                while start < len(events):
                    number, kind, _, length = _EVENT.unpack_from(events, start)
                    start += _EVENT.size + length
                    name = os.fsdecode(events[start - length : start].rstrip(b"\0"))
                    written.update(self._names if kind & _OVERFLOW else [os.path.join(self._folders.get(number, ""), name)])
        for path in self._names.keys() & (written | self._moving if written & self._moving else written):
            made = self._names[path]
            made.is_shared = made.is_watched
            if made.is_shared and made.may_be_overwritten and os.fstat(made.handle).st_size:
                with suppress(PermissionError), self._lease(made, os.O_RDONLY) as (descriptor, _):
                    if fcntl.fcntl(descriptor, fcntl.F_GETLEASE) == fcntl.F_UNLCK:
                        self.contested = path

    @contextmanager
    def _lease(self, made: MadeFile, access: int) -> Iterator[tuple[int, Callable[[], bool]]]:
        """Context in which any other writer waits in its ``open``. Yields a descriptor, and a test that none has come.

        There is no lease on a file that is open already. The test then looks who has it open.
        """
        kind = fcntl.F_RDLCK if access == os.O_RDONLY else fcntl.F_WRLCK
        descriptor = os.open(made.link, access)
        has_a_lease = False

        def is_undisturbed() -> bool:
            is_alone = has_a_lease or is_open_only_in_the_command(made.status)
            self.notice_writers()
            return is_alone and not made.is_shared and (not has_a_lease or fcntl.fcntl(descriptor, fcntl.F_GETLEASE) == kind)

        try:
            with suppress(OSError):
                fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGURG)  # which is ignored, unlike SIGIO
                fcntl.fcntl(descriptor, fcntl.F_SETLEASE, kind)
                has_a_lease = True
            yield descriptor, is_undisturbed
        finally:
            os.close(descriptor)


def _may_go(socket: str) -> bool:
    """Returns whether no process but the trial's listens at this path."""
    listeners = {each.pid for each in psutil.net_connections("unix") if each.laddr == socket}
    return listeners <= {each.pid for each in psutil.Process().children(recursive=True)}


def _spare_name(path: str) -> str:
    return os.path.join(os.path.dirname(path), f".disttrain-{os.urandom(6).hex()}")
