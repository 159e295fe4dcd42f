"""The rules: the trial may do anything to its own files, and nothing to any other. A change of another only seems to succeed."""

import errno
import fcntl
import os
import stat
import time
from contextlib import suppress
from enum import Enum
from pathlib import Path

from disttrain.programs.profiling.guard.changes import FileChange
from disttrain.programs.profiling.guard.made import RENAME_EXCHANGE, RENAME_NOREPLACE, MadeFiles
from disttrain.programs.profiling.guard.places import (
    COMPANION,
    DESCRIPTOR,
    INDUCTORS_CACHE,
    LOCK,
    NOT_STORED,
    TABLE_OF_READERS,
    TEXT,
    cache_folders,
    is_inside,
)
from disttrain.programs.profiling.guard.stand_ins import StandIns

SECONDS_FOR_OTHER_HOSTS = 3.0
"""How long a new folder waits at the end, while other guards remove their files from it."""


class CallAnswer(Enum):
    GO_ON = "the call is harmless, and Linux makes it"
    DONE = "the guard has made the call, or has left it out"


class GuardedFiles:
    """Answers the calls of a trial whose private ``folder`` is free of all rules.

    Attributes:
        withheld: the older files in which the program may miss a change that it has made.
        read_only: those that it has opened for updates, and cannot write.
    """

    def __init__(self, folder: str) -> None:
        self.made = MadeFiles()
        self.stand_ins = StandIns(Path(folder, "stand-ins"))
        self.withheld: dict[str, None] = {}
        self.read_only: dict[str, None] = {}
        self._folder = os.path.realpath(folder)
        self._caches = cache_folders()
        self._gone: set[str] = set()  # the program believes that it has removed or moved them
        self._output = os.fstat(2)
        self._started = time.time()  # a newer file is most likely that of another host's trial

    def answer(self, change: FileChange) -> CallAnswer | int:
        """Returns a descriptor for ``open``. Raises the OSError with which the call fails."""
        path = change.path
        if change.action in ("flock", "lockf"):
            self.stand_ins.lock(os.readlink(path), change.action, change.flags, self._quiet_path)
            return CallAnswer.GO_ON
        if self._is_free(path) and (change.action not in ("link", "move") or self._is_free(change.source)):
            return CallAnswer.GO_ON
        self.made.notice_writers()
        match change.action:
            case "open":
                return self._open(change)
            case "resize" | "set attributes":
                return self._alter(change)
            case "unlink" | "rmdir":
                self._remove(change)
            case "move":
                self._move(change)
            case _:
                self._make(change)
        return CallAnswer.DONE

    def _is_free(self, path: str) -> bool:
        path = os.readlink(path) if DESCRIPTOR.match(path) else path
        return bool(NOT_STORED.match(path)) or is_inside(path, self._folder)

    def _is_in_a_cache(self, path: str) -> bool:
        return bool(INDUCTORS_CACHE.search(path)) or any(is_inside(path, each) for each in self._caches)

    def _is_gone(self, path: str) -> bool:
        return path in self._gone or (not self.made.is_own(path) and self._lies_in_what_is_gone(path))

    def _lies_in_what_is_gone(self, path: str) -> bool:
        return not self._gone.isdisjoint(map(str, Path(path).parents))

    def _would_act_on_another(self, path: str) -> bool:
        """Returns whether a new file at ``path`` would be the journal of a database that is not the trial's."""
        database = COMPANION.sub("", path)
        return database != path and os.path.isfile(database) and not self.made.is_own(database)

    def _quiet_path(self, path: str) -> str:
        made = self.made.own(os.stat(path))
        return path if made is None else made.link

    def _withhold(self, path: str) -> None:
        path = os.path.realpath(path) if DESCRIPTOR.match(path) else path
        is_the_users = not ("/__pycache__/" in path or any(each.search(path) for each in (LOCK, COMPANION, INDUCTORS_CACHE)))
        with suppress(FileNotFoundError):
            is_older = os.lstat(path).st_mtime < self._started or os.path.isdir(path)  # the trial may have written into it
            if is_the_users and is_older and not self.made.is_own(path):
                self.withheld[path] = None

    # --- contents ----------------------------------------------------------------------------------------------------

    def _open(self, change: FileChange) -> CallAnswer | int:
        path = change.path
        flags = change.flags & ~(os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW)
        if change.flags & os.O_CREAT and not os.path.lexists(path):
            if self._would_act_on_another(path):
                return self.stand_ins.open(path, flags)
            with suppress(FileExistsError):  # another job has been faster
                descriptor = self.made.create(path, self._appending(change, flags), change.mode)
                self._gone.discard(path)
                return self._note_the_writer(descriptor)
        status = _status_of(path)
        if change.flags & os.O_CREAT and change.flags & os.O_EXCL:
            if not self._is_gone(path):
                raise _error(errno.EEXIST)
            flags |= os.O_TRUNC
        if not stat.S_ISREG(status.st_mode) or (status.st_nlink == 0 and DESCRIPTOR.match(path)):
            return CallAnswer.GO_ON
        made = self.made.own(status)
        if made is not None and (not flags & os.O_TRUNC or self.made.cut(made)):
            self._gone.discard(path)
            return self._note_the_writer(os.open(made.link, self._appending(change, flags) & ~os.O_TRUNC))
        if os.path.samestat(status, self._output) and DESCRIPTOR.match(path):  # the user has asked for the command's output
            return os.open(path, os.O_WRONLY | os.O_APPEND)
        return self._open_another(path, flags, status)

    def _appending(self, change: FileChange, flags: int) -> int:
        """Lets a new text only grow. The trial then overwrites nothing if another job writes the same log or table."""
        is_new = change.flags & (os.O_TRUNC | os.O_EXCL)
        if TEXT.search(change.path) and is_new and flags & os.O_WRONLY and not self._is_in_a_cache(change.path):
            return flags | os.O_APPEND
        return flags

    def _note_the_writer(self, descriptor: int) -> int:
        flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
        if flags & os.O_ACCMODE and not flags & os.O_APPEND and (made := self.made.own(os.fstat(descriptor))):
            made.may_be_overwritten = True
        return descriptor

    def _open_another(self, path: str, flags: int, status: os.stat_result) -> int:
        if not flags & (os.O_ACCMODE | os.O_TRUNC):
            return os.open(path, flags)
        if not os.access(path, os.W_OK):
            raise _error(errno.EROFS if os.statvfs(path).f_flag & os.ST_RDONLY else errno.EACCES)
        path = os.path.realpath(path)
        if flags & os.O_RDWR and not flags & os.O_TRUNC:
            if TABLE_OF_READERS.search(path):
                raise _error(errno.EROFS)
            if not (flags & os.O_APPEND or LOCK.search(path)):  # SQLite, HDF5 and memmap open a file so, even to read it
                self.read_only[path] = None
                return os.open(path, flags & ~os.O_ACCMODE)
        if not flags & os.O_APPEND:
            self._withhold(path)
        return self.stand_ins.open(path, flags)

    def replace_inherited_descriptors(self) -> None:
        """Treats the open files that the command would inherit, except for its output, as if it opened them itself."""
        for number in map(int, os.listdir("/proc/self/fd")):
            with suppress(OSError):
                status = os.fstat(number)
                flags = fcntl.fcntl(number, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
                is_passed_on = number not in (1, 2) and os.get_inheritable(number) and not os.path.samestat(status, self._output)
                if is_passed_on and flags & os.O_ACCMODE and stat.S_ISREG(status.st_mode) and status.st_nlink:
                    descriptor = self._open_another(f"/proc/self/fd/{number}", flags, status)
                    os.lseek(descriptor, os.lseek(number, 0, os.SEEK_CUR), os.SEEK_SET)
                    os.dup2(descriptor, number)
                    os.close(descriptor)

    def _alter(self, change: FileChange) -> CallAnswer:
        status = _status_of(change.path)
        made = self.made.own(status)
        if made is not None and change.action == "resize" and not DESCRIPTOR.match(change.path):
            self.made.cut(made, change.flags)
        elif made is not None or status.st_nlink == 0 or stat.S_IFMT(status.st_mode) in (0, stat.S_IFSOCK):
            return CallAnswer.GO_ON
        elif change.action == "resize":
            self._withhold(change.path)
        return CallAnswer.DONE

    # --- names -------------------------------------------------------------------------------------------------------

    def _make(self, change: FileChange) -> None:
        path = change.path
        if os.path.lexists(path):
            if not self._is_gone(path):
                raise _error(errno.EEXIST)
            if self.made.is_own(path):
                self._gone.discard(path)
        elif not self._would_act_on_another(path):
            self._make_anew(change)
            self._gone.discard(path)

    def _make_anew(self, change: FileChange) -> None:
        if change.action == "link":
            status = _status_of(change.source)
            if self.made.own(status) or status.st_nlink == 0:
                self.made.link(change.source, change.path)
                return
            os.symlink(os.path.realpath(change.source), change.path)  # a hard link would change the older inode
        elif change.action == "symlink":
            os.symlink(change.source, change.path)
        elif stat.S_ISDIR(change.mode):
            os.mkdir(change.path, stat.S_IMODE(change.mode))
        else:
            os.mknod(change.path, change.mode)
        self.made.adopt(change.path)

    def _remove(self, change: FileChange) -> None:
        path = change.path
        is_a_folder = stat.S_ISDIR(os.lstat(path).st_mode)
        if is_a_folder != (change.action == "rmdir"):
            raise _error(errno.EISDIR if is_a_folder else errno.ENOTDIR)
        if is_a_folder and not all(self._is_gone(f"{path}/{name}") for name in os.listdir(path)):
            raise _error(errno.ENOTEMPTY)
        self._let_go(path)

    def _let_go(self, path: str) -> None:
        """Removes ``path``, or else lets it seem so."""
        with suppress(OSError):  # a folder holds what only seems to be gone
            if self.made.remove(path):
                self._gone.discard(path)
                return
        self._gone.add(path)
        if os.path.isfile(path) or os.path.isdir(path):
            self._withhold(path)

    def _move(self, change: FileChange) -> None:
        source, path = change.source, change.path
        os.lstat(source)
        if change.flags & RENAME_EXCHANGE:
            raise _error(errno.EINVAL)  # as on NFS
        if change.flags & RENAME_NOREPLACE and os.path.lexists(path) and not self._is_gone(path):
            raise _error(errno.EEXIST)
        if source == path:
            return
        with suppress(FileExistsError):  # another job has just taken the name
            if not self._would_act_on_another(path) and self.made.move(source, path):
                self._gone -= {source, path}
                return
        self._let_go(source)
        self._withhold(path)

    # --- between calls, and at the end -------------------------------------------------------------------------------

    def not_really_gone(self) -> list[str]:
        """Returns the older files that the program believes it has removed or moved."""
        return sorted(each for each in self._gone if "/__pycache__/" not in each and not self.made.is_own(each))

    def catch_up(self) -> None:
        """Also removes what the program has removed while it still had it open."""
        self.made.notice_writers()
        self.stand_ins.release_unused_locks()
        self.stand_ins.drop_what_is_unread()
        for path in [each for each in self._gone if self.made.is_own(each) and not os.path.isdir(each)]:
            self._let_go(path)

    def remove_empty_folders(self) -> None:
        """Hurries with the folder of a save that is not made, which another job's rotation would count as a checkpoint."""
        for path in filter(os.path.isdir, self.made.paths()):
            if not (self._is_in_a_cache(path) or os.path.islink(path) or os.listdir(path)):
                self._remove_finally(path)

    def remove_what_was_made(self) -> dict[str, str]:
        """Returns the files that stay, each with the reason. Caches stay too. All processes of the trial must have ended."""
        self.stand_ins.close()
        self.made.notice_writers()
        paths = [each for each in self.made.paths() if not self._is_in_a_cache(each) or self._lies_in_what_is_gone(each)]
        folders = [each for each in paths if os.path.isdir(each) and not os.path.islink(each)]
        files = sorted(set(paths) - set(folders), key=lambda each: (bool(COMPANION.search(each)), each))
        staying = {path: reason for path in files if (reason := self._remove_finally(path))}
        needed = [*staying, *self._caches]
        folders = [each for each in folders if not any(is_inside(other, each) for other in needed)]
        deadline = time.monotonic() + SECONDS_FOR_OTHER_HOSTS
        while (folders := [each for each in folders if self._remove_finally(each)]) and time.monotonic() < deadline:
            time.sleep(0.1)
        return staying | dict.fromkeys(folders[:1], "it holds files that the trial has not made")

    def _remove_finally(self, path: str) -> str:
        """Returns why ``path`` stays, or nothing."""
        try:
            if self.made.is_own(path) and not self.made.is_certainly_unwritten(path):
                return "on this disk, disttrain cannot see whether another host has written it"
            if self.made.is_needed(path):
                return "its database stays"
            if self.made.is_locked(path):
                return "another program has locked it"
            return "" if self.made.remove(path) else "another program has written it, or has it open for that"
        except OSError as error:
            return f"it could not be removed ({error.strerror})"


def _status_of(path: str) -> os.stat_result:
    return os.stat(path, follow_symlinks=path.startswith("/proc/"))


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))
