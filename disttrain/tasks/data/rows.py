"""Reads the rows of a file one by one: JSON lines, other JSON, CSV, TSV, Parquet, Arrow, or a data set that ``datasets`` saved.

The file's name tells its format. Memory does not grow with the file, except that a .json file with a single value is read whole.
An unreadable row raises a ValueError with the file, the line and the cause. `datasets` is used only for its own formats. For the
others it takes two to five times as long and twice the memory, and it names no line.
"""

import csv
import io
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from pathlib import Path
from typing import Any, Literal, NamedTuple, TypeAlias

from disttrain.tasks.data.opening import Content, for_shell, opened, suffix_of
from disttrain.tasks.huggingface_files import import_extra

Kind: TypeAlias = Literal["json", "csv", "parquet", "arrow"]
KINDS: Mapping[str, Kind] = {
    **dict.fromkeys((".jsonl", ".ndjson", ".json"), "json"),
    **dict.fromkeys((".csv", ".tsv"), "csv"),
    ".parquet": "parquet",
    ".arrow": "arrow",
}
LONGEST_ROW = 2**26
"""Characters in a line; a longer one is refused."""
LARGEST_JSON = 2**30
"""Bytes in a .json file that is read whole; a larger one is refused."""
ROWS = 256
"""Rows of Parquet or Arrow that are read at a time."""
DELIMITERS = ",\t;|"
UNDECODED = re.compile("[\udc80-\udcff]")
ROLE_KEYS = {"role", "from"}
CONTENT_KEYS = {"content", "value", "parts", "tool_calls", "function_call"}
LINK_KEYS = {"parent_id", "parent_message_id", "parent", "replies"}
COLUMNS_OF_OBJECTS = {"prompt", "completion", "chosen", "rejected", "messages", "tools", "chat_template_kwargs"}
"""An object with only these keys is one row, although its values may look like rows."""
JOINED_BY_QUOTES = (
    "look like rows of their own, but a quote in the first and one in the last make them one. Put each value that has a quote "
    'into quotes, and write its own quote as "". If they are meant as one row, save the table as CSV'
)
MISSING = object()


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
        return _value_at(name, self.values) is not MISSING

    def get(self, name: str) -> Any:
        """Returns the value in a column, or None. A dotted name, such as ``answers.0.text``, reaches into objects and lists."""
        value = _value_at(name, self.values)
        return None if value is MISSING else value

    @property
    def contents(self) -> str:
        """A clause that lists the columns, for the message that one is missing."""
        names = ", ".join(name[:40] for name in islice(_names_in(self.values), 12))
        if not self.typed:
            return f"it has {names}, by the first line of the file, which must be the header"
        if len(self.values) > 1 and all(isinstance(each, dict | list) for each in self.values.values()):
            return f"it has {names}; if these are rows under their ids, the file's name must end in .json"
        if self.values and all(name.isdigit() for name in self.values):
            return f'it has {names}; if pandas has saved it by columns, give to_json() orient="records"'
        return f"it has {names}" if names else "it is not an object with named values"


def column_named(name: str, columns: Iterable[str]) -> str | None:
    """Returns the column of that name. If there is none, letter case and spaces around it do not count."""
    if name in columns:
        return name
    wanted = name.casefold()
    return next((column for column in columns if column.strip().casefold() == wanted), None)


def outer_column(name: str, columns: Iterable[str]) -> str | None:
    """Returns the column of that name, or else the one into which a dotted name reaches."""
    column = column_named(name, columns)
    return outer_column(name.rpartition(".")[0], columns) if column is None and "." in name else column


def _value_at(name: str, values: dict[str, Any]) -> Any:
    if name in values:
        return values[name]
    column = outer_column(name, values)
    if column is None:
        return MISSING
    value, inner_names = values[column], name.split(".")[column.count(".") + 1 :]
    if not inner_names or value is None:
        return value
    if isinstance(value, list) and inner_names[0].isdecimal():
        index = int(inner_names[0])
        value = {inner_names[0]: value[index] if index < len(value) else None}
    return _value_at(".".join(inner_names), value) if isinstance(value, dict) else MISSING


def _names_in(values: dict[str, Any]) -> Iterator[str]:
    for name, value in values.items():
        is_of_objects = isinstance(value, list) and value and isinstance(value[0], dict) and ROLE_KEYS.isdisjoint(value[0])
        outer, inner = (f"{name}.0", value[0]) if is_of_objects else (name, value)
        yield from (f"{outer}.{key}" for key in inner) if inner and isinstance(inner, dict) else [name]


def is_saved(path: Path) -> bool:
    """Whether ``path`` is a folder that ``Dataset.save_to_disk`` has written."""
    return (path / "state.json").is_file() and any(path.glob("*.arrow"))


def files_of(path: Path) -> list[Path]:
    """Returns the file itself, or those that hold the rows of a saved data set."""
    return sorted(path.glob("*.arrow")) if path.is_dir() else [path]


def size_of(path: Path) -> int:
    return sum(file.stat().st_size for file in files_of(path))


def kind_of(path: Path) -> Kind | None:
    """Returns the format of a file of rows; None for any other file."""
    return "arrow" if path.is_dir() else KINDS.get(suffix_of(path.name))


def read_rows(path: Path, start: int = 0, only: str | None = None) -> Iterator[FileRow]:
    """Yields the rows from ``start`` on, which is 0 or some row's ``next``. Columns other than ``only`` may be left out."""
    kind = kind_of(path)
    if kind is None:
        raise ValueError(f"the name of {path} does not tell its format: name a file of rows {', '.join(KINDS)}, as by "
                         f"`mv {for_shell(path)} NEW.jsonl`. Unpack an archive, and save a spreadsheet as CSV")  # fmt: skip
    if kind != "json":
        return islice(_table_rows(path) if kind == "csv" else _columnar_rows(path, kind, only), start, None)
    if suffix_of(path.name) != ".json" or _has_a_value_in_each_line(path):
        return _json_lines(path, start)
    return islice(_json_rows(path), start, None)


def _has_a_value_in_each_line(path: Path) -> bool:
    """Whether a .json file is JSON lines, as `datasets` saves it. Within one value, no bracket opens after another's end."""
    with opened(path) as content, io.TextIOWrapper(content.stream, content.encoding, "replace") as text:
        lines = filter(None, (line.strip().lstrip("\ufeff") for line in iter(lambda: text.readline(LONGEST_ROW), "")))
        return next(lines, "").endswith(("}", "]")) and next(lines, "").startswith(("{", "["))


def _refuse_undecoded(text: str, path: Path, first_line: int) -> None:
    if not text.isascii() and (found := UNDECODED.search(text)):
        line = first_line + text.count("\n", 0, found.start())
        byte = ord(found[0]) - 0xDC00
        raise ValueError(f"{path}, line {line} is not UTF-8 text (it has the byte {byte:#x}): save it as UTF-8, as by "
                         f"`iconv -f WINDOWS-1252 -t UTF-8 {for_shell(path)} > NEW_FILE`")  # fmt: skip


def _lines(content: Content, path: Path, newline: str | None) -> Iterator[str]:
    text = io.TextIOWrapper(content.stream, content.encoding, "surrogateescape", newline)  # so that a bad byte's line is known
    for number, line in enumerate(iter(lambda: text.readline(LONGEST_ROW), ""), 1):
        if len(line) == LONGEST_ROW:
            raise ValueError(f"{path}, line {number} has more than {LONGEST_ROW:,} characters: divide it into several rows")
        _refuse_undecoded(line, path, number)
        yield line
    text.detach()


def _json_lines(path: Path, start: int) -> Iterator[FileRow]:
    with opened(path) as content:
        end = content.start
        for number, line in enumerate(_lines(content, path, newline="" if content.is_utf8 else None), 1):
            end += len(line.encode())
            written = line.lstrip("\ufeff").rstrip()  # files that were joined have a BOM each
            if end <= start or not written:
                continue
            try:
                value = json.loads(written)
            except (ValueError, RecursionError) as error:
                raise _not_json(path, number, error) from None
            if isinstance(value, list) and not _is_conversation(value):
                raise ValueError(f"{path}, line {number} is an array, and each line must be one row: convert arrays of rows by "
                                 f"`jq -c '.[]' {for_shell(path)} > NEW.jsonl`")  # fmt: skip
            yield FileRow(f"{path}, line {number}", _columns_of(value), end, content.file.tell())


def _json_rows(path: Path) -> Iterator[FileRow]:
    rows, size = _rows_in(_whole_text(path), path), size_of(path)
    for number, value in enumerate(rows, 1):
        yield FileRow(f"{path}, row {number}", _columns_of(value), number, size * number // len(rows))


def _whole_text(path: Path) -> str:
    with opened(path) as content:
        if size_of(path) > LARGEST_JSON or len(written := content.stream.read(LARGEST_JSON + 1)) > LARGEST_JSON:
            command = f"jq -cn --stream 'fromstream(1|truncate_stream(inputs))' {for_shell(path)} > NEW.jsonl"
            raise ValueError(f"{path} has more than {LARGEST_JSON:,} bytes, too many to read whole: convert it by `{command}`")
        text = written.decode(content.encoding, "surrogateescape")
    _refuse_undecoded(text, path, 1)
    return text


def _rows_in(text: str, path: Path) -> list[Any]:
    """Returns the items of an array, the values of an object whose keys are the rows' ids, or else the only row."""
    members: list[Any] = []

    def as_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        members[:] = [value for _, value in pairs]  # the outermost object comes last; a dict would lose rows of equal ids
        return dict(pairs)

    try:
        whole = json.loads(text, object_pairs_hook=as_object if re.match(r"\s*\{", text) else None) if text.strip() else []
    except (ValueError, RecursionError) as error:
        raise _not_json(path, 1, error) from None
    if not isinstance(whole, dict):
        return whole if isinstance(whole, list) else [whole]
    empty = (None, "") if sum(map(bool, members)) > 1 else (None,)  # one object beside an empty text is a single row
    are_rows = any(members) and all(each in empty or isinstance(each, dict) or _is_conversation(each) for each in members)
    return members if are_rows and not whole.keys() <= COLUMNS_OF_OBJECTS else [whole]


def _not_json(path: Path, first_line: int, error: Exception) -> ValueError:
    """Returns the error for a text that ``json`` has refused, with the cure if it has one of the usual faults."""
    if not isinstance(error, json.JSONDecodeError):
        return ValueError(f"{path}, line {first_line} is not JSON: {error}")
    cures = {  # for the character before the fault, a line break, and the text from there on
        r".?\n```": "remove Markdown's fences",
        r".?\n(#|//|/\*)": "JSON has no comments",
        r".?\n'": "JSON needs double quotes, as json.dumps() writes them",
        r",\n[\]}]|.\n,\s*([\]}]|$)": "remove the last comma",
        r"[\]}]\n[{\[]|[{\[]\n$": "name a file with one array or object of rows .json; convert rows that have several lines, "
        f"or share one, by `jq -c . {for_shell(path)} > NEW.jsonl`",
        r"\n": "if this is a table, name the file .csv",
        r'.\n("[^"]*)?$': "it may be cut short: a row must be whole, and in JSON lines on one line",
    }
    around = f"{error.doc[: error.pos].rstrip()[-1:]}\n{error.doc[error.pos : error.pos + 100]}"
    cure = next((f" ({cure})" for pattern, cure in cures.items() if re.match(pattern, around)), "")
    return ValueError(f"{path}, line {first_line + error.lineno - 1} is not JSON: {error.msg}: column {error.colno}{cure}")


def _is_unlinked_turn(value: Any) -> bool:
    """Whether a value is a turn that only its place in a list joins to the others. A message of a tree has links for that."""
    keys = {key.strip().lower() for key in value} if isinstance(value, dict) else set()
    return bool(keys & ROLE_KEYS and keys & CONTENT_KEYS) and not keys & LINK_KEYS


def _is_conversation(value: Any) -> bool:
    return isinstance(value, list) and (not value or any(map(_is_unlinked_turn, value)))


def _columns_of(value: Any) -> dict[str, Any]:
    """Returns the columns of a row. A list of turns is the column ``messages``, and any other value but an object has none."""
    if isinstance(value, dict):
        return value
    return {"messages": value} if _is_conversation(value) else {}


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
                if delimiter == "\t" and _are_several_rows(cells):
                    raise ValueError(f"{path}, lines {line} to {before + reader.line_num} {JOINED_BY_QUOTES}")
                if any(cell.strip() for cell in cells):
                    yield TableLine(line, cells, content.file.tell())
                line = before + reader.line_num + 1
        except csv.Error as error:
            fix = 'put a value that has a quote into quotes, and write its own quote as ""'
            raise ValueError(f"{path}, line {line} is not CSV ({error}): {fix}") from None


def _are_several_rows(cells: list[str]) -> bool:
    """Whether quotes have joined lines that are each a whole row. Many programs write a TSV without any quoting."""
    lines = [line for line in "\t".join(cells).split("\n") if line]
    is_indented = any(line.startswith("\t") for line in lines[1:])  # as code in one cell may be
    return len(cells) > 1 and len(lines) > 1 and not is_indented and all(line.count("\t") == len(cells) - 1 for line in lines)


def _delimiter(header: str, path: Path) -> str:
    bare = re.sub('"[^"]*"', "", header)
    usual = "\t" if suffix_of(path.name) == ".tsv" else ","
    return max(usual + DELIMITERS, key=bare.count)


def _table_rows(path: Path) -> Iterator[FileRow]:
    records = read_records(path)
    header = next(records, TableLine(1, [], 0))
    names = [cell.strip() for cell in header.cells]
    if twice := [name for name, count in Counter(names).items() if name and count > 1]:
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
    try:
        size = size_of(path)
        num_rows, batches = (_parquet_batches if kind == "parquet" else _arrow_batches)(library, path, only)
        for number, values in enumerate(chain.from_iterable(batches), 1):
            yield FileRow(f"{path}, row {number}", values, number, size * number // num_rows, pads_objects=True)
    except MemoryError:
        raise
    except Exception as error:  # the libraries' errors have no common base class
        fix = "Copy it again, unpack a compressed one by `gunzip` or the like, or in a clone run `git lfs pull`"
        raise ValueError(f"{path} is damaged: {str(error).rstrip('.')}. {fix}") from None


Batches: TypeAlias = tuple[int, Iterator[list[dict[str, Any]]]]


def _parquet_batches(parquet: Any, path: Path, only: str | None) -> Batches:
    file = parquet.ParquetFile(path)
    column = only and outer_column(only, file.schema_arrow.names)
    batches = file.iter_batches(ROWS, columns=[column] if column else None)
    return file.metadata.num_rows, (batch.to_pylist() for batch in batches)


def _arrow_batches(datasets: Any, path: Path, only: str | None) -> Batches:
    table = datasets.load_from_disk(str(path), keep_in_memory=False) if path.is_dir() else datasets.Dataset.from_file(str(path))
    column = only and outer_column(only, table.column_names)
    batches = (table.select_columns(column) if column else table).with_format(None).iter(ROWS)
    return len(table), ([dict(zip(batch, row, strict=True)) for row in zip(*batch.values(), strict=True)] for batch in batches)
