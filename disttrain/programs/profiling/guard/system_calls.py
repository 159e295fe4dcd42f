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
import subprocess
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
_ON_ALL = {425: "io_uring_setup", 437: "openat2", 452: "fchmodat2"}
_PROCESSORS = {
    "x86_64": _Processor(0xC000003E, 317, _ON_ALL | {
        2: "open", 50: "listen", 59: "execve", 72: "fcntl", 73: "flock", 76: "truncate", 77: "ftruncate", 82: "rename",
        83: "mkdir", 84: "rmdir", 85: "creat", 86: "link", 87: "unlink", 88: "symlink", 90: "chmod", 91: "fchmod", 92: "chown",
        93: "fchown", 94: "lchown", 132: "utime", 133: "mknod", 188: "setxattr", 189: "lsetxattr", 190: "fsetxattr",
        197: "removexattr", 198: "lremovexattr", 199: "fremovexattr", 235: "utimes", 257: "openat", 258: "mkdirat",
        259: "mknodat", 260: "fchownat", 261: "futimesat", 263: "unlinkat", 264: "renameat", 265: "linkat", 266: "symlinkat",
        268: "fchmodat", 280: "utimensat", 316: "renameat2",
    }),
    "aarch64": _Processor(0xC00000B7, 277, _ON_ALL | {
        5: "setxattr", 6: "lsetxattr", 7: "fsetxattr", 14: "removexattr", 15: "lremovexattr", 16: "fremovexattr", 25: "fcntl",
        32: "flock", 33: "mknodat", 34: "mkdirat", 35: "unlinkat", 36: "symlinkat", 37: "linkat", 38: "renameat",
        45: "truncate", 46: "ftruncate", 52: "fchmod", 53: "fchmodat", 54: "fchownat", 55: "fchown", 56: "openat",
        88: "utimensat", 201: "listen", 221: "execve", 276: "renameat2",
    }),
}
# fmt: on
WRITING = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
"""Without one of these flags, ``open`` is not held, so reading costs nothing."""
_PLACE_OF_FLAGS = {"open": 1, "openat": 2}
LOCKING = {6: False, 7: True, 37: False, 38: True}
"""The commands of ``fcntl`` that are held, each with whether it waits: F_SETLK, F_SETLKW, F_OFD_SETLK and F_OFD_SETLKW."""

# From linux/filter.h, linux/seccomp.h and linux/prctl.h.
_LOAD, _JUMP_IF_EQUAL, _JUMP_IF_ANY, _RETURN = 0x20, 0x15, 0x45, 0x06
_NUMBER, _ARCHITECTURE, _ARGUMENTS = 0, 4, 16  # offsets in seccomp_data
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_SET_MODE_FILTER = 1
_SPEC_ALLOW, _NEW_LISTENER, _WAIT_KILLABLE_RECV = 4, 8, 32
_RECEIVE, _SEND, _ADD_DESCRIPTOR = 0xC0502100, 0xC0182101, 0x40182103
_CONTINUE = 1
_SET_NO_NEW_PRIVS = 38
_NOTIFICATION = struct.Struct("QIIiIQ6Q")
_RESPONSE = struct.Struct("QqiI")
_DESCRIPTOR = struct.Struct("QIIII")
_CAUSES = {
    errno.EBUSY: "another program already holds this one's system calls, as WSL 2 does with mirrored networking",
    errno.EPERM: "this container forbids seccomp",
}
_TOO_OLD = "that takes Linux 5.9 or later, and no imitation of it such as gVisor"


class HeldCall(NamedTuple):
    id: int
    thread: int
    name: str
    arguments: tuple[int, ...]


class CallListener:
    """Receives the held calls of all that :meth:`submit` starts. Raises an OSError with the cause if this system cannot.

    A filter belongs to a thread. So one thread installs it and starts the command, and the others stay free to change files.
    """

    def __init__(self) -> None:
        if sys.platform != "linux" or platform.machine() not in _PROCESSORS:
            raise OSError(
                errno.ENOSYS, f"that takes Linux on x86-64 or ARM64, and this is {sys.platform} on {platform.machine()}"
            )
        self._processor = _PROCESSORS[platform.machine()]
        self._thread = ThreadPoolExecutor(max_workers=1)
        self._descriptor = self._thread.submit(_install, self._processor).result()
        try:
            fcntl.ioctl(self._descriptor, _ADD_DESCRIPTOR, bytearray(_DESCRIPTOR.pack(0, 0, self._descriptor, 0, 0)))
        except OSError as error:
            if error.errno != errno.ENOENT:  # a kernel that knows this request only misses the call
                raise OSError(error.errno, _TOO_OLD) from None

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
        self._send(_RESPONSE.pack(call.id, 0, 0, _CONTINUE))

    def answer(self, call: HeldCall, value: int = 0, error: int = 0) -> None:
        """Lets the call return without being made."""
        self._send(_RESPONSE.pack(call.id, value, -error, 0))

    def hand_over(self, call: HeldCall, descriptor: int, flags: int) -> None:
        """Lets a call of ``open`` with these ``flags`` return the open file ``descriptor``, which is closed here."""
        request = bytearray(_DESCRIPTOR.pack(call.id, 0, descriptor, 0, flags & os.O_CLOEXEC))
        try:
            number = fcntl.ioctl(self._descriptor, _ADD_DESCRIPTOR, request)
        finally:
            os.close(descriptor)
        self.answer(call, number)

    def _send(self, response: bytes) -> None:
        with suppress(FileNotFoundError):  # its process has been killed
            fcntl.ioctl(self._descriptor, _SEND, bytearray(response))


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
        _load_nvidias_driver()
        libc.prctl(_SET_NO_NEW_PRIVS, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        descriptor = attempt()
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), _CAUSES.get(ctypes.get_errno(), _TOO_OLD))
    return descriptor


def _load_nvidias_driver() -> None:
    """On a freshly started host, CUDA runs this program, which needs the rights that the command can no longer gain."""
    if not os.path.exists("/dev/nvidia-uvm"):
        with suppress(OSError):
            subprocess.run(["nvidia-modprobe", "-u", "-c=0"], capture_output=True)


def _filter(processor: _Processor) -> list[tuple[int, int, int, int]]:
    """Returns a program of classic BPF. An instruction is an operation, the jumps if true and if false, and an operand."""
    allow = (_RETURN, 0, 0, _ALLOW)
    notify = (_RETURN, 0, 0, _NOTIFY)
    program = [(_LOAD, 0, 0, _ARCHITECTURE), (_JUMP_IF_EQUAL, 1, 0, processor.architecture), allow, (_LOAD, 0, 0, _NUMBER)]
    for number, name in processor.held.items():
        branch = [notify]
        if name in _PLACE_OF_FLAGS:
            branch = [(_LOAD, 0, 0, _ARGUMENTS + 8 * _PLACE_OF_FLAGS[name]), (_JUMP_IF_ANY, 0, 1, WRITING), notify, allow]
        elif name == "fcntl":
            tests = [(_JUMP_IF_EQUAL, len(LOCKING) - index, 0, command) for index, command in enumerate(LOCKING)]
            branch = [(_LOAD, 0, 0, _ARGUMENTS + 8), *tests, allow, notify]
        program += [(_JUMP_IF_EQUAL, 0, len(branch), number), *branch]
    return [*program, allow]
