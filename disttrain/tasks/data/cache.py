"""Keeps encoded examples on disk, so that they are encoded once and all workers of a host share their memory.

An entry is a folder below ``$XDG_CACHE_HOME/disttrain/examples``, named by a hash of everything that decides its contents. It is
written under another name and then renamed, so it is whole or absent. A file lock for each entry lets one process encode while
the others wait. Reading takes no lock. An entry is checked whenever it is opened, and made again if it is damaged. Any entry may
be deleted at any time.
"""

import hashlib
import json
import shutil
import tempfile
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import IO, Any, TypeAlias

import numpy as np

from disttrain.core import user_cache
from disttrain.core.disk import sha256_of_file
from disttrain.core.locks import file_lock
from disttrain.core.log import logger
from disttrain.core.versions import Format
from disttrain.tasks.data.answers import FILES, EncodedExamples, ExampleSummary

EXAMPLES = Format("examples", 6)
"""The format's stamp is part of an entry's name, so each release has its own entries, and none is ever migrated. Raise the
version whenever the same rows get other tokens or notes: commits between two releases have the same release number."""
SUMMARY = "summary.json"
Write: TypeAlias = Callable[[Mapping[str, IO[bytes]]], ExampleSummary]


def cache_folder() -> Path:
    """Returns the folder of all entries."""
    return user_cache.cache_folder("examples")


def cached(metadata: Mapping[str, Any], write: Write) -> EncodedExamples:
    """Returns the examples whose cache key is ``metadata``. On a miss, ``write`` encodes them into the files that it is given."""
    name = hashlib.sha256(json.dumps([EXAMPLES.stamp, metadata], sort_keys=True).encode()).hexdigest()[:32]
    entry = cache_folder() / name
    if found := _open_entry(entry):
        return found
    try:
        with file_lock(entry.with_suffix(".lock")):
            return _open_entry(entry) or _make_entry(entry, write)
    except OSError as error:
        fix = "so every start encodes them: set XDG_CACHE_HOME to a folder with room"
        logger.warning(f"encoded examples cannot be kept in {entry.parent} ({error.strerror}), {fix}")
    try:
        with tempfile.TemporaryDirectory() as folder:  # a memory map stays valid after its file is deleted
            return _make_entry(Path(folder, name), write)
    except OSError as error:
        raise ValueError(f"encoded examples cannot be written to a temporary folder either: {error.strerror}") from error


def _open_entry(entry: Path) -> EncodedExamples | None:
    """Memory-maps an entry; returns None if it is missing or damaged."""
    with suppress(OSError, ValueError):
        summary = ExampleSummary.model_validate_json((entry / SUMMARY).read_bytes())
        if summary.sha256 == {name: sha256_of_file(entry / name) for name in FILES}:
            return _map_entry(entry, summary)
    return None


def _map_entry(entry: Path, summary: ExampleSummary) -> EncodedExamples:
    return EncodedExamples(summary, {name: np.asarray(np.memmap(entry / name, np.uint8, "r")) for name in FILES})


def _make_entry(entry: Path, write: Write) -> EncodedExamples:
    unfinished = entry.with_suffix(".unfinished")
    for folder in (entry, unfinished):  # a damaged entry, or the remains of a killed worker
        shutil.rmtree(folder, ignore_errors=True)
    unfinished.mkdir(mode=0o700)  # tokens are as private as their text
    try:
        with ExitStack() as stack:
            summary = write({name: stack.enter_context((unfinished / name).open("wb")) for name in FILES})
        (unfinished / SUMMARY).write_text(summary.model_dump_json(), encoding="utf-8")
        unfinished.rename(entry)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)
    return _map_entry(entry, summary)
