"""The guards that use one journal, on this host or on others that share its folder, and their lock.

Each has a file there, which it touches every second. The lock is a file too, because shared disks often lack ``flock``.
"""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

HEARTBEAT_SECONDS = 1.0
HEARTBEAT_TIMEOUT_SECONDS = 60.0
"""A guard on another host counts as dead after so long without a heartbeat."""
LOCK_POLL_SECONDS = 0.005
RESERVE_BYTES = 2**20
"""A trial's checkpoints may fill the disk. A member's file holds this much room, with which restoring can then begin."""


class JournalMember:
    """This guard as a user of the journal in ``folder``, which is made if necessary. Raises an OSError if that is impossible."""

    def __init__(self, folder: Path) -> None:
        self.name = os.urandom(6).hex()
        self._folder = folder
        self._lock = folder / "lock"
        self._file = folder / f"running-{self.name}"
        self._identity = f"{_host()} {os.getpid()} {_start_of(os.getpid())}\n".encode()
        self._has_left = threading.Event()
        self._join()
        threading.Thread(target=self._beat, name="disttrain-heartbeat", daemon=True).start()

    def _join(self) -> None:
        while True:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            with suppress(FileNotFoundError):  # the last member has just removed the folder
                self._file.write_bytes(self._identity + os.urandom(RESERVE_BYTES))
                break
        # Whoever can write the journal can make us remove files. A shared disk may store our files under another user.
        if self._folder.is_symlink() or self._folder.stat().st_uid != self._file.stat().st_uid:
            self._file.unlink()
            raise PermissionError(f"{self._folder} belongs to another user")

    def _beat(self) -> None:
        while not self._has_left.wait(HEARTBEAT_SECONDS):
            with suppress(OSError):
                os.utime(self._file)

    def free_the_reserve(self) -> None:
        os.truncate(self._file, len(self._identity))

    def let_go(self) -> None:
        """Says that this guard's command has ended, and when."""
        (self._folder / f"ended-{self.name}").touch()

    def leave(self) -> None:
        self._has_left.set()
        self._file.unlink()

    def holding(self) -> set[str]:
        """Returns the members whose commands may still change files."""
        return {name for name in self.running() if not (self._folder / f"ended-{name}").exists()}

    def running(self) -> set[str]:
        names = (each.name.removeprefix("running-") for each in self._folder.glob("running-*"))
        return {name for name in names if self._is_running(name)}

    def last_heard_of(self, name: str) -> float:
        """Returns the time at which a member's command has ended, or else its last heartbeat, by the clock of the disk."""
        for state in ("ended", "running"):
            with suppress(FileNotFoundError):
                return (self._folder / f"{state}-{name}").stat().st_mtime
        return 0.0

    def forget_all(self) -> None:
        """Removes the files of all members that run no more."""
        for each in self._folder.glob("*-*"):
            state, _, name = each.name.partition("-")
            if state == "ended" or (state == "running" and not self._is_running(name)):
                each.unlink(missing_ok=True)

    @contextmanager
    def locked(self) -> Iterator[None]:
        while not self._try_to_lock():
            time.sleep(LOCK_POLL_SECONDS)
        try:
            yield
        finally:
            self._lock.unlink(missing_ok=True)

    def _try_to_lock(self) -> bool:
        try:
            with self._lock.open("x") as file:
                file.write(self.name)
        except FileExistsError:
            with suppress(FileNotFoundError):
                owner = self._lock.read_text()
                has_died = not self._is_running(owner) if owner else self._is_silent(self._lock.stat().st_mtime)
                if has_died and self._lock.read_text() == owner:
                    self._lock.unlink()
            return False
        except OSError:  # the disk is full
            self._lock.unlink(missing_ok=True)
            raise
        return True

    def _is_running(self, name: str) -> bool:
        try:
            with (self._folder / f"running-{name}").open("rb") as file:  # opening makes NFS ask the server for the time
                heard = os.fstat(file.fileno()).st_mtime
                host, *process = file.readline().decode().strip().split(" ")
        except FileNotFoundError:
            return False
        if host == _host():
            return _start_of(int(process[0])) == process[1]
        return not self._is_silent(heard)

    def _is_silent(self, heard: float) -> bool:
        return self._file.stat().st_mtime - heard > HEARTBEAT_TIMEOUT_SECONDS


def _host() -> str:
    """Returns a text that is equal in processes that know each other by their numbers."""
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip() + os.readlink("/proc/self/ns/pid")


def _start_of(process: int) -> str:
    """Returns the tick at which a living process has started, which tells it from a later one with its number."""
    with suppress(OSError):
        state, *fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
        if state != "Z":
            return fields[18]
    return ""
