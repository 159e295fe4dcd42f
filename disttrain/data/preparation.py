"""``disttrain data prepare``: encodes text to tokens piece by piece. If it is interrupted, the same command resumes it.

It may be killed at any moment: the output is files that only grow, and a small file with the progress. The result is bitwise
identical to that of an uninterrupted run, because where pieces begin depends only on the file.
"""

import codecs
import importlib
import json
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from itertools import chain, islice
from pathlib import Path
from typing import IO, Any, NamedTuple

import numpy as np
from rich.filesize import decimal
from rich.progress import BarColumn, DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn

from disttrain.component import Config, UserError, users_mistakes
from disttrain.data.base import Tokens
from disttrain.data.documents import BYTES, Document, Encoder, copy_tokenizer, documents_at, load_encoder
from disttrain.data.prepared import ENDS, MANIFEST, PLAN, TOKENS, Manifest, read_manifest, sha256_of_file
from disttrain.process.shutdown import DONE, STOPPED
from disttrain.recording.output import write_atomically

PIECE_BYTES = 2**17
"""A text is cut at the first line break after this many bytes."""
LONGEST_BYTES = 2**22
"""A text without line breaks is cut after this many bytes; a tokenizer needs 150 times as much memory."""
LONGEST_LINE = 2**26
ROWS = 256


class Piece(NamedTuple):
    text: bytes
    """UTF-8, unless the tokens are bytes."""
    next: int
    """The place at which the next piece begins: a byte of the file, or a row of a table."""
    ends: bool
    progress: int
    """Bytes of the file read up to the end of this piece; may be approximate."""


def find_inputs(paths: Sequence[str], suffixes: Sequence[str]) -> list[Document]:
    """Finds the files that ``paths`` name, as :func:`documents_at` does. A data set saved by `datasets` is one input."""
    return documents_at([_only_split(Path(path)) for path in paths], suffixes, lambda path: path.is_file() or _is_saved(path))


def _is_saved(path: Path) -> bool:
    return (path / "state.json").is_file()


def _only_split(path: Path) -> str:
    """The path of the only split, if ``path`` is a folder of splits saved by `datasets`; else ``path`` itself."""
    if not (path / "dataset_dict.json").is_file():
        return str(path)
    splits = sorted(filter(_is_saved, path.iterdir()))
    if len(splits) != 1:
        names = ", ".join(each.name for each in splits)
        raise ValueError(f"{path} holds the splits {names}: name one of them, such as {splits[0]}")
    return str(splits[0])


def size_of(path: Path) -> int:
    return path.stat().st_size if path.is_file() else sum(each.stat().st_size for each in path.glob("*.arrow"))


def read_pieces(path: Path, field: str, place: int) -> Iterator[Piece]:
    """Yields the pieces of an input from ``place`` on, which is 0 or some piece's ``next``.

    The text is in the column or JSON field ``field``, if the input has such. Raises ValueError, with the file and the place, if
    it cannot be read.
    """
    if path.suffix.lower() in (".jsonl", ".ndjson"):
        return _json_lines(path, field, place)
    return _rows(path, field, place) if path.is_dir() or path.suffix.lower() == ".parquet" else _text(path, place)


def _text(path: Path, place: int) -> Iterator[Piece]:
    """Cuts a text after line breaks, so that no word is cut."""
    total = size_of(path)
    with path.open("rb") as file:
        while place < total:
            file.seek(place)
            text = file.read(PIECE_BYTES)
            if not text.endswith(b"\n"):
                text += file.readline(LONGEST_BYTES - PIECE_BYTES)
            if not text:
                raise ValueError(f"{path} ends at byte {place}, but had {total} when this began")
            if not text.endswith(b"\n") and place + len(text) < total:
                text = text[: -_cut_bytes(text) or None] or text
            place += len(text)
            yield Piece(text, place, place >= total, place)


def _cut_bytes(text: bytes) -> int:
    """The number of bytes at the end that are the beginning of a UTF-8 character."""
    decoder = codecs.getincrementaldecoder("utf-8")("ignore")
    decoder.decode(text[-3:])
    return len(decoder.getstate()[0])


def _json_lines(path: Path, field: str, place: int) -> Iterator[Piece]:
    """Yields one document per line; empty lines are left out."""
    with path.open("rb") as file:
        file.seek(place)
        while line := file.readline(LONGEST_LINE):
            where = f"{path}, byte {place}"
            if len(line) == LONGEST_LINE:
                raise ValueError(f"{where}: a line of more than {LONGEST_LINE} bytes")
            try:
                text = json.loads(line)[field] if line.strip() else None
            except (ValueError, RecursionError) as error:
                raise ValueError(f"{where}: not a line of JSON: {error}") from None
            except (KeyError, TypeError, IndexError):
                raise ValueError(f"{where}: not an object with the field {field!r} (--field)") from None
            place += len(line)
            yield _document(text, place, place, where, field)


def _rows(path: Path, field: str, place: int) -> Iterator[Piece]:
    """Yields one document per row of a Parquet file or a saved data set. Both need the extra ``hf``."""
    size = size_of(path)
    try:
        columns, num_rows, texts = _open_saved(path, field) if path.is_dir() else _open_parquet(path, field)
        if field not in columns:
            raise UserError(f"{path} has no column {field!r} (--field); it has {', '.join(columns)}")
        for row, text in enumerate(islice(texts, place, None), place):
            yield _document(text, row + 1, size * (row + 1) // num_rows, f"{path}, row {row}", field)
    except UserError:
        raise
    except Exception as error:  # the libraries' errors have no common base class
        raise ValueError(f"{path} is damaged: {error}") from None


def _open_parquet(path: Path, field: str) -> tuple[list[str], int, Iterator[Any]]:
    file = _import("pyarrow.parquet").ParquetFile(path)
    batches = (batch.column(0).to_pylist() for batch in file.iter_batches(ROWS, columns=[field]))
    return file.schema_arrow.names, file.metadata.num_rows, chain.from_iterable(batches)


def _open_saved(path: Path, field: str) -> tuple[list[str], int, Iterator[Any]]:
    table = _import("datasets").load_from_disk(str(path), keep_in_memory=False)
    batches = (table[first : first + ROWS][field] for first in range(0, len(table), ROWS))
    return table.column_names, len(table), chain.from_iterable(batches)


def _import(module: str) -> Any:
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise UserError(f"{module} is needed to read this ({error}): pip install '.[hf]' in your clone of disttrain") from None


def _document(text: Any, next_place: int, progress: int, where: str, field: str) -> Piece:
    if text is not None and not isinstance(text, str):
        raise UserError(f"{where}: {field!r} is a {type(text).__name__}, not a text")
    return Piece((text or "").encode("utf-8", "surrogatepass"), next_place, bool(text), progress)


BATCH_BYTES = 2**20
"""Bytes of text encoded at a time: the tokenizer encodes them in parallel, and needs about 150 bytes of memory for each."""
DEFAULT_SUFFIXES = (".txt", ".md", ".rst", ".jsonl", ".ndjson", ".parquet")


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
        inputs = find_inputs(paths, suffixes)
        encoder = load_encoder(tokenizer, separator)
        if (output / MANIFEST).is_file():
            return _already_done(output, encoder, inputs)
        facts = {str(each.path): [each.source, size_of(each.path), each.path.stat().st_mtime_ns] for each in inputs}
        plan = {"tokenizer": encoder.tokenizer, "separator": encoder.separator.tolist(), "field": field, "inputs": facts}
        with closing(Writer(output, plan, encoder)) as writer:
            if writer.progress.input_bytes:
                print(f"continuing after {decimal(writer.progress.input_bytes)}", flush=True)
            if not _encode_all(inputs, field, encoder, writer, stop):
                print("stopped; the same command goes on from here", flush=True)
                return STOPPED
            if not writer.progress.num_tokens:
                raise ValueError(f"all files are empty ({len(inputs)} in all, the first is {inputs[0].path})")
            if tokenizer != BYTES:
                copy_tokenizer(tokenizer, output)
            writer.finish(tuple(each.source for each in inputs))
        for name in (PLAN, PROGRESS):  # only an unfinished folder needs them
            (output / name).unlink(missing_ok=True)
    print(f"{output}: {writer.progress.num_tokens:,} {encoder.unit}s of {len(inputs)} files", flush=True)
    return DONE


def _already_done(output: Path, encoder: Encoder, inputs: list[Document]) -> int:
    manifest = read_manifest(output)
    asked = (encoder.tokenizer, tuple(each.source for each in inputs), sum(size_of(each.path) for each in inputs))
    if (manifest.tokenizer, manifest.sources, manifest.input_bytes) != asked:
        raise UserError(f"{output} holds other prepared data: name another --output, or remove it")
    print(f"{output} is finished already: {manifest.num_tokens:,} {manifest.unit}s", flush=True)
    return DONE


def _encode_all(inputs: list[Document], field: str, encoder: Encoder, writer: "Writer", stop: Callable[[], bool]) -> bool:
    sizes = [size_of(each.path) for each in inputs]
    done = sum(sizes[: writer.progress.file])
    with Progress(BarColumn(), DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn()) as bar:
        task = bar.add_task("", total=sum(sizes), completed=writer.progress.input_bytes)
        for number in range(writer.progress.file, len(inputs)):
            path = inputs[number].path
            for batch in _batches(read_pieces(path, field, writer.progress.place)):
                if stop():
                    return False
                writer.write(_encode(encoder, batch, path), batch[-1].next, done + batch[-1].progress)
                bar.update(task, completed=writer.progress.input_bytes)
            done += sizes[number]
            writer.end_file(done)
    return True


def _batches(pieces: Iterator[Piece]) -> Iterator[list[Piece]]:
    batch, size = list[Piece](), 0
    for piece in pieces:
        batch.append(piece)
        size += len(piece.text)
        if size >= BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch


def _encode(encoder: Encoder, batch: list[Piece], path: Path) -> list[Tokens]:
    """Returns the tokens of each piece, and the separator's after each document."""
    try:
        encoded = encoder.encode([piece.text for piece in batch])
    except ValueError as error:
        raise ValueError(f"cannot encode {path}, before {batch[-1].next}: {error}") from error
    return [part for piece, tokens in zip(batch, encoded, strict=True) for part in (tokens, encoder.separator)[: 1 + piece.ends]]


PROGRESS = "progress.json"
SAVE_SECONDS = 2.0
"""Interval between saves of the progress: a killed preparation loses no more work than this."""


class Place(Config):
    file: int = 0
    """The number of the input that is being read."""
    place: int = 0
    """The place in this input at which the next piece begins."""
    num_tokens: int = 0
    input_bytes: int = 0


class Writer:
    """Writes tokens into ``folder``, and records the ``progress``; continues where an interrupted preparation ended.

    The ``plan`` is everything that decides the tokens. A folder that was begun with a different plan is refused.
    """

    def __init__(self, folder: Path, plan: dict[str, Any], encoder: Encoder) -> None:
        self._folder, self._encoder, self.progress = folder, encoder, Place()
        try:
            folder.mkdir(parents=True, exist_ok=True)
            if (folder / PLAN).is_file():
                _refuse_other_plan(folder, json.loads((folder / PLAN).read_text()), plan)
                self.progress = _read_progress(folder / PROGRESS)
            elif any(folder.iterdir()):
                raise UserError(f"{folder} is not empty: name another --output")
            else:
                write_atomically(folder / PLAN, json.dumps(plan))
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

    def write(self, tokens: Sequence[Tokens], place: int, input_bytes: int) -> None:
        for each in tokens:
            self._tokens.write(np.ascontiguousarray(each, dtype=self._encoder.dtype).data)
        written = self.progress.num_tokens + sum(map(len, tokens))
        self.progress = Place(file=self.progress.file, place=place, num_tokens=written, input_bytes=input_bytes)
        if time.monotonic() - self._saved > SAVE_SECONDS:
            self.save()

    def end_file(self, input_bytes: int) -> None:
        num_tokens = self.progress.num_tokens
        self._ends.write(np.array([num_tokens], dtype="<i8").tobytes())
        self.progress = Place(file=self.progress.file + 1, num_tokens=num_tokens, input_bytes=input_bytes)

    def save(self) -> None:
        for file in (self._tokens, self._ends):
            file.flush()
            os.fsync(file.fileno())
        write_atomically(self._folder / PROGRESS, self.progress.model_dump_json())
        self._saved = time.monotonic()

    def finish(self, sources: tuple[str, ...]) -> None:
        """Completes the folder, by its manifest: without one, it is never read. ``sources`` are those of the inputs."""
        self.save()
        manifest = Manifest(
            dtype=self._encoder.dtype,
            num_tokens=self.progress.num_tokens,
            unit=self._encoder.unit,
            vocabulary_size=self._encoder.vocabulary_size,
            tokenizer=self._encoder.tokenizer,
            sha256={TOKENS: sha256_of_file(self._folder / TOKENS), ENDS: sha256_of_file(self._folder / ENDS)},
            sources=sources,
            input_bytes=self.progress.input_bytes,
        )
        write_atomically(self._folder / MANIFEST, manifest.model_dump_json())


def _read_progress(path: Path) -> Place:
    try:
        return Place.model_validate_json(path.read_text()) if path.exists() else Place()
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
