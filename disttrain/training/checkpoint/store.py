"""Writes, verifies and reads the files of checkpoints. A checkpoint is atomic: either complete or absent.

A checkpoint is written into a temporary folder, which is renamed when every file is on disk. Workers that share the run folder
coordinate through it, not over the network, so a strategy without communication can save too. Hosts with separate folders each
hold their own workers' files. Such a checkpoint counts once all hosts have theirs, and the newest that counts is never removed.
Files are read by ``torch.load(weights_only=True)``, which runs no code from them.

::

    step_00000100/  shared.pt         state that is equal on all workers
                    rank00000.pt …    each worker's own state
                    group00000-00007.pt …   state that is equal on the workers from 0 to 7
                    part00000-00000.pt …    under training.sharding, the shards of a worker's processes (`shards.py`)
                    manifest.json     the version, the checkpoint's name, the files' sizes and SHA-256, and its own digest
                    counts            an empty file: the other folders have their files too

The checkpoint of an earlier release is upgraded in memory while it is read. Its files stay as they are.

Training waits only for :func:`write`, which copies the live tensors into the page cache. If training went on meanwhile, weights,
buffers and error feedback in the file could be of different steps. :func:`seal`, which takes longer, can run in a thread. If the
kernel has no room for unwritten pages (``vm.dirty_ratio``), :func:`write` is as slow as the disk.
"""

import hashlib
import json
import os
import re
import shutil
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from disttrain.core.disk import sha256_of_file, sync_folder
from disttrain.core.errors import UserError
from disttrain.core.versions import CHECKPOINT, Fresh, Stored, migration
from disttrain.recording.run_folder import step_folder, write_atomically

PIECE_BYTES = 2**25
"""Tensors are written in pieces of this size. It bounds the extra memory that a checkpoint needs."""


class CheckpointError(RuntimeError):
    """A checkpoint could not be written, or is damaged. The message names the file."""


def write(path: Path, content: dict[str, Any]) -> None:
    """Copies ``content`` into a file, laid out as by ``torch.save``. An OSError names the file.

    ``torch.save`` alone would copy every GPU tensor to the host as a whole, and the largest may be a quarter of the state. It
    therefore only lays out the file here, and the tensors' bytes follow in pieces.
    """
    try:
        with path.open("wb") as file, torch.serialization.skip_data():
            torch.save(content, file)
        with path.open("r+b") as file:
            records = torch._C.PyTorchFileReader(file)  # not by its name: a leader that gives up removes the folder
            for number, storage in enumerate(_storages(content)):
                file.seek(records.get_record_offset(f"data/{number}"))  # type: ignore[attr-defined]
                for piece in _pieces(storage):
                    file.write(piece)
    except (OSError, RuntimeError) as error:
        reason = error if isinstance(error, OSError) else error.__context__  # torch hides a full disk behind an error of its own
        if not isinstance(reason, OSError):
            raise
        raise OSError(reason.errno, reason.strerror, str(path)) from None


def _storages(content: Any) -> list[torch.UntypedStorage]:
    """Returns the memory behind all tensors, each once, in the order in which ``torch.save`` numbers it."""
    if isinstance(content, Tensor):
        return [content.untyped_storage()]
    inner = content.values() if isinstance(content, dict) else content if isinstance(content, list | tuple) else ()
    return list({storage._cdata: storage for each in inner for storage in _storages(each)}.values())


def _pieces(storage: torch.UntypedStorage) -> Iterator[memoryview]:
    """Yields the bytes of a storage. Those on a GPU pass through one pinned buffer."""
    whole = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)  # type: ignore[call-overload]
    on_host = storage.device.type == "cpu"
    buffer = whole if on_host else torch.empty(min(PIECE_BYTES, len(whole)), dtype=torch.uint8, pin_memory=True, device="cpu")
    for piece in whole.split(PIECE_BYTES):
        yield (piece if on_host else buffer[: len(piece)].copy_(piece)).numpy().data


def seal(path: Path) -> dict[str, Any]:
    """Waits until a file is on the disk; returns its size and SHA-256."""
    with path.open("rb") as file:
        os.fsync(file.fileno())
    return _entry(path)


def read(path: Path, lazily: bool = False) -> dict[str, Any]:
    """Returns what :func:`write` has written; with ``lazily``, tensors are read when they are used."""
    try:
        return torch.load(path, map_location="cpu", weights_only=True, mmap=lazily)
    except Exception as error:  # torch has many for a file that is not its own
        raise CheckpointError(f"{path} is unreadable: {error}") from None


def _entry(path: Path) -> dict[str, Any]:
    return {"bytes": path.stat().st_size, "sha256": sha256_of_file(path)}


def verify(path: Path, expected: dict[str, Any]) -> None:
    """Raises a CheckpointError, naming the file, unless its size and SHA-256 are the expected ones."""
    try:
        found = _entry(path)
    except OSError as error:
        raise CheckpointError(f"{path} is unreadable: {error.strerror}") from None
    if found["bytes"] != expected["bytes"]:
        raise CheckpointError(f"{path} is damaged: {found['bytes']} bytes instead of {expected['bytes']}")
    if found != expected:
        raise CheckpointError(f"{path} is damaged: its SHA-256 is not the manifest's")


KeepsWaiting = Callable[[float], bool]
"""Takes the seconds waited so far, and returns whether to keep waiting."""

MANIFEST, SHARED, COUNTS = "manifest.json", "shared.pt", "counts"
GROUP_FILE = re.compile(r"group(\d+)-(\d+)\.pt")


@dataclass(frozen=True)
class Snapshot:
    """The state that all workers share, and this worker's own: tensors and plain values, in dicts, lists and tuples.

    A worker of several processes names their files in ``own["parts"]``, and ``write_parts`` writes these into a folder. The
    ``equal_keys`` of ``own`` are equal among each ``equal_workers`` consecutive workers, and so are saved once in a folder.
    """

    shared: dict[str, Any]
    own: dict[str, Any]
    write_parts: Callable[[Path], None] | None = None
    equal_keys: Collection[str] = ()
    equal_workers: int = 1


def members_of(shared: dict[str, Any]) -> list[int]:
    return list(shared.get("members", range(shared["workers"])))


def rank_file(rank: int) -> str:
    return f"rank{rank:05d}.pt"


def part_file(rank: int, process: str) -> str:
    return f"part{rank:05d}-{process}.pt"


def files_of(rank: int, names: Iterable[str]) -> list[str]:
    """Returns those of a checkpoint's files that have a worker's own state."""

    def is_its(name: str) -> bool:
        if group := GROUP_FILE.fullmatch(name):
            return int(group[1]) <= rank <= int(group[2])
        return name == rank_file(rank) or name.startswith(f"part{rank:05d}-")

    return sorted(filter(is_its, names))


class CheckpointStore:
    """The checkpoints in one run folder, as one worker sees them.

    The loop's thread calls the methods. Only the function that :meth:`begin` returns may run in another thread, from which it
    also calls ``members``. The store has no state that changes, and so no lock.

    Args:
        members: returns the workers that share the folder. The first is the leader: it writes the shared state and the manifest.
            A worker that is lost meanwhile has no part in a checkpoint.
        token: equal on all workers and different in every start of the run, so that files left by a crashed start are not used.
        keep: the number of checkpoints to keep.
        has_other_folders: whether other workers of a fixed run save elsewhere. The caller then ends a save by :meth:`conclude`.
    """

    def __init__(
        self,
        directory: Path,
        rank: int,
        members: Callable[[], Sequence[int]],
        token: str,
        keep: int = 2,
        has_other_folders: bool = False,
    ) -> None:
        self.directory, self.rank, self.members, self.token, self.keep = directory, rank, members, token, keep
        self.has_other_folders = has_other_folders

    @property
    def leads(self) -> bool:
        return self.rank == self.members()[0]

    # --- writing -----------------------------------------------------------------------------------------------------

    def save(self, step: int, snapshot: Snapshot, keeps_waiting: KeepsWaiting) -> None:
        """Saves without a background thread. On the leader, it returns when the checkpoint has its final name."""
        self.begin(step, snapshot, keeps_waiting)()

    def begin(
        self, step: int, snapshot: Snapshot, keeps_waiting: KeepsWaiting, common_name: str | None = None
    ) -> Callable[[], None]:
        """Copies this worker's part into files; returns the rest of the work, which a thread may do while training goes on.

        The snapshot's tensors may change as soon as this method returns. ``keeps_waiting`` decides how long the leader waits for
        the other members' parts. Members at different steps save together by giving the temporary folder a ``common_name``. This
        method and the returned function raise a CheckpointError if a file cannot be written; older checkpoints stay intact.
        """
        partial, members = self._partial(step, common_name), self.members()
        contents = self._own_files(snapshot, members)
        names = [*contents, *snapshot.own.get("parts", ())]

        def rest() -> None:
            with self._cleanup_on_failure(partial, step):
                write_atomically(_done_marker(partial, self.rank), json.dumps({name: seal(partial / name) for name in names}))
                if members[0] == self.rank:
                    self._complete(partial, step, self.name_of(step, common_name), members, keeps_waiting)

        with self._cleanup_on_failure(partial, step):
            if snapshot.write_parts is not None:  # first, for the worker's other processes write theirs whatever fails here
                snapshot.write_parts(partial)
            partial.mkdir(parents=True, exist_ok=True)
            for name, content in contents.items():
                write(partial / name, content)
            if self.leads:
                write(partial / SHARED, snapshot.shared)
        return rest

    def _own_files(self, snapshot: Snapshot, members: Sequence[int]) -> dict[str, dict[str, Any]]:
        """Returns the contents that this worker writes, by their files' names. A group's first worker writes what is equal."""
        group = [rank for rank in members if rank // snapshot.equal_workers == self.rank // snapshot.equal_workers]
        equal = {key: value for key, value in snapshot.own.items() if key in snapshot.equal_keys and len(group) > 1}
        files = {rank_file(self.rank): {key: value for key, value in snapshot.own.items() if key not in equal}}
        if equal and self.rank == group[0]:
            files[f"group{group[0]:05d}-{group[-1]:05d}.pt"] = equal
        return files

    def name_of(self, step: int, common_name: str | None = None) -> str:
        """Returns a checkpoint's name, which is equal on all hosts, and differs in every start."""
        return self._partial(step, common_name).name.replace(".partial-", " of ")

    def _partial(self, step: int, common_name: str | None) -> Path:
        return self.directory / f"{common_name or step_folder(step)}.partial-{self.token}"

    @property
    def fetched_folder(self) -> Path:
        """The place of other hosts' files, until they are loaded."""
        return self.directory / f"fetched.partial-{self.token}"

    def decline(self, step: int, common_name: str | None = None) -> None:
        """Lets the folder's leader know that this worker has no part of a checkpoint, because it could not capture its state."""
        with suppress(OSError):
            self._partial(step, common_name).mkdir(parents=True, exist_ok=True)
        self._give_up(self._partial(step, common_name))

    def conclude(self, step: int, newest_that_counts: int | None, undecided: Collection[int] = ()) -> None:
        """Runs in the leader after the save of ``step``, and removes old checkpoints. Other hosts may count ``undecided`` ones.

        Later steps are of a start from which the run has gone back. Those that have counted stay until it has passed them.
        """
        steps = self.steps()
        earlier, later = [each for each in steps if each <= step], [each for each in steps if each > step]
        if step == newest_that_counts:
            kept = [each for each in earlier if each == step or self._counts(each)][: self.keep]
            kept += filter(self._counts, later)
        else:
            kept = [each for each in earlier if each != newest_that_counts][: max(1, self.keep - 1)] + later
        for old in steps:
            if old not in (*kept, *undecided, newest_that_counts):
                self._remove(old)

    def mark(self, step: int) -> None:
        """Notes that a checkpoint counts. If the disk is full, the other folders' marks say so."""
        with suppress(OSError):
            if not self._counts(step):
                (self.path(step) / COUNTS).touch()

    def _counts(self, step: int) -> bool:
        try:
            return Manifest.read(self.path(step)).counts
        except (CheckpointError, UserError):
            return True

    def forget_leftovers(self) -> None:
        """Removes the files of a save that crashed. The leader calls it before any worker saves."""
        for path in self.directory.glob("*.partial-*"):
            shutil.rmtree(path, ignore_errors=True)

    def _complete(self, partial: Path, step: int, name: str, members: Sequence[int], keeps_waiting: KeepsWaiting) -> None:
        """Runs in the leader: waits for all parts, writes the manifest, and renames the folder."""
        files = {SHARED: seal(partial / SHARED)}
        for rank in members:
            if self._wait_for_part(partial, rank, keeps_waiting):
                files |= json.loads(_done_marker(partial, rank).read_text())
            elif rank in self.members():
                raise OSError(0, f"worker {rank} has not written its part", str(partial / rank_file(rank)))
        for rank in members:  # not earlier, or two workers that both believe they lead would wait for each other
            _done_marker(partial, rank).unlink(missing_ok=True)
        manifest = CHECKPOINT.stamp | {"name": name, "has_other_folders": self.has_other_folders, "files": files}
        write_atomically(partial / MANIFEST, json.dumps(manifest | {"sha256": _digest(manifest)}, indent=1))
        sync_folder(partial)
        if step in self.steps():  # the run resumed from before this step, whose checkpoint was damaged, or was repeated
            self._remove(step)
        partial.rename(self.path(step))
        sync_folder(self.directory)
        if not self.has_other_folders:
            self.conclude(step, newest_that_counts=step)
        for stray in self.directory.glob("step_*.partial-*"):  # the parts of workers that came too late
            if stray.name < step_folder(step):
                shutil.rmtree(stray, ignore_errors=True)

    def _remove(self, step: int) -> None:
        """Removes a checkpoint if it can. The folder is renamed first, so that half of it is never taken for a checkpoint."""
        with suppress(OSError):
            shutil.rmtree(self.path(step).rename(self.directory / f"{step}.partial-{self.token}"))

    def _wait_for_part(self, partial: Path, rank: int, keeps_waiting: KeepsWaiting) -> bool:
        """Waits until a member's part is on disk. Returns False if it cannot be expected any more."""
        started, marker = time.monotonic(), _done_marker(partial, rank)
        while not marker.exists():
            if not self._may_still_write(partial, rank) or not keeps_waiting(time.monotonic() - started):
                return marker.exists()  # it may have come meanwhile
            time.sleep(0.005)
        return True

    def _may_still_write(self, partial: Path, rank: int) -> bool:
        """Returns whether a worker's missing part can still arrive.

        Workers whose rounds are late learn of new members at different steps. So a worker may skip a checkpoint for which the
        leader counts on it, or may lead in the leader's place, and rename or remove the folder.
        """
        has_failed = _done_marker(partial, rank).with_suffix(".failed").exists()
        parts = (folder / rank_file(rank) for folder in self.directory.glob(f"step_*.partial-{self.token}") if folder > partial)
        has_gone_on = any(part.exists() for part in parts)
        return rank in self.members() and not has_failed and not has_gone_on and (partial / SHARED).exists()

    @contextmanager
    def _cleanup_on_failure(self, partial: Path, step: int) -> Iterator[None]:
        """Context that removes this worker's part if it cannot be written."""
        try:
            yield
        except OSError as error:
            self._give_up(partial)
            raise CheckpointError(f"checkpoint of step {step} not saved: {error.strerror or error} ({error.filename})") from None

    def _give_up(self, partial: Path) -> None:
        if self.leads:
            shutil.rmtree(partial, ignore_errors=True)
        else:
            for own in (
                partial / rank_file(self.rank),
                *partial.glob(part_file(self.rank, "*")),
                *partial.glob(f"group{self.rank:05d}-*"),
            ):
                own.unlink(missing_ok=True)  # on a full disk, the next file needs this space
            with suppress(OSError):  # the leader stops waiting at its timeout anyway
                _done_marker(partial, self.rank).with_suffix(".failed").touch()

    # --- reading -----------------------------------------------------------------------------------------------------

    def steps(self) -> list[int]:
        """Returns the steps of all checkpoints that have their final names, the newest first."""
        names = [path.name.removeprefix("step_") for path in self.directory.glob("step_*")]
        return sorted((int(name) for name in names if name.isdecimal()), reverse=True)

    def fault(self, step: int) -> str | None:
        """Returns what is wrong with a checkpoint, naming the file; None if it verifies. A later release's raises a UserError.

        Every worker checks the files that it loads. The leader also checks the files that nobody loads.
        """
        try:
            manifest = Manifest.read(self.path(step))
            mine = {SHARED, manifest.own_file(self.rank)}
            if self.leads:
                mine |= manifest.files.keys() - {rank_file(member) for member in self.members()}
            for name in sorted(mine):
                verify(manifest.path(name), manifest.files[name])
        except CheckpointError as error:
            return str(error)
        return None

    def load(self, step: int, fresh: Callable[[], Snapshot] | None = None) -> Snapshot:
        """Reads a verified checkpoint. A worker that has not saved in this folder gets the first worker's own state."""
        manifest = Manifest.read(self.path(step))
        return manifest.snapshot(manifest.saved_worker(self.rank), fresh)

    def shared(self, step: int) -> dict[str, Any]:
        return Manifest.read(self.path(step)).shared()

    def load_everybody(self, step: int) -> list[dict[str, Any]]:
        """Verifies and returns each worker's own state, in the order of the workers."""
        manifest = Manifest.read(self.path(step))
        workers = members_of(manifest.shared())
        if absent := [rank_file(rank) for rank in workers if not manifest.has(rank)]:
            raise CheckpointError(f"{manifest.path(absent[0])} is not there: all workers' files must be in one folder")
        for name in manifest.files.keys() - {SHARED}:
            verify(manifest.path(name), manifest.files[name])
        return [manifest.snapshot(rank).own for rank in workers]

    def path(self, step: int) -> Path:
        return self.directory / step_folder(step)


@dataclass(frozen=True)
class Manifest:
    """The description of one checkpoint, of any release. ``files`` has the size and SHA-256 of each file, by its name."""

    folder: Path
    format: int
    files: dict[str, Any]
    name: str = field(default="", kw_only=True)
    """Says which folders' files belong together. Earlier releases had none."""
    has_other_folders: bool = field(default=False, kw_only=True)
    elsewhere: Mapping[str, Path] = field(default_factory=dict, kw_only=True)
    """The places of the files that are not in the folder, because they have come from other hosts."""

    @classmethod
    def read(cls, folder: Path) -> "Manifest":
        """Raises a CheckpointError if the manifest is damaged, and a UserError if it is of a version that cannot be read."""
        path = folder / MANIFEST
        damaged = CheckpointError(f"{path} is damaged: it is not the manifest of a checkpoint")
        try:
            stored = json.loads(path.read_bytes())
        except OSError as error:
            raise CheckpointError(f"{path} is unreadable: {error.strerror}") from None
        except (ValueError, RecursionError):
            raise damaged from None
        if not isinstance(stored, dict) or type(stored.get("format")) is not int or stored["format"] < 1:
            raise damaged
        version = CHECKPOINT.version_of(stored, folder)
        if version < 5:  # before it, files had other names, and manifests no digest
            return migration("format_1").manifest_of(folder, stored, damaged)
        if stored.pop("sha256", None) != _digest(stored):
            raise damaged
        return cls(
            folder,
            version,
            stored["files"],
            name=stored.get("name", ""),
            has_other_folders=stored.get("has_other_folders", False),
        )

    @property
    def counts(self) -> bool:
        """Whether this folder knows that all hosts have saved."""
        return not self.has_other_folders or (self.folder / COUNTS).exists()

    def path(self, file: str) -> Path:
        return self.elsewhere.get(file, self.folder / file)

    def saved_worker(self, rank: int) -> int:
        """Returns ``rank`` if that worker has saved here, and otherwise the first one that has."""
        return int(self.own_file(rank).removeprefix("rank").removesuffix(".pt"))

    def shared(self) -> dict[str, Any]:
        return self.upgraded({"shared": self.content(SHARED, lazily=True)})["shared"]

    def snapshot(self, rank: int, fresh: Callable[[], Snapshot] | None = None) -> Snapshot:
        """Returns the state of a saved worker. Its tensors are memory-mapped, so copy what is to stay.

        ``fresh`` captures the run that is going to be restored. Only the checkpoint of an earlier release needs it.
        """
        own: dict[str, Any] = {}
        for name in files_of(rank, self.files):
            own |= {} if name.startswith("part") else self.content(name, lazily=True)
        parts = {"shared": self.content(SHARED, lazily=True), "own": own}
        return Snapshot(**self.upgraded(parts, None if fresh is None else lambda: vars(fresh())))

    def has(self, rank: int) -> bool:
        return rank_file(rank) in self.files

    def own_file(self, rank: int) -> str:
        return rank_file(rank) if rank_file(rank) in self.files else min(name for name in self.files if name.startswith("rank"))

    def content(self, file: str, lazily: bool = False) -> dict[str, Any]:
        return read(self.path(file), lazily)

    def upgraded(self, parts: Stored, fresh: Fresh = None) -> Stored:
        """Returns the contents of ``shared``, and of ``own`` if it is among the parts, in today's layout."""
        return CHECKPOINT.upgraded(parts | {"format": self.format}, self.folder, fresh)


def _done_marker(partial: Path, rank: int) -> Path:
    """Returns the file by which a worker reports that its part is on disk."""
    return partial / f"rank{rank:05d}.json"


def _digest(manifest: Any) -> str:
    """The digest of a manifest without its own digest. It is the same before writing and after reading the JSON."""
    return hashlib.sha256(json.dumps(manifest).encode()).hexdigest()
