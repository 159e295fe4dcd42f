"""Keeps a hub's objects durably, one file each. An object can be read only once it would survive a power cut.

An object is written and synced in ``incoming/``, and then hard-linked to its name in ``runs/RUN/``.
"""

import os
import secrets
import shutil
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from disttrain.core.disk import sync_folder, write_atomically
from disttrain.hub.server.quota import ALL, NOTHING, Reserve, Usage, file_stats_in, files_in, is_out_of_space, on_disk
from disttrain.hub.store.base import Refused
from disttrain.hub.store.hub_requests import DiskSpace, KeptRun
from disttrain.hub.store.sealing import MAX_SEALED_BYTES

MOST_SYNCED_FOLDERS = 4096
"""The number of folders that are remembered as synced. A forgotten folder is synced again."""
_PRIVATE = "is.private"  # no object can have a dot in its name


class Disk:
    """The files under ``folder``, which take at most ``max_bytes``, and the reserve beyond that. Callers check the names.

    Any thread may call: the hub's event loop makes the quick checks, and its thread pool does the rest. ``_changed`` guards the
    tables below and the usage counters, and is held while a file is linked, unlinked or renamed. Data are written and synced
    without it. Meanwhile the name is in ``_unfinished``: readers find nothing, and another writer of that name waits.
    """

    def __init__(self, folder: Path, max_bytes: int) -> None:
        self._folder = folder
        self._runs = folder / "runs"
        self._incoming = folder / "incoming"
        self._changed = threading.Condition()
        self._unfinished: dict[Path, int] = {}  # the objects that are being written, with their sizes; 0 once linked
        self._synced_folders: dict[Path, list[bool]] = {}  # whether the folders above a folder have been synced
        self._last: dict[Path, int] = {}  # the highest number in each series that has been asked for
        self._reserve = Reserve(folder / "reserve")
        for left in self._incoming.glob("*"):  # the folder stays, since a full disk may give no new one
            _remove(left)
        for each in (self._incoming, self._runs):
            self._reserve.write(ALL, partial(each.mkdir, exist_ok=True))
        sync_folder(folder)
        self._usage = Usage(self._runs, max_bytes, self._changed)

    def keep(self, name: str, text: str) -> None:
        """Writes one of the hub's own files, readable by its user alone, unless it has this text already."""
        path = self._folder / name
        with suppress(OSError):
            if path.read_bytes() == text.encode():
                return
        self._reserve.write(ALL, partial(write_atomically, path, text, permissions=0o600))
        sync_folder(self._folder)

    def room(self, run: str) -> DiskSpace:
        return self._usage.room(run, self._reserve.missing_bytes)

    def add_run(self, run: str, is_private: bool = False) -> None:
        self._reserve.write(ALL, partial((self._runs / run).mkdir, exist_ok=True))
        sync_folder(self._runs)
        if is_private:
            self.create(run, _PRIVATE, b"", share=ALL)

    def is_private(self, run: str) -> bool:
        return self.may_have(run, _PRIVATE)

    def has_run(self, run: str) -> bool:
        return (self._runs / run).is_dir()

    def runs(self) -> list[KeptRun]:
        """Returns all runs, the oldest first."""
        runs = []
        for folder in filter(Path.is_dir, self._runs.iterdir()):
            with suppress(FileNotFoundError):  # removed meanwhile
                objects = [(on_disk(each.st_size), each.st_mtime) for each in file_stats_in(folder)]
                times = [written for _, written in objects] or [folder.stat().st_mtime]
                age, idle = (max(0, int(time.time() - each)) for each in (min(times), max(times)))
                runs.append(KeptRun(folder.name, len(objects), sum(size for size, _ in objects), age, idle))
        return sorted(runs, key=lambda run: (-run.age_seconds, run.name))

    def remove_run(self, run: str) -> bool:
        """Removes a run, and returns whether it existed. One rename removes it atomically, before its files are deleted."""
        trash = self._incoming / secrets.token_hex(8)
        if not self._reserve.write(ALL, partial(self._move_away, run, trash)):
            return False
        sync_folder(self._runs)
        _remove(trash)
        return True

    def _move_away(self, run: str, trash: Path) -> bool:
        root = self._runs / run
        with self._changed:
            if not self.has_run(run):
                return False
            root.rename(trash)
            self._synced_folders = {path: state for path, state in self._synced_folders.items() if not path.is_relative_to(root)}
            self._forget_series(root)
            self._usage.drop(run)
        return True

    def create(self, run: str, name: str, data: bytes, is_of_a_series: bool = False, share: float = NOTHING) -> bool:
        """Stores an object unless its name is taken, and returns whether it did.

        Raises ``OSError`` if the disk is full, and the object's ``share`` of the reserve is used up.
        """
        size = on_disk(len(data))
        self._usage.recount_if_short_of(size)
        try:
            is_new = self._create(run, name, data, is_of_a_series, share)
        except OSError as error:
            if is_out_of_space(error):
                self._usage.note_upload(run, size, was_refused=True)
            raise
        if is_new and not share:
            self._usage.note_upload(run, size, was_refused=False)
        return is_new

    def _create(self, run: str, name: str, data: bytes, is_of_a_series: bool, share: float) -> bool:
        path = self._runs / run / name
        with self._changed:
            self._changed.wait_for(lambda: path not in self._unfinished)
            if path.is_file() or (is_of_a_series and int(path.name) <= self._last_in(path.parent)):
                return False
            self._usage.check(on_disk(len(data)) + sum(self._unfinished.values()), share)
            self._unfinished[path] = on_disk(len(data))
        try:
            self._reserve.write(share, partial(self._write, run, name, data))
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
        """Returns whether the object's file exists, though perhaps not synced yet. This is quick enough for an event loop."""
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
        paths = (path for path in files_in(self._runs / run / prefix) if path.name != _PRIVATE)
        return sorted(path.relative_to(self._runs / run).as_posix() for path in paths)

    def objects(self, run: str) -> Iterator[tuple[str, os.stat_result]]:
        """Yields a run's objects by their names, in no order."""
        root = self._runs / run
        for path in files_in(root):
            with suppress(FileNotFoundError):
                yield path.relative_to(root).as_posix(), path.stat()

    def delete(self, run: str, prefix: str) -> None:
        """Deletes objects and their folders. The run's own folder stays, because the run's token is valid while it exists."""
        root = self._runs / run
        for parent, _, names in os.walk(root / prefix, topdown=False):
            for name in names:
                self._unlink(run, Path(parent, name))
            with self._changed:
                self._last.pop(Path(parent), None)
            if Path(parent) != root:
                with self._changed, suppress(OSError):  # something new is in it
                    os.rmdir(parent)
                    self._synced_folders.pop(Path(parent), None)

    def forget(self, run: str, name: str) -> None:
        """Deletes one object."""
        self._unlink(run, self._runs / run / name)

    def _unlink(self, run: str, path: Path) -> None:
        with self._changed, suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            size = path.stat().st_size
            path.unlink()
            self._usage.add(run, -on_disk(size))

    def _sync_folders(self, folder: Path, depth: int) -> None:
        """Syncs an object's folder, and the ``depth`` folders above it unless that has been done since it was made."""
        with self._changed:
            state = self._synced_folders.setdefault(folder, [False])  # a folder that is deleted and made again gets a new one
            if len(self._synced_folders) > MOST_SYNCED_FOLDERS:
                del self._synced_folders[next(iter(self._synced_folders))]
        with suppress(FileNotFoundError):  # deleted meanwhile
            for each in (folder, *(() if state[0] else folder.parents[:depth])):
                sync_folder(each)
            state[0] = True

    def _write(self, run: str, name: str, data: bytes) -> None:
        with tempfile.NamedTemporaryFile(dir=self._incoming) as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
            self._link(file.name, run, name)

    def _link(self, written: str, run: str, name: str) -> None:
        path = self._runs / run / name
        with self._changed:
            if not self.has_run(run):  # a new folder would admit its token again
                raise Refused("the run has been removed")
            try:
                if not path.parent.is_dir():
                    self._synced_folders.pop(path.parent, None)
                    path.parent.mkdir(parents=True)
                os.link(written, path)
            except (FileExistsError, NotADirectoryError):
                raise Refused(f"{name} cannot be created: no object's name may be the folder of another") from None
            self._usage.add(run, self._unfinished[path])
            self._unfinished[path] = 0


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path, ignore_errors=True)
    else:
        path.unlink(missing_ok=True)
