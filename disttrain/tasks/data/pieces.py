"""Reads the text of a file in pieces: a text file is one document, and a file of rows has a document in each row."""

import codecs
import io
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from disttrain.core.errors import UserError
from disttrain.tasks.data.notes import Notes
from disttrain.tasks.data.opening import opened
from disttrain.tasks.data.rows import kind_of, read_rows

PIECE_BYTES = 2**17
"""A text is cut at the first line break after this many bytes."""
LONGEST_BYTES = 2**22
"""A text without line breaks is cut after this many bytes. A tokenizer needs 150 times a text's size in memory."""


class TextPiece(NamedTuple):
    text: bytes
    """UTF-8, unless the file is in an encoding that cannot be recognised."""
    next: int
    """The place at which the next piece begins: a byte of the unpacked file, or a row of a table."""
    ends: bool
    """Whether a document ends with this piece."""
    progress: int
    """Bytes of the file read up to the end of this piece; may be approximate."""


def read_pieces(path: Path, field: str, place: int, notes: Notes | None = None, setting: str = "--field") -> Iterator[TextPiece]:
    """Yields the pieces of a file from ``place`` on, which is 0 or some piece's ``next``.

    The text of a row is in its column ``field``, which the user sets by ``setting``. With an empty ``field``, JSON and CSV are
    plain text. Raises ValueError, with the file and the line, if it cannot be read.
    """
    notes = Notes() if notes is None else notes
    kind = kind_of(path)
    if kind is None or (not field and kind in ("json", "csv")):
        return _text(path, place, notes)
    return _rows(path, field, place, notes, setting)


def _rows(path: Path, field: str, place: int, notes: Notes, setting: str) -> Iterator[TextPiece]:
    for row in read_rows(path, place, only=field):
        if not row.has(field):
            raise UserError(f"{row.place} has no column {field!r} ({setting}); {row.contents}")
        text = row.get(field)
        if text is not None and not isinstance(text, str):
            raise UserError(f"{row.place}: {field!r} is a {type(text).__name__}, not a text")
        if not text:
            notes.add("row", "dropped as empty", row.place)
        yield TextPiece((text or "").encode("utf-8", "surrogatepass"), row.next, bool(text), row.progress)


def _text(path: Path, place: int, notes: Notes) -> Iterator[TextPiece]:
    """Cuts a text after line breaks, so that no word is cut."""
    with opened(path) as content:
        stream = content.stream
        if not content.is_utf8:
            recoded = io.TextIOWrapper(stream, content.encoding)  # with LF line ends
            stream = io.BufferedReader(io.BytesIO(recoded.read().encode()))
        carried = b""  # the beginning of a character that did not fit into the last piece
        place = max(place, content.start)  # after a byte order mark
        _skip(stream, place)
        while text := carried + stream.read(max(0, PIECE_BYTES - len(carried))):
            if not text.endswith(b"\n"):
                text += stream.readline(LONGEST_BYTES - len(text))
            ends = not stream.peek(1)
            # An incomplete character at the end goes to the next piece, unless this piece would then be empty.
            whole = len(text) if ends else len(text) - _cut_bytes(text) or len(text)
            carried = text[whole:]
            place += whole
            _note_encoding_problems(text[:whole], path, notes)
            yield TextPiece(text[:whole], place, ends, place if stream is content.file else content.file.tell())


def _skip(stream: io.BufferedReader, size: int) -> None:
    if stream.seekable():
        stream.seek(size)
        return
    while size and (skipped := stream.read(min(size, LONGEST_BYTES))):
        size -= len(skipped)


def _cut_bytes(text: bytes) -> int:
    """The number of bytes at the end that are the beginning of a UTF-8 character."""
    decoder = codecs.getincrementaldecoder("utf-8")("ignore")
    decoder.decode(text[-3:])
    return len(decoder.getstate()[0])


def _note_encoding_problems(text: bytes, path: Path, notes: Notes) -> None:
    if b"\r" in text:
        notes.add("file", "read with CR or CRLF line ends, which are kept", str(path))
    try:
        text.decode()
    except UnicodeDecodeError:
        notes.add("file", "not UTF-8 (perhaps Latin-1), and taken byte for byte", str(path))
