"""Finds and creates the run folders of a federated run's owner and sites, and stores the owner's secret line.

A folder is recognised by the identity in its ``federated.json``, so a run can continue on another hub.
"""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from disttrain.config import RunConfig
from disttrain.core.disk import make_private_folder, write_atomically
from disttrain.core.errors import UserError
from disttrain.core.versions import FEDERATED_STATE
from disttrain.hub.site_names import FOLDER, NameLock
from disttrain.hub.store.join_lines import OwnerLine, parse_owner
from disttrain.recording.run_folder import RunFolder, read_object, unused_directory

IDENTITY = "federated.json"
"""The file that names a folder's run, and its site if it has one. It holds no secret, because people share run folders."""


def earlier(config: RunConfig, name: str, identity: Mapping[str, Any]) -> RunFolder | None:
    """Returns the existing folder whose identity has these entries, or None. If several match, it is the most recently used."""
    given = config.run.directory
    numbered = (path for path in Path("runs").glob(f"{name}-*") if path.name.removeprefix(f"{name}-").isdigit())
    folders = map(RunFolder, [Path(given)] if given else [Path("runs", name), *sorted(numbered)])
    if found := [folder for folder in folders if identity.items() <= _identity(folder).items()]:
        return max(found, key=lambda folder: max(each.stat().st_mtime for each in folder.path.iterdir()))
    if given and any(Path(given, each).exists() for each in (IDENTITY, "config.yaml")):
        raise UserError(f"run.directory={given} holds another run, or one that is over: name another directory")
    return None


def new(config: RunConfig, name: str, identity: Mapping[str, Any]) -> RunFolder:
    folder = RunFolder(Path(config.run.directory or unused_directory(name)))
    folder.make_private()
    folder.claim(resume=False)
    _write_identity(folder, identity)
    return folder


def mark_finished(folder: RunFolder) -> None:
    _write_identity(folder, _identity(folder) | {"is_over": True})


def _identity(folder: RunFolder) -> dict[str, Any]:
    return FEDERATED_STATE.upgraded(read_object(folder.path / IDENTITY), folder.path / IDENTITY)


def _write_identity(folder: RunFolder, identity: Mapping[str, Any]) -> None:
    write_atomically(folder.path / IDENTITY, json.dumps({**identity, **FEDERATED_STATE.stamp}), permissions=0o600)


@contextmanager
def locked(folder: RunFolder) -> Iterator[None]:
    """Closes the run folder to other users, and holds a file lock on it, so that no second process uses it."""
    folder.make_private()
    try:
        claim = NameLock("", folder.checkpoints / "lock")
    except TimeoutError:
        raise UserError(f"another process has the run in {folder.path}: end it first, or name another run.directory") from None
    try:
        yield
    finally:
        claim.release()


def _owner_line_path(run: object) -> Path:
    return Path(FOLDER, "owner", str(run))


def save_owner_line(line: OwnerLine) -> None:
    path = _owner_line_path(line.run)
    try:
        make_private_folder(path.parent)
        Path(FOLDER, ".gitignore").write_text("*\n")
        write_atomically(path, line.text() + "\n", permissions=0o600)
    except OSError as error:
        raise UserError(f"the owner's line cannot be kept in {path.parent}: {error.strerror}; work in another folder") from None


def load_owner_line(folder: RunFolder) -> OwnerLine:
    if not (path := _owner_line_path(_identity(folder).get("run"))).is_file():
        raise UserError(f"the run in {folder.path} needs its line OWNER: work in the folder where it began, or write that line "
                        f"into {path}")  # fmt: skip
    return parse_owner(f"@{path}")
