"""A hub's objects, one file each. An object can be read only once it would survive a power cut."""

import errno
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from disttrain.disk import sync_folder
from disttrain.elastic.store.base import Refused
from disttrain.elastic.store.hub_requests import KeptRun
from disttrain.elastic.store.sealing import MAX_SEALED_BYTES

_BLOCK_BYTES = 4096
_RECOUNT_SECONDS = 10.0
_PRIVATE = "is.private"  # no object can have a dot in its name


def _on_disk(size: int) -> int:
    """Returns what an object counts against the limit. An empty one takes room too."""
    return (size // _BLOCK_BYTES + 1) * _BLOCK_BYTES


def _files(folder: Path) -> Iterator[Path]:
    for parent, _, names in os.walk(folder):
        yield from (Path(parent, name) for name in names)


def _facts(folder: Path) -> Iterator[os.stat_result]:
    for path in _files(folder):
        with suppress(FileNotFoundError):
            yield path.stat()


class Disk:
    """The files under ``folder``, which take at most ``max_bytes``. Any threads may call. Callers check the names."""

    def __init__(self, folder: Path, max_bytes: int) -> None:
        self._runs = folder / "runs"
        self._incoming = folder / "incoming"
        self._max_bytes = max_bytes
        self._changed = threading.Condition()
        self._unfinished: dict[Path, int] = {}  # the objects that are being written, with their sizes
        self._lasting: dict[Path, list[bool]] = {}  # whether a folder's own place would survive a power cut
        self._last: dict[Path, int] = {}  # the highest number in each series that has been asked for
        shutil.rmtree(self._incoming, ignore_errors=True)
        self._incoming.mkdir(exist_ok=True)
        self._runs.mkdir(exist_ok=True)
        sync_folder(folder)
        self._count()

    def add_run(self, run: str, is_private: bool = False) -> None:
        (self._runs / run).mkdir(exist_ok=True)
        sync_folder(self._runs)
        if is_private:
            self.create(run, _PRIVATE, b"")

    def is_private(self, run: str) -> bool:
        return self.may_have(run, _PRIVATE)

    def has_run(self, run: str) -> bool:
        return (self._runs / run).is_dir()

    def runs(self) -> list[KeptRun]:
        """Returns all runs, the oldest first."""
        runs = []
        for folder in filter(Path.is_dir, self._runs.iterdir()):
            with suppress(FileNotFoundError):  # removed meanwhile
                objects = [(_on_disk(each.st_size), each.st_mtime) for each in _facts(folder)]
                times = [written for _, written in objects] or [folder.stat().st_mtime]
                age, idle = (max(0, int(time.time() - each)) for each in (min(times), max(times)))
                runs.append(KeptRun(folder.name, len(objects), sum(size for size, _ in objects), age, idle))
        return sorted(runs, key=lambda run: (-run.age_seconds, run.name))

    def remove_run(self, run: str) -> bool:
        """Returns whether there was one. It goes at once and whole, also if the hub dies while it deletes the files."""
        root = self._runs / run
        with tempfile.TemporaryDirectory(dir=self._incoming) as trash:
            with self._changed:
                if not self.has_run(run):
                    return False
                root.rename(Path(trash, run))
                self._lasting = {path: state for path, state in self._lasting.items() if not path.is_relative_to(root)}
                self._forget_series(root)
                counted_at = self._counted_at
            sync_folder(self._runs)
            size = sum(_on_disk(each.st_size) for each in _facts(Path(trash)))
        with self._changed:
            if counted_at == self._counted_at:  # otherwise it has been left out already
                self._used_bytes -= size
        return True

    def create(self, run: str, name: str, data: bytes, is_of_a_series: bool = False) -> bool:
        """Returns whether the name was free. Raises ``OSError`` if the disk is full."""
        path = self._runs / run / name
        with self._changed:
            self._changed.wait_for(lambda: path not in self._unfinished)
            if path.is_file() or (is_of_a_series and int(path.name) <= self._last_in(path.parent)):
                return False
            self._check_room(_on_disk(len(data)))
            self._unfinished[path] = _on_disk(len(data))
        try:
            with self._synced_file(data) as written:
                self._link(written, run, name)
            self._sync_folders(path.parent, name.count("/"))
        finally:
            with self._changed:
                is_linked = not self._unfinished.pop(path)
                if is_linked and path.parent in self._last and path.name.isdecimal():
                    self._last[path.parent] = max(self._last[path.parent], int(path.name))
                self._changed.notify_all()
        return True

    def last(self, run: str, series: str) -> int:
        """Returns the highest number in a folder, or -1. Only the first call for a folder reads the disk."""
        folder = self._runs / run / series
        if (known := self._last.get(folder)) is not None:
            return known
        if not folder.is_dir():
            return -1
        with self._changed:
            return self._last_in(folder)

    def _last_in(self, folder: Path) -> int:
        if folder not in self._last:
            if not folder.is_dir():  # anybody could ask for any number of these
                return -1
            names = {*os.listdir(folder)} - {path.name for path in self._unfinished if path.parent == folder}
            self._last[folder] = max((int(name) for name in names if name.isdecimal()), default=-1)
        return self._last[folder]

    def _forget_series(self, below: Path) -> None:
        self._last = {folder: number for folder, number in self._last.items() if not folder.is_relative_to(below)}

    def may_have(self, run: str, name: str) -> bool:
        """Looks without reading, which is quick enough for an event loop."""
        return os.path.isfile(f"{self._runs}/{run}/{name}")

    def read(self, run: str, name: str) -> bytes | None:
        path = self._runs / run / name
        try:
            with path.open("rb") as file:
                with self._changed:
                    if path in self._unfinished:
                        return None
                return file.read(min(os.fstat(file.fileno()).st_size, MAX_SEALED_BYTES + 1))
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError):
            return None

    def names(self, run: str, prefix: str) -> list[str]:
        paths = (path for path in _files(self._runs / run / prefix) if path.name != _PRIVATE)
        return sorted(path.relative_to(self._runs / run).as_posix() for path in paths)

    def delete(self, run: str, prefix: str) -> None:
        """Deletes objects and their folders. The run's own folder stays, for it admits the run's token."""
        root = self._runs / run
        for parent, _, names in os.walk(root / prefix, topdown=False):
            for name in names:
                self._unlink(Path(parent, name))
            with self._changed:
                self._last.pop(Path(parent), None)
            if Path(parent) != root:
                with self._changed, suppress(OSError):  # something new is in it
                    os.rmdir(parent)
                    self._lasting.pop(Path(parent), None)

    def forget(self, run: str, name: str) -> None:
        """Deletes one object."""
        self._unlink(self._runs / run / name)

    def _unlink(self, path: Path) -> None:
        with self._changed, suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            size = path.stat().st_size
            path.unlink()
            self._used_bytes -= _on_disk(size)

    def _sync_folders(self, folder: Path, depth: int) -> None:
        """Syncs an object's folder, and the ``depth`` folders above it unless that has been done since it was made."""
        with self._changed:
            state = self._lasting.setdefault(folder, [False])  # a folder that is deleted and made again gets a new one
        with suppress(FileNotFoundError):  # deleted meanwhile
            for each in (folder, *(() if state[0] else folder.parents[:depth])):
                sync_folder(each)
            state[0] = True

    @contextmanager
    def _synced_file(self, data: bytes) -> Iterator[str]:
        with tempfile.NamedTemporaryFile(dir=self._incoming) as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
            yield file.name

    def _link(self, written: str, run: str, name: str) -> None:
        path = self._runs / run / name
        with self._changed:
            if not self.has_run(run):  # a new folder would admit its token again
                raise Refused("the run has been removed")
            try:
                if not path.parent.is_dir():
                    self._lasting.pop(path.parent, None)
                    path.parent.mkdir(parents=True)
                os.link(written, path)
            except (FileExistsError, NotADirectoryError):
                raise Refused(f"{name} cannot be created: no object's name may be the folder of another") from None
            self._used_bytes += self._unfinished[path]
            self._unfinished[path] = 0

    def _check_room(self, size: int) -> None:
        size += sum(self._unfinished.values())
        if self._used_bytes + size > self._max_bytes and time.monotonic() - self._counted_at > _RECOUNT_SECONDS:
            self._count()  # the operator may have deleted old runs
        if self._used_bytes + size > self._max_bytes:
            raise OSError(errno.EDQUOT, f"its objects have reached the {self._max_bytes:,} bytes of --max-disk")

    def _count(self) -> None:
        self._used_bytes = sum(_on_disk(each.st_size) for each in _facts(self._runs))
        self._counted_at = time.monotonic()
