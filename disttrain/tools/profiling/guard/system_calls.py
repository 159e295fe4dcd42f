"""Holds chosen system calls of a command until this process answers them. See seccomp_unotify(2).

The filter is inherited by all descendants, and cannot be removed. If this process dies, the chosen calls fail. So the command
never makes one unseen.
"""

import ctypes
import errno
import fcntl
import os
import platform
import struct
import sys
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple, TypeVar

T = TypeVar("T")


class _Processor(NamedTuple):
    architecture: int
    """Its AUDIT_ARCH of linux/audit.h."""
    seccomp: int
    held: dict[int, str]
    """The calls that are held, by their numbers."""


# fmt: off
_PROCESSORS = {
    "x86_64": _Processor(0xC000003E, 317, {
        2: "open", 50: "listen", 76: "truncate", 77: "ftruncate", 82: "rename", 83: "mkdir", 84: "rmdir", 85: "creat", 86: "link",
        87: "unlink", 88: "symlink", 133: "mknod", 257: "openat", 258: "mkdirat", 259: "mknodat", 263: "unlinkat",
        264: "renameat", 265: "linkat", 266: "symlinkat", 316: "renameat2", 437: "openat2",
    }),
    "aarch64": _Processor(0xC00000B7, 277, {
        33: "mknodat", 34: "mkdirat", 35: "unlinkat", 36: "symlinkat", 37: "linkat", 38: "renameat", 45: "truncate",
        46: "ftruncate", 56: "openat", 201: "listen", 276: "renameat2", 437: "openat2",
    }),
}
# fmt: on
WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
"""Without one of these flags, ``open`` is not held, so reading costs nothing."""
_PLACE_OF_FLAGS = {"open": 1, "openat": 2}

# From linux/filter.h, linux/seccomp.h and linux/prctl.h.
_LOAD, _JUMP_IF_EQUAL, _JUMP_IF_ANY, _RETURN = 0x20, 0x15, 0x45, 0x06
_NUMBER, _ARCHITECTURE, _ARGUMENTS = 0, 4, 16  # offsets in seccomp_data
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_SET_MODE_FILTER = 1
_SPEC_ALLOW, _NEW_LISTENER, _WAIT_KILLABLE_RECV = 4, 8, 32
_RECEIVE, _SEND = 0xC0502100, 0xC0182101
_CONTINUE = 1
_SET_NO_NEW_PRIVS = 38
_NOTIFICATION = struct.Struct("QIIiIQ6Q")
_RESPONSE = struct.Struct("QqiI")


class HeldCall(NamedTuple):
    id: int
    thread: int
    name: str
    arguments: tuple[int, ...]


class CallListener:
    """Receives the held calls of all that :meth:`submit` starts. Raises an OSError if this system cannot hold calls.

    A filter belongs to a thread. So one thread installs it and starts the command, and the others stay free to change files.
    """

    def __init__(self) -> None:
        if sys.platform != "linux" or platform.machine() not in _PROCESSORS:
            raise OSError(errno.ENOSYS, f"this is {platform.system()} on {platform.machine()}")
        self._processor = _PROCESSORS[platform.machine()]
        self._thread = ThreadPoolExecutor(max_workers=1)
        self._descriptor = self._thread.submit(_install, self._processor).result()
        self._thread.submit(os.rmdir, "")  # before Linux 5.5, a call can be held, but cannot go on
        while (call := self.receive()) is None:
            pass
        self.let_go_on(call)

    def submit(self, start: Callable[[], T]) -> Future[T]:
        return self._thread.submit(start)

    def fileno(self) -> int:
        return self._descriptor

    def receive(self) -> HeldCall | None:
        """Waits for a call. Returns None if a signal has interrupted that call, or the waiting."""
        buffer = bytearray(_NOTIFICATION.size)
        try:
            fcntl.ioctl(self._descriptor, _RECEIVE, buffer)
        except (FileNotFoundError, InterruptedError):
            return None
        identifier, thread, _, number, _, _, *arguments = _NOTIFICATION.unpack(buffer)
        return HeldCall(identifier, thread, self._processor.held[number], tuple(arguments))

    def let_go_on(self, call: HeldCall) -> None:
        self._answer(call, _CONTINUE)

    def feign_success(self, call: HeldCall) -> None:
        """Lets the call return 0 without being made."""
        self._answer(call, 0)

    def _answer(self, call: HeldCall, flags: int) -> None:
        with suppress(FileNotFoundError):  # its process has been killed
            fcntl.ioctl(self._descriptor, _SEND, bytearray(_RESPONSE.pack(call.id, 0, 0, flags)))


def _install(processor: _Processor) -> int:
    """Gives this thread the filter, and returns the listener's descriptor."""
    libc = ctypes.CDLL(None, use_errno=True)
    instructions = _filter(processor)
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))

    def attempt() -> int:
        flags = _NEW_LISTENER | _SPEC_ALLOW  # without the second, older kernels slow the command down
        for each in (flags | _WAIT_KILLABLE_RECV, flags):  # since Linux 5.19, a signal need not interrupt a held call
            result = libc.syscall(*map(ctypes.c_long, (processor.seccomp, _SET_MODE_FILTER, each)), program)
            if result >= 0:
                break
        return int(result)

    descriptor = attempt()
    if descriptor < 0 and ctypes.get_errno() == errno.EACCES:  # only an administrator's command may still gain rights
        libc.prctl(_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        descriptor = attempt()
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), f"seccomp: {os.strerror(ctypes.get_errno())}")
    return descriptor


def _filter(processor: _Processor) -> list[tuple[int, int, int, int]]:
    """Returns a program of classic BPF. An instruction is an operation, the jumps if true and if false, and an operand."""
    allow = (_RETURN, 0, 0, _ALLOW)
    notify = (_RETURN, 0, 0, _NOTIFY)
    program = [(_LOAD, 0, 0, _ARCHITECTURE), (_JUMP_IF_EQUAL, 1, 0, processor.architecture), allow, (_LOAD, 0, 0, _NUMBER)]
    for number, name in processor.held.items():
        branch = [notify]
        if name in _PLACE_OF_FLAGS:
            branch = [(_LOAD, 0, 0, _ARGUMENTS + 8 * _PLACE_OF_FLAGS[name]), (_JUMP_IF_ANY, 0, 1, WRITING), notify, allow]
        program += [(_JUMP_IF_EQUAL, 0, len(branch), number), *branch]
    return [*program, allow]
