"""``disttrain data prepare``: encodes text to tokens piece by piece. If it is interrupted, the same command resumes it.

The process may be killed at any moment: its output files only grow, and a small file records the progress. The result is
bitwise identical to that of an uninterrupted run, because where pieces begin depends only on the file.
"""

import json
import os
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from copy import deepcopy
from pathlib import Path
from typing import IO, Any

import numpy as np
from pydantic import Field
from rich.filesize import decimal
from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn

from disttrain.core import versions
from disttrain.core.batching import in_batches
from disttrain.core.component import Config
from disttrain.core.disk import remove_temporary_files, sha256_of_file
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.log import write_line
from disttrain.core.versions import migration
from disttrain.recording.run_folder import write_atomically
from disttrain.tasks.data.base import Tokens
from disttrain.tasks.data.documents import BATCH_BYTES
from disttrain.tasks.data.encoders import Encoder, load_encoder
from disttrain.tasks.data.finding import ROW_SUFFIXES, Document, documents_at
from disttrain.tasks.data.notes import Notes
from disttrain.tasks.data.pieces import TextPiece, read_pieces
from disttrain.tasks.data.prepared import ENDS, MANIFEST, RECIPE, TOKENS, TokenManifest, read_manifest
from disttrain.tasks.data.rows import size_of
from disttrain.tasks.data.tokenizer_files import BYTES, copy_tokenizer
from disttrain.worlds.process.shutdown import DONE, STOPPED

DEFAULT_SUFFIXES = (".txt", ".md", ".rst", ".jsonl", ".ndjson", ".parquet")


def find_inputs(
    paths: Sequence[str], suffixes: Sequence[str], notes: Notes | None = None, mixes_splits: bool = False
) -> list[Document]:
    """Finds the files that ``paths`` name. If a folder has none of the default suffixes, its other files of rows are taken."""
    return documents_at(paths, suffixes, ROW_SUFFIXES if tuple(suffixes) == DEFAULT_SUFFIXES else (), notes, mixes_splits)


def prepare(
    paths: Sequence[str],
    output: Path,
    stop: Callable[[], bool],
    tokenizer: str = BYTES,
    separator: str | None = None,
    suffixes: Sequence[str] = DEFAULT_SUFFIXES,
    field: str = "text",
) -> int:
    """Prepares a folder of tokens; returns an exit code. If ``stop()`` becomes true, it saves its progress and ends."""
    with users_mistakes():
        skipped = Notes()
        has_begun = (output / RECIPE).is_file() or (output / MANIFEST).is_file()  # so its files are chosen, and compared below
        inputs = find_inputs(paths, suffixes, skipped, mixes_splits=has_begun)
        encoder = load_encoder(tokenizer, separator)
        if (output / MANIFEST).is_file():
            return _already_done(output, encoder, inputs)
        metadata = {str(each.path): [each.source, size_of(each.path), each.path.stat().st_mtime_ns] for each in inputs}
        plan = {"tokenizer": encoder.tokenizer, "separator": encoder.separator.tolist(), "field": field, "inputs": metadata}
        with closing(Writer(output, plan, encoder)) as writer:
            if writer.progress.input_bytes:
                write_line(f"continuing after {decimal(writer.progress.input_bytes)}")
            if not _encode_all(inputs, field, encoder, writer, stop):
                write_line("stopped; the same command goes on from here")
                return STOPPED
            if not writer.progress.num_tokens:
                raise ValueError(
                    f"all files are empty ({len(inputs)} in all, the first is {inputs[0].path}){writer.progress.notes}"
                )
            if tokenizer != BYTES:
                copy_tokenizer(tokenizer, output)
            writer.finish(tuple(each.source for each in inputs))
        _remove_progress_files(output)
    made = f"{writer.progress.num_tokens:,} {encoder.unit}s of {len(inputs)} file{'s' * (len(inputs) > 1)}"
    write_line(f"{output}: {made}{skipped}{writer.progress.notes}")
    return DONE


def _remove_progress_files(output: Path) -> None:
    for name in (RECIPE, PROGRESS):  # only an unfinished folder needs them
        (output / name).unlink(missing_ok=True)
        remove_temporary_files(output / name)


def _already_done(output: Path, encoder: Encoder, inputs: list[Document]) -> int:
    manifest = read_manifest(output)
    asked = (encoder.tokenizer, tuple(each.source for each in inputs), sum(size_of(each.path) for each in inputs))
    if (manifest.tokenizer, manifest.sources, manifest.input_bytes) != asked:
        raise UserError(f"{output} holds other prepared data: name another --output, or remove it")
    with suppress(OSError):  # it may have been killed just before its end, or be on a disk that cannot be written
        _remove_progress_files(output)
    write_line(f"{output} is finished already: {manifest.num_tokens:,} {manifest.unit}s")
    return DONE


def _encode_all(inputs: list[Document], field: str, encoder: Encoder, writer: "Writer", stop: Callable[[], bool]) -> bool:
    sizes = [size_of(each.path) for each in inputs]
    done = sum(sizes[: writer.progress.file])
    notes = deepcopy(writer.progress.notes)
    with Progress(BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn()) as bar:
        task = bar.add_task("", total=sum(sizes), completed=writer.progress.input_bytes)
        for number in range(writer.progress.file, len(inputs)):
            path = inputs[number].path
            pieces = read_pieces(path, field, writer.progress.place, notes)
            for batch in in_batches(pieces, lambda piece: len(piece.text), BATCH_BYTES):
                if stop():
                    return False
                writer.write(_encode(encoder, batch, path), batch[-1].next, done + batch[-1].progress, notes)
                bar.update(task, completed=writer.progress.input_bytes)
            done += sizes[number]
            writer.end_file(done)
    return True


def _encode(encoder: Encoder, batch: list[TextPiece], path: Path) -> list[Tokens]:
    """Returns the tokens of each piece, and the separator's after each document."""
    try:
        encoded = encoder.encode([piece.text for piece in batch])
    except ValueError as error:
        raise ValueError(f"cannot encode {path}, before {batch[-1].next}: {error}") from error
    return [part for piece, tokens in zip(batch, encoded, strict=True) for part in (tokens, encoder.separator)[: 1 + piece.ends]]


PROGRESS = "progress.json"
SAVE_SECONDS = 2.0
"""Interval between saves of the progress: a killed preparation loses no more work than this."""


class PreparationProgress(Config):
    """The progress of a preparation, from which it can be resumed."""

    file: int = 0
    """The number of the input that is being read."""
    place: int = 0
    """The place in this input at which the next piece begins."""
    num_tokens: int = 0
    input_bytes: int = 0
    notes: Notes = Field(default_factory=Notes)
    """Counts of what has been dropped so far."""


class Writer:
    """Writes tokens into ``folder``, and records the ``progress``; continues where an interrupted preparation ended.

    The ``plan`` is everything that decides the tokens. A folder that was begun with a different plan is refused.
    """

    def __init__(self, folder: Path, plan: dict[str, Any], encoder: Encoder) -> None:
        self._folder, self._encoder, self.progress = folder, encoder, PreparationProgress()
        try:
            folder.mkdir(parents=True, exist_ok=True)
            for name in (RECIPE, PROGRESS, MANIFEST):
                remove_temporary_files(folder / name)
            if (folder / RECIPE).is_file():
                self.progress = _progress_of_same_plan(folder, plan)
            elif any(folder.iterdir()):
                raise UserError(f"{folder} is not empty: name another --output")
            else:
                write_atomically(folder / RECIPE, json.dumps(plan | versions.PREPARATION.stamp))
            self._tokens = self._reopen(TOKENS, self.progress.num_tokens * np.dtype(encoder.dtype).itemsize)
            self._ends = self._reopen(ENDS, 8 * self.progress.file)
        except OSError as error:
            raise UserError(f"{error.filename or folder} cannot be used: {error.strerror}") from None
        self._saved = time.monotonic()

    def _reopen(self, name: str, size: int) -> IO[bytes]:
        """Opens a file for appending after its first ``size`` bytes: later ones were written after the last save."""
        path = self._folder / name
        path.touch()
        if path.stat().st_size < size:
            raise UserError(f"{path} has {path.stat().st_size} bytes, and {size} were written: remove {path.parent} first")
        os.truncate(path, size)
        return path.open("ab", buffering=2**20)

    def close(self) -> None:
        self.save()
        self._tokens.close()
        self._ends.close()

    def write(self, tokens: Sequence[Tokens], place: int, input_bytes: int, notes: Notes) -> None:
        for each in tokens:
            self._tokens.write(np.ascontiguousarray(each, dtype=self._encoder.dtype).data)
        written = self.progress.num_tokens + sum(map(len, tokens))
        file = self.progress.file
        self.progress = PreparationProgress(
            file=file, place=place, num_tokens=written, input_bytes=input_bytes, notes=deepcopy(notes)
        )
        if time.monotonic() - self._saved > SAVE_SECONDS:
            self.save()

    def end_file(self, input_bytes: int) -> None:
        num_tokens = self.progress.num_tokens
        self._ends.write(np.array([num_tokens], dtype="<i8").tobytes())
        self.progress = PreparationProgress(
            file=self.progress.file + 1, num_tokens=num_tokens, input_bytes=input_bytes, notes=self.progress.notes
        )

    def save(self) -> None:
        for file in (self._tokens, self._ends):
            file.flush()
            os.fsync(file.fileno())
        write_atomically(self._folder / PROGRESS, self.progress.model_dump_json())
        self._saved = time.monotonic()

    def finish(self, sources: tuple[str, ...]) -> None:
        """Writes the manifest, without which the folder is never read. ``sources`` are those of the inputs."""
        self.save()
        manifest = TokenManifest(
            dtype=self._encoder.dtype,
            num_tokens=self.progress.num_tokens,
            unit=self._encoder.unit,
            vocabulary_size=self._encoder.vocabulary_size,
            tokenizer=self._encoder.tokenizer,
            sha256={TOKENS: sha256_of_file(self._folder / TOKENS), ENDS: sha256_of_file(self._folder / ENDS)},
            sources=sources,
            input_bytes=self.progress.input_bytes,
        )
        write_atomically(self._folder / MANIFEST, json.dumps(versions.TOKENS.stamp | manifest.model_dump()))


def _progress_of_same_plan(folder: Path, plan: dict[str, Any]) -> PreparationProgress:
    """Returns the progress in a folder that was begun; refuses one that cannot be continued with ``plan``."""
    path = folder / RECIPE
    try:
        stored = dict(json.loads(path.read_bytes()))
    except (ValueError, TypeError):
        raise UserError(f"{path} is damaged: remove {folder} and begin again") from None
    _refuse_other_plan(folder, versions.PREPARATION.upgraded(stored, path), plan)
    progress = _read_progress(folder / PROGRESS)
    if versions.PREPARATION.version_of(stored, path) == 1:
        migration("preparation_1").refuse_misread(folder, plan, progress)
        write_atomically(path, json.dumps(plan | versions.PREPARATION.stamp))
    return progress


def _read_progress(path: Path) -> PreparationProgress:
    try:
        return PreparationProgress.model_validate_json(path.read_text()) if path.exists() else PreparationProgress()
    except ValueError:
        raise UserError(f"{path} is damaged: remove {path.parent} and begin again") from None


def _refuse_other_plan(folder: Path, old: dict[str, Any], new: dict[str, Any]) -> None:
    for key, value in new.items():
        if key != "inputs" and old.get(key) != value:
            raise UserError(f"{folder} was begun with {key} {old.get(key)!r}, not {value!r}: name another --output, or remove it")
    before, after = old["inputs"], new["inputs"]
    if list(before.items()) != list(after.items()):
        changed = next((name for name in before | after if before.get(name) != after.get(name)), "their order")
        raise UserError(f"the files have changed since {folder} was begun ({changed}): remove it and begin again")
