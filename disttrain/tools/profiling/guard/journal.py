"""The journal: a folder with the older files that trials have displaced, and with notes of how each path was before.

A path gets its note before its first change. Only that note counts, so hosts that share a folder may change it in any order. A
guard *holds* the paths that its command has changed, and the last holder restores them. The notes are lines of JSON.
"""

import json
import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Literal

from disttrain.tools.profiling.guard.members import JournalMember

NOTES = "notes-1.jsonl"
"""The number is the version of the format. A guard leaves the notes of any other alone."""
SYNCED_BYTES = 10**6
"""Only the note of so large a file waits for the disk. A power cut may leave a smaller one in the journal without its note."""


@dataclass(frozen=True)
class PathNote:
    """The earlier state of a path, which is relative to the folder that has the journal.

    A ``link`` or a ``copy`` is a file that the journal keeps under the name ``kept``. ``contents`` are those of a file that is
    changed in place; a copy of them is ``kept`` only if its size does not suffice and there was room.
    """

    path: str
    was: Literal["absent", "folder", "link", "copy", "contents"]
    kept: str = ""
    inode: int = 0
    size: int = 0
    modified_ns: int = 0
    mode: int = 0
    user: int = -1
    group: int = -1
    only_grows: bool = False


class FileJournal:
    """One guard's view of the journal in ``folder``. Use it only inside :meth:`locked`.

    Attributes:
        names: the notes of what each path has named.
        links: those of them that keep a hard link, by its inode.
        contents: the notes of files that are changed in place, by their inodes.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.member = JournalMember(folder)
        self.names: dict[str, PathNote] = {}
        self.links: dict[int, PathNote] = {}
        self.contents: dict[int, PathNote] = {}
        self.holders = defaultdict[str, set[str]](set)
        self._read_bytes = 0
        self._unwritten: list[dict[str, Any]] = []

    def relative(self, path: str) -> str:
        return os.path.relpath(path, self.folder.parent)

    def absolute(self, path: str) -> str:
        return os.path.normpath(os.path.join(self.folder.parent, path))

    def new_file(self, path: str) -> Path:
        """Returns a place for keeping ``path``, with a name by which its owner would recognize it."""
        return self.folder / f"kept-{os.urandom(6).hex()}-{os.path.basename(path)[-50:]}"

    @contextmanager
    def locked(self) -> Iterator[None]:
        with self.member.locked():
            self._read()
            try:
                yield
            finally:
                self.write()

    def add(self, note: PathNote) -> None:
        self._record({"note": asdict(note)})

    def hold(self, path: str) -> None:
        if self.member.name not in self.holders[path]:
            self._record({"held": path, "by": self.member.name})

    def forget(self, paths: set[str]) -> None:
        if paths:
            self._record({"restored": sorted(paths)})

    def write(self) -> None:
        if not self._unwritten:
            return
        lines = self._unwritten
        self._unwritten = []
        with (self.folder / NOTES).open("ab") as file:
            file.write("".join(f"\n{json.dumps(each)}" for each in lines).encode())  # a killed guard may have left half a line
            file.flush()
            if any(each["note"]["kept"] and each["note"]["size"] >= SYNCED_BYTES for each in lines if "note" in each):
                os.fdatasync(file.fileno())
            self._read_bytes = file.tell()

    def _record(self, line: dict[str, Any]) -> None:
        self._apply(line)
        self._unwritten.append(line)

    def _read(self) -> None:
        with suppress(FileNotFoundError), (self.folder / NOTES).open("rb") as file:
            file.seek(self._read_bytes)
            for text in file:
                with suppress(json.JSONDecodeError):  # the change that half a line announces was never made
                    self._apply(json.loads(text.decode("latin-1")))
            self._read_bytes = file.tell()

    def _apply(self, line: dict[str, Any]) -> None:
        if "held" in line:
            self.holders[line["held"]].add(line["by"])
        elif "restored" in line:
            self._drop(set(line["restored"]))
        elif (note := PathNote(**line["note"])).was == "contents":
            self.contents[note.inode] = note
        else:
            self.names[note.path] = note
            if note.was == "link":
                self.links[note.inode] = note

    def _drop(self, paths: set[str]) -> None:
        for path in paths:
            self.names.pop(path, None)
            self.holders.pop(path, None)
        self.links = {note.inode: note for note in self.names.values() if note.was == "link"}
        self.contents = {inode: note for inode, note in self.contents.items() if note.path not in paths}

    def leave(self) -> None:
        """Ends this guard's membership. The last member takes an empty journal away, except for any file's last name."""
        self.write()
        is_last = self.member.running() <= {self.member.name}
        self.member.leave()
        if not is_last or self.names or self.contents:
            return
        (self.folder / NOTES).unlink(missing_ok=True)
        self.member.forget_all()
        if not any(self.folder.glob("notes-*")):
            for each in self.folder.glob("kept-*"):  # a guard was killed before it had noted them
                if each.lstat().st_nlink > 1:
                    each.unlink()
