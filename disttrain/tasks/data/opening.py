"""Opens a file of data. Its name tells the compression."""

import bz2
import gzip
import io
import json
import lzma
import shlex
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path, PurePath
from typing import Any, NamedTuple

from disttrain.tasks.huggingface_files import import_extra


def _open_zstd(file: io.BufferedReader) -> Any:
    return import_extra("pyarrow", f"{file.name}, which is compressed with zstd,").CompressedInputStream(file, "zstd")


UNPACKERS: Mapping[str, Callable[[io.BufferedReader], Any]] = {
    ".gz": gzip.open,
    ".gzip": gzip.open,
    ".bz2": bz2.open,
    ".xz": lzma.open,
    ".zst": _open_zstd,
    ".zstd": _open_zstd,
}
HEAD_BYTES = 4096


class Content(NamedTuple):
    """An open file of data."""

    stream: io.BufferedReader
    """The bytes of the file, unpacked."""
    encoding: str
    file: io.BufferedReader
    """The file as it is on disk, whose position tells how much has been read."""

    @property
    def is_utf8(self) -> bool:
        return self.encoding.startswith("utf-8")

    @property
    def start(self) -> int:
        """The bytes of a byte order mark in UTF-8. They count in the places that an unfinished preparation stores."""
        return 3 if self.encoding == "utf-8-sig" else 0


def without_compression(name: str) -> str:
    """Returns ``name`` without a suffix such as .gz."""
    stem, dot, ending = name.rpartition(".")
    return stem if stem and f"{dot}{ending.lower()}" in UNPACKERS else name


def suffix_of(name: str) -> str:
    """Returns the suffix that tells the format, in lower case: .jsonl for Part.JSONL.gz."""
    return PurePath(without_compression(name)).suffix.lower()


def for_shell(path: Path) -> str:
    return shlex.quote(str(path))


@contextmanager
def opened(path: Path) -> Iterator[Content]:
    """Opens a file of text. Any error in reading it becomes a ValueError with the file's name and the cause."""
    unpack = UNPACKERS.get(path.suffix.lower())
    try:
        with path.open("rb") as file, io.BufferedReader(unpack(file)) if unpack else file as stream:
            head = stream.peek(HEAD_BYTES)[:HEAD_BYTES]
            content = Content(stream, json.detect_encoding(head), file)  # UTF-8, UTF-16 or UTF-32, for any text
            _refuse_other_than_text(path, head.decode(content.encoding, "replace")[:-1])  # the last character may be cut
            yield content
    except UnicodeError as error:
        raise ValueError(f"{path} is not UTF-8 text, nor whole as UTF-16 or UTF-32: save it again ({error})") from None
    except (OSError, EOFError, zlib.error, lzma.LZMAError) as error:
        if isinstance(error, OSError) and error.strerror:
            raise ValueError(f"cannot read {path}: {error.strerror}") from error
        raise ValueError(f"{path} is damaged, cut short, or not compressed as its name says ({error}): copy it again, or give "
                         f"it the suffix of what `file {for_shell(path)}` finds") from error  # fmt: skip


def _refuse_other_than_text(path: Path, head: str) -> None:
    """Any bytes would pass for a text to train on, so this refuses the files that are something else."""
    if head.startswith("version https://git-lfs."):
        raise ValueError(f"{path} is a pointer of Git LFS, not the data: run `git lfs pull`")
    if ("\0" in head and "\ufffd" in head) or suffix_of(path.name) == ".tar":
        raise ValueError(f"{path} is not text; `file {for_shell(path)}` tells what it is. Add .gz, .bz2, .xz, .zst or .parquet "
                         "to the name of such a file, unpack an archive, and save anything else as text or CSV")  # fmt: skip
