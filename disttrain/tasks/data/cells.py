"""Access to the values of one row, which tracks the columns that were read, so that ignored columns can be reported."""

import json
from collections.abc import Sequence
from typing import Any

from disttrain.tasks.data.notes import RowNotes
from disttrain.tasks.data.rows import FileRow, outer_column


def is_blank(value: Any) -> bool:
    return value is None or value in ([], {}) or (isinstance(value, str) and not value.strip())


def json_or_itself(value: Any) -> Any:
    """Parses a string of JSON. Any other string or value is returned as it is."""
    try:
        return json.loads(value) if isinstance(value, str) else value
    except (ValueError, RecursionError):
        return value


class Cells:
    """A row whose columns count as read once :meth:`get` has returned them. Access through ``row`` does not count."""

    def __init__(self, row: FileRow, notes: RowNotes) -> None:
        self.row = row
        self._in_the_file = row
        self._notes = notes
        self._read: set[str | None] = set()

    def has(self, column: str) -> bool:
        return self.row.has(column)

    def is_filled(self, column: str) -> bool:
        return not is_blank(self.row.get(column))

    def get(self, column: str) -> Any:
        """Returns the value in a column, or None."""
        self._read.add(outer_column(column, self.row.values))
        return self.row.get(column)

    def is_read(self, column: str) -> bool:
        return outer_column(column, self.row.values) in self._read

    def text(self, column: str, needed: str = "a text") -> str:
        """Returns the text in a column; empty for null. Integers are accepted, but not floats, which have several spellings."""
        value = self.get(column)
        if value is not None and type(value) not in (str, int):
            raise self.wrong(column, needed + (": put it in quotes" if isinstance(value, float | bool) else ""), value)
        return "" if value is None else str(value)

    def join(self, columns: Sequence[str]) -> str:
        """Returns the texts of the ``columns`` that are not empty, with a blank line between them."""
        return "\n\n".join(text for column in columns for text in self._paragraphs(column) if text.strip())

    def _paragraphs(self, column: str) -> list[str]:
        """Returns the texts in a column, which may be a list of them, such as the passages for a question."""
        value = self.get(column)
        if isinstance(value, list) and all(isinstance(each, str) for each in value):
            return value
        return [self.text(column)]

    def add(self, column: str, value: Any) -> None:
        """Adds a column that is made of others."""
        self.row = self.row._replace(values=self.row.values | {column: value})

    def parsed(self, what: str, value: Any) -> Any:
        """Returns a list or object, which a table may hold as a text of JSON."""
        if not isinstance(value, str):
            return value
        try:
            return json.loads(value) if value.strip() else None
        except (ValueError, RecursionError):
            raise self.wrong(what, "JSON, with double quotes, as json.dumps() writes it", value) from None

    def wrong(self, what: str, needed: str, value: Any) -> ValueError:
        """Returns the error for a ``value`` of the wrong kind."""
        return ValueError(f"{self.row.place}: {what} must be {needed} (got {json.dumps(value, default=str)[:50]})")

    def missing(self, columns: tuple[str, ...], others: str = "") -> ValueError:
        absent = next((column for column in columns if not self.has(column)), columns[0])
        contents = self._in_the_file.contents
        return ValueError(f"{self.row.place} has no {absent}: each line needs {', '.join(columns)}{others} ({contents})")

    def note(self, outcome: str) -> None:
        self._notes.add("row", outcome, self.row.place)

    def note_unread(self) -> None:
        """Adds to the notes the columns that have a value and have not been read."""
        for column, value in self.row.values.items():
            if column not in self._read and not is_blank(value):
                self._notes.name("columns that are not read", column)
