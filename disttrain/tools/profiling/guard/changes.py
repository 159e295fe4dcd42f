"""Says what a held system call would do, and to which files. It reads the call's arguments from the process that waits."""

import ctypes
import os
import struct
from typing import Literal, NamedTuple

from disttrain.tools.profiling.guard.places import NOT_STORED
from disttrain.tools.profiling.guard.system_calls import WRITING, HeldCall

AT_FDCWD = -100
AT_SYMLINK_FOLLOW = 0x400
RENAME_EXCHANGE = 2
PATH_MAX = 4096

Action = Literal["create", "remove", "link", "move", "truncate", "append", "write", "update", "resize"]
"""``write`` and ``update`` open a file with its contents: the first only to write, the second also to read."""


class FileChange(NamedTuple):
    action: Action
    path: str
    """Absolute, and without symbolic links in its folders."""
    is_visible: bool = True
    """False if the process has other mounts, so that the path means another file here."""
    target: str = ""
    """The place to which ``move`` moves it."""
    size: int = 0
    """The size that ``resize`` gives it."""


class CannotInspect(Exception):
    """This process may not read the arguments of a call."""


def changes_of(call: HeldCall) -> list[FileChange]:
    try:
        return _decoded(call, _Caller(call.thread))
    except OSError:  # the call is about to fail for the same reason, or its process has died
        return []


def _decoded(call: HeldCall, caller: "_Caller") -> list[FileChange]:
    match call.name, call.arguments:
        case "open", (path, flags, *_):
            return caller.opens(AT_FDCWD, path, flags)
        case "creat", (path, *_):
            return caller.opens(AT_FDCWD, path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        case "openat", (folder, path, flags, *_):
            return caller.opens(folder, path, flags)
        case "openat2", (folder, path, how, *_):
            return caller.opens(folder, path, struct.unpack("Q", caller.read(how, 8))[0])
        case "truncate", (path, size, *_):
            return [caller.change("truncate" if size == 0 else "write", AT_FDCWD, path, follows=True)]
        case "ftruncate", (descriptor, size, *_):
            return [FileChange("resize", os.readlink(caller.entry(descriptor)), size=size)]
        case ("mkdir" | "mknod", (path, *_)) | ("symlink", (_, path, *_)):
            return [caller.change("create", AT_FDCWD, path)]
        case ("mkdirat" | "mknodat", (folder, path, *_)) | ("symlinkat", (_, folder, path, *_)):
            return [caller.change("create", folder, path)]
        case "unlink" | "rmdir", (path, *_):
            return [caller.change("remove", AT_FDCWD, path)]
        case "unlinkat", (folder, path, *_):
            return [caller.change("remove", folder, path)]
        case "link", (old, new, *_):
            return [caller.change("link", AT_FDCWD, old), caller.change("create", AT_FDCWD, new)]
        case "linkat", (old_folder, old, new_folder, new, flags, *_):
            follows = bool(flags & AT_SYMLINK_FOLLOW)
            return [caller.change("link", old_folder, old, follows), caller.change("create", new_folder, new)]
        case "rename", (old, new, *_):
            return caller.renames((AT_FDCWD, old), (AT_FDCWD, new), exchanges=False)
        case "renameat" | "renameat2", (old_folder, old, new_folder, new, flags, *_):
            exchanges = call.name == "renameat2" and bool(flags & RENAME_EXCHANGE)
            return caller.renames((old_folder, old), (new_folder, new), exchanges)
    return []


class _Caller:
    """A thread that waits in a call. It names a file by a folder's descriptor and the address of a path."""

    def __init__(self, thread: int) -> None:
        self._folder = f"/proc/{thread}"

    def opens(self, folder: int, address: int, flags: int) -> list[FileChange]:
        if not flags & WRITING:
            return []
        is_exclusive = flags & os.O_CREAT and flags & os.O_EXCL
        change = self.change("create", folder, address, follows=not (is_exclusive or flags & os.O_NOFOLLOW))
        changes = [change] if flags & os.O_CREAT else []
        if not is_exclusive and (action := _action_on_contents(flags)):
            changes.append(change._replace(action=action))
        return changes

    def renames(self, old: tuple[int, int], new: tuple[int, int], exchanges: bool) -> list[FileChange]:
        source = self.change("move", *old)
        target = self.change("move", *new)
        is_visible = source.is_visible and target.is_visible
        there = FileChange("move", source.path, is_visible, target.path)
        back = FileChange("move", target.path, is_visible, source.path)
        return [there, back] if exchanges else [there]

    def change(self, action: Action, folder: int, address: int, follows: bool = False) -> FileChange:
        """``follows`` says whether the call acts on the target of a symbolic link."""
        name = os.fsdecode(self.read(address, PATH_MAX).partition(b"\0")[0])
        if NOT_STORED.match(name):  # some of them mean something else in each process
            return FileChange(action, name)
        start = f"{self._folder}/root" if os.path.isabs(name) else self.entry(folder)
        its_folder, last = os.path.split(name.strip("/"))
        as_it_sees = os.stat(os.path.join(start, its_folder))
        our_folder = os.path.realpath(os.path.join(os.readlink(start), its_folder))
        path = os.path.normpath(os.path.join(our_folder, last))
        if not (os.path.exists(our_folder) and os.path.samestat(as_it_sees, os.stat(our_folder))):
            return FileChange(action, path, is_visible=False)
        return FileChange(action, os.path.realpath(path) if follows else path)

    def entry(self, descriptor: int) -> str:
        """Returns the link in /proc to an open file, or to the working folder."""
        number = ctypes.c_int(descriptor).value  # the upper half of the register is arbitrary
        return f"{self._folder}/cwd" if number == AT_FDCWD else f"{self._folder}/fd/{number}"

    def read(self, address: int, most_bytes: int) -> bytes:
        try:
            with open(f"{self._folder}/mem", "rb", buffering=0) as memory:
                return os.pread(memory.fileno(), most_bytes, ctypes.c_long(address).value)
        except PermissionError:
            raise CannotInspect from None


def _action_on_contents(flags: int) -> Action | None:
    if flags & os.O_TRUNC:
        return "truncate"
    if not flags & (os.O_WRONLY | os.O_RDWR):
        return None
    if flags & os.O_APPEND:
        return "append"
    return "update" if flags & os.O_RDWR else "write"
