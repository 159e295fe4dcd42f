"""The checkpoints of a federated run: the server's state, or one client's, in one file for each version.

A process stores its next state before it lets anybody act on it. The round's record then says whether the server's state is
committed, and the next call whether a client's is. So a crash at any moment leaves the right state.
"""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from safetensors import SafetensorError, safe_open
from torch import Tensor

from disttrain.core.disk import sync_folder
from disttrain.core.errors import UserError
from disttrain.core.versions import FEDERATED_STATE
from disttrain.federated.work import Vectors
from disttrain.recording.weights import write_tensors
from disttrain.training.federated.consortium.messages import digest_of

NAME = re.compile(r"round_([0-9]+)_by_([0-9]+)\.safetensors")


class StateVersion(NamedTuple):
    round: int
    author: int
    """The number of a worker, or of a coordinator."""


class States:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        folder.mkdir(exist_ok=True)

    def versions(self) -> list[StateVersion]:
        """Returns all stored versions, the newest first."""
        found = (NAME.fullmatch(path.name) for path in self.folder.iterdir())
        return sorted((StateVersion(int(each[1]), int(each[2])) for each in found if each), reverse=True)

    def save(self, version: StateVersion, vectors: Vectors, metadata: Mapping[str, Any]) -> None:
        stored = {**metadata, "digest": digest_of(vectors), **FEDERATED_STATE.stamp}
        write_tensors(vectors, self._path(version), {"facts": json.dumps(stored)})
        sync_folder(self.folder)

    def load(self, version: StateVersion) -> tuple[dict[str, Tensor], dict[str, Any]]:
        metadata = self.metadata(version)
        with self._opened(version) as file:
            vectors = {name: file.get_tensor(name).clone() for name in file.keys()}  # noqa: SIM118 - it is no dict
            if metadata["digest"] != digest_of(vectors):
                raise ValueError
        return vectors, metadata

    def metadata(self, version: StateVersion) -> dict[str, Any]:
        with self._opened(version) as file:
            stored = dict(json.loads(file.metadata()["facts"]))
        return FEDERATED_STATE.upgraded(stored, self._path(version))

    @contextmanager
    def _opened(self, version: StateVersion) -> Iterator[Any]:
        try:
            with safe_open(path := self._path(version), "pt") as file:
                yield file
        except (OSError, SafetensorError, ValueError, KeyError, TypeError):
            raise UserError(f"{path} is missing or damaged, and the run needs it: restore it") from None

    def keep_only(self, kept: StateVersion | None, up_to: int) -> None:
        """Deletes all versions up to the round ``up_to``, except ``kept``."""
        for version in self.versions():
            if version != kept and version.round <= up_to:
                self._path(version).unlink()

    def _path(self, version: StateVersion) -> Path:
        return self.folder / f"round_{version.round}_by_{version.author}.safetensors"
