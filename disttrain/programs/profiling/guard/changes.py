"""Says what a held system call asks for, and of which files. It reads the call's arguments from the process that waits."""

import ctypes
import errno
import fcntl
import os
import re
import stat
import struct
from pathlib import Path
from typing import Literal, NamedTuple

from disttrain.programs.profiling.guard.places import DESCRIPTOR, NOT_STORED
from disttrain.programs.profiling.guard.system_calls import LOCKING, WRITING, HeldCall

AT_FDCWD = -100
AT_SYMLINK_NOFOLLOW, AT_REMOVEDIR, AT_SYMLINK_FOLLOW = 0x100, 0x200, 0x400
PATH_MAX = 4096
_OWN_FOLDER = re.compile(r"^/(dev(?=/fd/)|proc/(thread-)?self(?=/(fd|cwd|root)/))")
_STREAMS = {"/dev/stdin": "/dev/fd/0", "/dev/stdout": "/dev/fd/1", "/dev/stderr": "/dev/fd/2"}
_AS_FLOCK = {fcntl.F_RDLCK: fcntl.LOCK_SH, fcntl.F_WRLCK: fcntl.LOCK_EX}

Action = Literal["open", "make", "symlink", "link", "unlink", "rmdir", "move", "resize", "set attributes", "flock", "lockf"]


class FileChange(NamedTuple):
    action: Action
    path: str
    """Absolute, and without symbolic links in its folders. An open file has its link in /proc."""
    source: str = ""
    """The file that ``link`` or ``move`` gives this path, or the text of a symbolic link."""
    flags: int = 0
    """Those of ``open``, ``renameat2`` or ``flock``, or the size for ``resize``."""
    mode: int = 0
    """The type and permissions of what is made."""


class CannotGuard(Exception):
    """The command must end before this call. The argument says why, and what the user can do."""


class WaitingThread:
    """A thread that waits in a call. Methods raise the OSError with which that call would fail."""

    def __init__(self, call: HeldCall) -> None:
        self._call = call
        self._folder = f"/proc/{call.thread}"

    def change(self) -> FileChange | None:
        name, arguments = self._call.name, self._call.arguments
        match name, arguments:
            case "open", (path, flags, mode, *_):
                return self._open(AT_FDCWD, path, flags, mode)
            case "creat", (path, mode, *_):
                return self._open(AT_FDCWD, path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, mode)
            case "openat", (folder, path, flags, mode, *_):
                return self._open(folder, path, flags, mode)
            case "openat2", (folder, path, how, *_):
                return self._open(folder, path, *struct.unpack("QQ", self._read(how, 16)))
            case "truncate", (path, size, *_):
                return FileChange("resize", self._path(AT_FDCWD, path, follows=True), flags=size)
            case "ftruncate", (descriptor, size, *_):
                return FileChange("resize", self._entry(descriptor), flags=size)
            case "mkdir" | "mknod" | "mkdirat" | "mknodat", _:
                folder, path, mode, *_ = arguments if name.endswith("at") else (AT_FDCWD, *arguments)
                kind = stat.S_IFDIR if name.startswith("mkdir") else stat.S_IFMT(mode & 0xFFFF)
                return FileChange("make", self._path(folder, path), mode=kind | mode & 0o7777)
            case "symlink", (text, path, *_):
                return FileChange("symlink", self._path(AT_FDCWD, path), self.text(text))
            case "symlinkat", (text, folder, path, *_):
                return FileChange("symlink", self._path(folder, path), self.text(text))
            case "unlink" | "rmdir", (path, *_):
                return FileChange("rmdir" if name == "rmdir" else "unlink", self._path(AT_FDCWD, path))
            case "unlinkat", (folder, path, flags, *_):
                return FileChange("rmdir" if flags & AT_REMOVEDIR else "unlink", self._path(folder, path))
            case "link" | "rename", (old, new, *_):
                return FileChange("link" if name == "link" else "move", self._path(AT_FDCWD, new), self._path(AT_FDCWD, old))
            case "linkat", (old_folder, old, folder, new, flags, *_):
                source = self._file(old_folder, old, follows=bool(flags & AT_SYMLINK_FOLLOW))
                return FileChange("link", self._path(folder, new), source)
            case "renameat" | "renameat2", (old_folder, old, folder, new, flags, *_):
                return FileChange("move", self._path(folder, new), self._path(old_folder, old), flags if "2" in name else 0)
            case "flock", (descriptor, operation, *_):
                return FileChange("flock", self._entry(descriptor), flags=operation & 0xFF)
            case "fcntl", (descriptor, command, lock, *_):
                operation = _AS_FLOCK.get(struct.unpack("h", self._read(lock, 2))[0], fcntl.LOCK_UN)
                waits = LOCKING[command & 0xFF]
                return FileChange("lockf", self._entry(descriptor), flags=operation if waits else operation | fcntl.LOCK_NB)
        path_of_attributes = self._path_of_attributes()
        return FileChange("set attributes", path_of_attributes) if path_of_attributes else None

    def _path_of_attributes(self) -> str:
        match self._call.name, self._call.arguments:
            case "chmod" | "chown" | "utime" | "utimes" | "setxattr" | "removexattr", (path, *_):
                return self._path(AT_FDCWD, path, follows=True)
            case "lchown" | "lsetxattr" | "lremovexattr", (path, *_):
                return self._path(AT_FDCWD, path)
            case "fchmod" | "fchown" | "fsetxattr" | "fremovexattr", (descriptor, *_):
                return self._entry(descriptor)
            case "fchmodat" | "futimesat", (folder, path, *_):
                return self._file(folder, path, follows=True)
            case ("fchmodat2" | "utimensat", (folder, path, _, flags, *_)) | ("fchownat", (folder, path, _, _, flags, *_)):
                return self._file(folder, path, follows=not flags & AT_SYMLINK_NOFOLLOW)
        return ""

    def _open(self, folder: int, address: int, flags: int, mode: int) -> FileChange | None:
        if not flags & WRITING or flags & os.O_PATH:
            return None
        is_exclusive = flags & os.O_CREAT and flags & os.O_EXCL
        path = self._path(folder, address, follows=not (is_exclusive or flags & os.O_NOFOLLOW))
        return FileChange("open", path, flags=flags & 0x7FFFFFFF, mode=mode & 0o7777)

    def _file(self, folder: int, address: int, follows: bool) -> str:
        """Does what :meth:`_path` does, for a call in which no name means the open file ``folder``."""
        return self._path(folder, address, follows) if address and self.text(address) else self._entry(folder)

    def _path(self, folder: int, address: int, follows: bool = False) -> str:
        """``follows`` says whether the call acts on the target of a symbolic link."""
        name = self.text(address)
        if not name:
            raise FileNotFoundError(errno.ENOENT, name)
        name = _OWN_FOLDER.sub(self._folder, _STREAMS.get(name, name))
        if NOT_STORED.match(name) or DESCRIPTOR.match(name):
            return name
        start = f"{self._folder}/root" if os.path.isabs(name) else self._entry(folder)
        its_folder, last = os.path.split(name.strip("/"))
        as_it_sees = os.stat(os.path.join(start, its_folder))
        if as_it_sees.st_nlink == 0:
            raise FileNotFoundError(errno.ENOENT, name)
        our_folder = os.path.realpath(os.path.join(os.readlink(start), its_folder))
        if not (os.path.exists(our_folder) and os.path.samestat(as_it_sees, os.stat(our_folder))):
            if os.path.samefile(f"{self._folder}/ns/mnt", "/proc/self/ns/mnt"):  # somebody has just moved the folder
                raise FileNotFoundError(errno.ENOENT, name)
            raise CannotGuard("the program sees other mounts than disttrain does. Write `disttrain profile` inside its container")
        path = os.path.normpath(os.path.join(our_folder, last))
        return os.path.realpath(path) if follows else path

    def _entry(self, descriptor: int) -> str:
        """Returns the link in /proc to an open file, or to the working folder."""
        number = ctypes.c_int(descriptor).value  # the upper half of the register is arbitrary
        return f"{self._folder}/cwd" if number == AT_FDCWD else f"{self._folder}/fd/{number}"

    def umask(self) -> int:
        found = re.search(rb"\nUmask:\s*(\d+)", Path(self._folder, "status").read_bytes())
        if found is None:
            raise ProcessLookupError(errno.ESRCH, "it has been killed")
        return int(found[1], 8)

    def text(self, address: int) -> str:
        return os.fsdecode(self._read(address, PATH_MAX).partition(b"\0")[0])

    def _read(self, address: int, most_bytes: int) -> bytes:
        try:
            with open(f"{self._folder}/mem", "rb", buffering=0) as memory:
                return os.pread(memory.fileno(), most_bytes, ctypes.c_long(address).value).ljust(most_bytes, b"\0")
        except PermissionError:
            raise CannotGuard("disttrain may not inspect one of its processes. Run them all as one user") from None
