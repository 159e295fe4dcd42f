"""Reads the rows of a file one by one: JSON lines, other JSON, CSV, TSV, Parquet, Arrow, or a data set that ``datasets`` saved.

Memory does not grow with the file, except that a Parquet file inside a compressed one, such as .gz, is unpacked into memory. An
unreadable row raises a ValueError with the file, the line and the cause. `datasets` is used only for its own formats. For the
others it takes two to five times as long and twice the memory, and it names no line.
"""

import csv
import io
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeAlias, TypeVar

from disttrain.tasks.data.json_shapes import columns_of, is_row_with_id, is_unlinked_turn, may_be_a_turn
from disttrain.tasks.data.opening import Content, opened, suffix_of
from disttrain.tasks.huggingface_files import import_extra

Kind: TypeAlias = Literal["json", "csv", "parquet", "arrow"]
KINDS: Mapping[str, Kind] = {
    **dict.fromkeys((".jsonl", ".ndjson", ".json"), "json"),
    **dict.fromkeys((".csv", ".tsv"), "csv"),
    ".parquet": "parquet",
    ".arrow": "arrow",
}
Layout: TypeAlias = Literal["lines", "values", "items", "members"]
"""What the rows of a JSON file are: its lines, the values that follow each other, the items of arrays, or an object's members."""
Entry = TypeVar("Entry")
MOST_COLUMNS = 100
"""An object with more members, all of which look like rows, is no row itself."""
LONGEST_ROW = 2**26
"""Characters in a row; a longer one is refused."""
CHUNK = 2**16
ROWS = 256
"""Rows of Parquet or Arrow that are read at a time."""
DELIMITERS = ",\t;|"
UNDECODED = re.compile("[\udc80-\udcff]")
NOT_BLANK = re.compile(r"[^ \t\r\n]")


class FileRow(NamedTuple):
    place: str
    """The file, and the line or row, for messages."""
    values: dict[str, Any]
    """The values by their columns; empty if a JSON value is neither an object nor a list of turns."""
    next: int
    """The ``start`` from which :func:`read_rows` yields the rows after this one: a byte offset in JSON lines, else a count."""
    progress: int
    """About how many bytes of the file have been read."""
    typed: bool = True
    """False if the format has only strings, as CSV."""
    pads_objects: bool = False
    """True if the format gives each object the keys of all others in its column, with null values, as Parquet does."""

    def has(self, name: str) -> bool:
        return column_named(name, self.values) is not None

    def get(self, name: str) -> Any:
        """Returns the value in a column, or None."""
        column = column_named(name, self.values)
        return None if column is None else self.values[column]

    @property
    def contents(self) -> str:
        """A clause that lists the columns, for the message that one is missing."""
        names = ", ".join(name[:40] for name in islice(self.values, 12))
        if not self.typed:
            return f"it has {names}, by the first line of the file, which must be the header"
        return f"it has {names}" if names else "it is not an object with named values"


def column_named(name: str, columns: Iterable[str]) -> str | None:
    """Returns the column of that name. If there is none, letter case and spaces around it do not count."""
    if name in columns:
        return name
    wanted = name.casefold()
    return next((column for column in columns if column.strip().casefold() == wanted), None)


def is_saved(path: Path) -> bool:
    """Whether ``path`` is a folder that ``Dataset.save_to_disk`` has written."""
    return (path / "state.json").is_file() and any(path.glob("*.arrow"))


def files_of(path: Path) -> list[Path]:
    """Returns the file itself, or those that hold the rows of a saved data set."""
    return sorted(path.glob("*.arrow")) if path.is_dir() else [path]


def size_of(path: Path) -> int:
    return sum(file.stat().st_size for file in files_of(path))


def kind_of(path: Path) -> Kind | None:
    """Returns the format of a file of rows, by its name or its first bytes; None for any other file."""
    if path.is_dir():
        return "arrow"
    with opened(path) as content:
        # The byte 0x15 begins Parquet's first page header. It tells Parquet from a text that begins with PAR1.
        return "parquet" if content.stream.read(5) == b"PAR1\x15" else KINDS.get(suffix_of(path.name))


def read_rows(path: Path, start: int = 0, only: str | None = None) -> Iterator[FileRow]:
    """Yields the rows from ``start`` on, which is 0 or some row's ``next``. Columns other than ``only`` may be left out.

    A file whose name does not tell its format is JSON if it begins like JSON, else a table.
    """
    kind = kind_of(path)
    if kind in ("parquet", "arrow"):
        return islice(_columnar_rows(path, kind, only), start, None)
    with opened(path) as content:
        head = content.stream.read(CHUNK).lstrip()
    if kind == "csv" or (kind is None and not head.startswith((b"{", b"["))):
        return islice(_table_rows(path), start, None)
    layout = _json_layout(path, head, may_hold_conversations=only is None)
    if layout == "lines":
        return _json_lines(path, start)
    return islice(_json_values(path, layout), start, None)


def _json_layout(path: Path, head: bytes, may_hold_conversations: bool) -> Layout:
    """Finds out how a JSON file holds its rows, from its first value. A fault there is left for the reader, which names it."""
    with opened(path) as content, suppress(ValueError):
        scanner = _JsonScanner(_text(content, None), path)
        if head.startswith(b"{") and scanner.holds_rows_with_ids():
            return "members"
        if head.startswith(b"[") and may_hold_conversations and scanner.holds_conversations():
            return "lines" if head.splitlines()[0].rstrip().endswith(b"]") else "values"
    return "items" if re.match(rb"\[|\{[ \t]*[\r\n]", head) else "lines"


def _text(content: Content, newline: str | None) -> io.TextIOWrapper:
    """The file as text. Bytes that are not UTF-8 stay in it as :data:`UNDECODED`, so that their line can be named."""
    return io.TextIOWrapper(content.stream, "utf-8", "surrogateescape", newline)


def _refuse_undecoded(text: str, path: Path, first_line: int) -> None:
    if not text.isascii() and (found := UNDECODED.search(text)):
        line = first_line + text.count("\n", 0, found.start())
        byte = ord(found[0]) - 0xDC00
        raise ValueError(f"{path}, line {line} is not UTF-8 text (it has the byte {byte:#x}, as in Latin-1): save it as UTF-8")


def _lines(content: Content, path: Path, newline: str | None) -> Iterator[str]:
    text = _text(content, newline)
    for number, line in enumerate(iter(lambda: text.readline(LONGEST_ROW), ""), 1):
        if len(line) == LONGEST_ROW:
            raise ValueError(f"{path}, line {number} has more than {LONGEST_ROW:,} characters: divide it into several rows")
        _refuse_undecoded(line, path, number)
        yield line
    text.detach()


def _json_lines(path: Path, start: int) -> Iterator[FileRow]:
    with opened(path) as content:
        end = content.start  # after a BOM
        for number, line in enumerate(_lines(content, path, newline=""), 1):
            end += len(line.encode())
            written = line.lstrip("\ufeff").rstrip()  # files that were joined have a BOM each
            if end <= start or not written:
                continue
            try:
                value = json.loads(written)
            except (ValueError, RecursionError) as error:
                fault = f"{error.msg}: column {error.colno}" if isinstance(error, json.JSONDecodeError) else error
                raise ValueError(f"{path}, line {number} is not JSON: {fault}{_likely_cause(written)}") from None
            yield FileRow(f"{path}, line {number}", columns_of(value), end, content.file.tell())


def _likely_cause(line: str) -> str:
    """Returns a clause that says why a line is not JSON, if it has one of the usual faults."""
    causes = {
        r"\s*```": "remove Markdown's fences",
        r"\s*(#|//|/\*)": "JSON has no comments",
        r"\s*\{\s*'": "JSON needs double quotes, as json.dumps() writes them",
        r".*,\s*[\]}]?$": "remove the last comma",
        r"\s*[^\s{\[]": "each line must be an object; if this is a table, name the file .csv",
        r".*[^}]$": "a row must be whole, and on one line",
    }
    return next((f" ({cause})" for pattern, cause in causes.items() if re.match(pattern, line)), "")


def _json_values(path: Path, layout: Layout) -> Iterator[FileRow]:
    """Yields rows that may have several lines each, or share one."""
    with opened(path) as content:
        for number, (line, value) in enumerate(_JsonScanner(_text(content, None), path).values(layout), 1):
            yield FileRow(f"{path}, line {line} (row {number})", columns_of(value), number, content.file.tell())


class _JsonScanner:
    """Parses a long JSON text one value at a time, which the module ``json`` cannot do by itself."""

    def __init__(self, text: io.TextIOWrapper, path: Path) -> None:
        self._text = text
        self._path = path
        self._buffer = ""
        self._position = 0
        self._line = 1
        self._decoder = json.JSONDecoder()

    def values(self, layout: Layout) -> Iterator[tuple[int, Any]]:
        """Yields each row with the line on which it begins."""
        while mark := self._next_character():
            if mark == "[" and layout == "items":
                yield from self._entries("]", self._value)
            elif mark == "{" and layout == "members":
                yield from ((line, value) for line, _, value in self._entries("}", self._member))
            else:
                yield self._value()

    def holds_rows_with_ids(self) -> bool:
        """Whether the text is one object, whose keys are the ids of its rows. It must begin with an object."""
        self._next_character()
        count = 0
        for count, (_, key, value) in enumerate(self._entries("}", self._member), 1):
            if count > MOST_COLUMNS:
                return True
            if not is_row_with_id(key, value) and (value or count == 1):  # an empty row is dropped or refused by itself
                return False
        return count > 0 and not self._next_character()

    def holds_conversations(self) -> bool:
        """Whether the text begins with a list of turns, and goes on. A single array holds rows, even if they are messages."""
        while self._next_character() == "[":
            are_whole = set[bool]()
            for _, item in self._entries("]", self._value):
                if not may_be_a_turn(item):
                    return False
                are_whole.add(is_unlinked_turn(item))
            if are_whole:
                return any(are_whole) and bool(self._next_character())
        return False

    def _entries(self, end: str, read: Callable[[], Entry]) -> Iterator[Entry]:
        """Yields the entries of the array or object that begins here, until its ``end``."""
        self._advance(self._position + 1)
        while self._next_character() != end:
            yield read()
            mark = self._next_character()
            if mark not in (",", end):
                cut_short = f"the file ends inside its {'array' if end == ']' else 'object'}, so it may be cut short"
                raise self._not_json(f"Expecting ',' or '{end}'" if mark else cut_short)
            self._advance(self._position + (mark == ","))
        self._advance(self._position + 1)

    def _member(self) -> tuple[int, str, Any]:
        line, key = self._value()
        if not isinstance(key, str) or self._next_character() != ":":
            raise self._not_json("Expecting a name in double quotes, and ':'")
        self._advance(self._position + 1)
        self._next_character()
        return line, key, self._value()[1]

    def _not_json(self, fault: str) -> ValueError:
        return ValueError(f"{self._path}, line {self._line} is not JSON: {fault}")

    def _next_character(self) -> str:
        """Skips white space; returns the character after it, or nothing at the end of the file."""
        while not (found := NOT_BLANK.search(self._buffer, self._position)):
            self._advance(len(self._buffer))
            if not self._read_more():
                return ""
        self._advance(found.start())
        return found[0]

    def _value(self) -> tuple[int, Any]:
        line = self._line
        while True:
            try:
                value, end = self._decoder.raw_decode(self._buffer, self._position)
            except json.JSONDecodeError as error:
                at = line + self._buffer.count("\n", self._position, error.pos)
                if len(self._buffer) - self._position >= LONGEST_ROW or not self._read_more():
                    raise ValueError(f"{self._path}, line {at} is not JSON: {error.msg}{self._limit_hint(error)}") from None
            except (ValueError, RecursionError) as error:
                raise ValueError(f"{self._path}, line {line} is not JSON: {error}") from None
            else:
                self._advance(end)
                return line, value

    def _limit_hint(self, error: json.JSONDecodeError) -> str:
        at_the_end = error.msg.startswith("Unterminated") or error.pos > len(self._buffer) - 10
        return f"; a row may have {LONGEST_ROW:,} characters" if at_the_end and len(self._buffer) >= LONGEST_ROW else ""

    def _advance(self, position: int) -> None:
        self._line += self._buffer.count("\n", self._position, position)
        self._position = position

    def _read_more(self) -> bool:
        rest = self._buffer[self._position :]
        more = self._text.read(max(CHUNK, len(rest)))  # doubling keeps the time linear for a long row
        _refuse_undecoded(more, self._path, self._line + rest.count("\n"))
        self._buffer = rest + more
        self._position = 0
        return bool(more)


class TableLine(NamedTuple):
    """A line of a CSV or TSV file, whose cells are not matched with the header's names yet."""

    line: int
    cells: list[str]
    progress: int


def read_records(path: Path) -> Iterator[TableLine]:
    """Yields the lines of a CSV or TSV file that are not blank, the header first. The header decides the delimiter."""
    csv.field_size_limit(max(csv.field_size_limit(), LONGEST_ROW))
    with opened(path) as content:
        lines = enumerate(_lines(content, path, newline=None))
        before, header = next(((number, line) for number, line in lines if line.strip(f"{DELIMITERS} \n")), (0, ""))
        rest = (line for _, line in lines)
        if hint := re.fullmatch(r'"?sep=(.)"?\n', header):  # Excel's hint about the delimiter
            before += 1
            header = next(rest, "")
        delimiter = hint[1] if hint else _delimiter(header, path)
        spaced = delimiter in header and header.count(delimiter) == header.count(f"{delimiter} ")
        reader = csv.reader(chain([header], rest), delimiter=delimiter, skipinitialspace=spaced, strict=True)
        line = before + 1
        try:
            for cells in reader:
                if any(cell.strip() for cell in cells):
                    yield TableLine(line, cells, content.file.tell())
                line = before + reader.line_num + 1
        except csv.Error as error:
            fix = 'put a value that has a quote into quotes, and write its own quote as ""'
            raise ValueError(f"{path}, line {line} is not CSV ({error}): {fix}") from None


def _delimiter(header: str, path: Path) -> str:
    bare = re.sub('"[^"]*"', "", header)
    usual = "\t" if suffix_of(path.name) == ".tsv" else ","
    return max(usual + DELIMITERS, key=bare.count)


def _table_rows(path: Path) -> Iterator[FileRow]:
    records = read_records(path)
    header = next(records, TableLine(1, [], 0))
    names = [cell.strip() for cell in header.cells]
    if twice := [name for name in names if name and names.count(name) > 1]:
        raise ValueError(f"{path}, line {header.line} must name each column once, and has {twice[0][:40]!r} twice")
    while names and not names[-1]:  # spreadsheets add empty columns
        names.pop()
    # Files that were joined have a header each.
    below = (each for each in records if len(names) < 2 or [each.cells[0].lstrip("\ufeff"), *each.cells[1:]] != header.cells)
    for number, (line, cells, progress) in enumerate(below, 1):
        if len(cells) < len(names) or any(cell.strip() for cell in cells[len(names) :]):
            fix = "put values that have the delimiter or a line break into quotes, and remove any lines above the header"
            raise ValueError(f"{path}, line {line} has {len(cells)} values, and the header in line {header.line} names "
                             f"{len(names)} ({', '.join(names)[:100]}): {fix}")  # fmt: skip
        values = {name: cell for name, cell in zip(names, cells, strict=False) if name}
        yield FileRow(f"{path}, line {line}", values, number, progress, typed=False)


def _columnar_rows(path: Path, kind: Kind, only: str | None) -> Iterator[FileRow]:
    library = import_extra("pyarrow.parquet" if kind == "parquet" else "datasets", f"reading {path}")
    size = size_of(path)
    try:
        num_rows, batches = (_parquet_batches if kind == "parquet" else _arrow_batches)(library, path, only)
        for number, values in enumerate(chain.from_iterable(batches), 1):
            yield FileRow(f"{path}, row {number}", values, number, size * number // num_rows, pads_objects=True)
    except MemoryError:
        raise
    except Exception as error:  # the libraries' errors have no common base class
        raise ValueError(f"{path} is damaged: {error}") from None


Batches: TypeAlias = tuple[int, Iterator[list[dict[str, Any]]]]


def _parquet_batches(parquet: Any, path: Path, only: str | None) -> Batches:
    with opened(path) as content:  # Parquet is read from its end, so a compressed file must be unpacked first
        file = parquet.ParquetFile(path if content.stream is content.file else io.BytesIO(content.stream.read()))
    column = only and column_named(only, file.schema_arrow.names)
    batches = file.iter_batches(ROWS, columns=[column] if column else None)
    return file.metadata.num_rows, (batch.to_pylist() for batch in batches)


def _arrow_batches(datasets: Any, path: Path, only: str | None) -> Batches:
    table = datasets.load_from_disk(str(path), keep_in_memory=False) if path.is_dir() else datasets.Dataset.from_file(str(path))
    column = only and column_named(only, table.column_names)
    batches = (table.select_columns(column) if column else table).with_format(None).iter(ROWS)
    return len(table), ([dict(zip(batch, row, strict=True)) for row in zip(*batch.values(), strict=True)] for batch in batches)
