"""Opens a file of data, whatever its compression and encoding. Both are detected from the first bytes, not from the name."""

import bz2
import codecs
import gzip
import io
import lzma
import re
import zlib
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path, PurePath
from typing import Any, NamedTuple

from disttrain.tasks.huggingface_files import import_extra

COMPRESSED = (".gz", ".gzip", ".bz2", ".xz", ".zst", ".zstd")
HEAD_BYTES = 512
BYTE_ORDER_MARKS = {  # UTF-32's begins like UTF-16's, so it comes first
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
FOREIGN = {
    rb"PK\x03\x04": "a zip archive, or a file of Excel or Word: unpack it, or save it as CSV or text",
    rb"\xd0\xcf\x11\xe0": "a file of Excel or Word: save it as CSV or text",
    rb".{257}ustar[\x00 ]": "a tar archive: unpack it, and name its folder",
    rb"7z\xbc\xaf|Rar!\x1a": "an archive: unpack it, and name its folder",
    rb"\x04\x22\x4d\x18": "compressed with lz4: unpack it",
    rb"\x1f\x8b\x08": "compressed twice: unpack it",
    rb"%PDF-\d": "a PDF: extract its text",
    rb"\x89PNG|\xff\xd8\xff": "an image, not text",
    rb"\x93NUMPY": "an array of numpy: load it in a function of yours, with data.name=import",
    rb"SQLite format 3\x00": "a database: export its table as CSV or JSON lines",
    rb"\x80[\x04\x05]\x95": "a pickle, which is never loaded: save it as JSON lines",
    rb"version https://git-lfs\.": "a pointer of Git LFS, not the data: run `git lfs pull`",
}
"""Patterns of the first bytes of files that are not text, and what to do with them."""


class Content(NamedTuple):
    """An open file of data."""

    stream: io.BufferedReader
    """The bytes of the file, unpacked. UTF-16 and UTF-32 are converted to UTF-8 with LF line ends, and a BOM is left out."""
    start: int
    """The number of bytes that were left out before ``stream``."""
    file: io.BufferedReader
    """The file as it is on disk, whose position tells how much has been read."""


def without_compression(name: str) -> str:
    """Returns ``name`` without a suffix such as .gz."""
    stem, dot, ending = name.rpartition(".")
    return stem if stem and f"{dot}{ending.lower()}" in COMPRESSED else name


def suffix_of(name: str) -> str:
    """Returns the suffix that tells the format, in lower case: .jsonl for Part.JSONL.gz."""
    return PurePath(without_compression(name)).suffix.lower()


@contextmanager
def opened(path: Path) -> Iterator[Content]:
    """Opens a file. Any error in reading it becomes a ValueError with the file's name and the cause."""
    try:
        with ExitStack() as stack:
            file = stack.enter_context(path.open("rb"))
            stream = stack.enter_context(_unpacked(file, path))
            head = stream.peek(HEAD_BYTES)[:HEAD_BYTES]
            for pattern, what in FOREIGN.items():
                if re.match(pattern, head, re.DOTALL):
                    raise ValueError(f"{path} is {what}")
            if encoding := _wide_encoding(head):
                stream = io.BufferedReader(_Recoded(io.TextIOWrapper(stream, encoding), path))
            mark = stream.read(3) if head.startswith(codecs.BOM_UTF8) else b""
            yield Content(stream, len(mark), file)
    except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
        if isinstance(error, OSError) and error.strerror:
            raise ValueError(f"cannot read {path}: {error.strerror}") from error
        raise ValueError(f"{path} is damaged, or cut short: copy or download it again ({error})") from error


def _unpacked(file: io.BufferedReader, path: Path) -> io.BufferedReader:
    head = file.peek(HEAD_BYTES)
    stream: Any
    if head.startswith(b"\x1f\x8b\x08"):
        stream = gzip.GzipFile(fileobj=file)
    elif re.match(rb"BZh[1-9](1AY&SY|\x17rE8P)", head):
        stream = bz2.BZ2File(file)
    elif head.startswith(b"\xfd7zXZ\x00"):
        stream = lzma.LZMAFile(file)  # noqa: SIM115
    elif re.match(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", head):
        pyarrow = import_extra("pyarrow", f"{path}, which is compressed with zstd,")
        stream = pyarrow.CompressedInputStream(file, "zstd")
    else:
        return file
    return io.BufferedReader(stream)


def _wide_encoding(head: bytes) -> str | None:
    """Returns the encoding of UTF-16 or UTF-32: by the BOM, or else by the zero bytes in their Latin letters."""
    for mark, encoding in BYTE_ORDER_MARKS.items():
        if head.startswith(mark):
            return encoding
    if len(head) < 8:
        return None
    for encoding, zeros, letters in (
        ("utf-32-le", head[2::4] + head[3::4], head[::4]),
        ("utf-32-be", head[::4] + head[1::4], head[3::4]),
        ("utf-16-le", head[1::2], head[::2]),
        ("utf-16-be", head[::2], head[1::2]),
    ):
        if zeros.count(0) > 0.6 * len(zeros) and letters.count(0) < 0.05 * len(letters):
            return encoding
    return None


class _Recoded(io.RawIOBase):
    """A binary stream that re-encodes a text stream as UTF-8."""

    def __init__(self, text: io.TextIOWrapper, path: Path) -> None:
        self._text = text
        self._path = path
        self._rest = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        try:
            ready = self._rest or self._text.read(len(buffer)).encode()
        except UnicodeError:
            kind = self._text.encoding.upper()
            raise ValueError(f"{self._path} is not UTF-8 text, nor whole as {kind}, as which it begins: save it again") from None
        size = min(len(buffer), len(ready))
        buffer[:size] = ready[:size]
        self._rest = ready[size:]
        return size
