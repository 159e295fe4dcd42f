"""Counts of what was skipped, dropped or cut while data were read, for the line that describes them."""

from dataclasses import dataclass, field

MOST_NAMES = 30


@dataclass
class Note:
    noun: str
    count: int
    first: str
    last: str


@dataclass
class Notes:
    """Counts by what happened. As a text, they are clauses to append to a sentence: "; 2 rows are dropped as empty (…)"."""

    entries: dict[str, Note] = field(default_factory=dict)
    """By their fates, which an unfinished preparation stores. Where a second noun has the same fate, its key begins with it."""

    def add(self, noun: str, fate: str, place: str = "", count: int = 1) -> None:
        """Notes that a ``noun``, such as "row", at ``place`` is ``fate``. A place that repeats itself counts once."""
        key = fate if fate not in self.entries or self.entries[fate].noun == noun else f"{noun}: {fate}"
        note = self.entries.setdefault(key, Note(noun, 0, place, place))
        if not note.count or place != note.last:
            note.count += count
            note.last = place

    def __str__(self) -> str:
        return "".join("; " + _clause(note, key.removeprefix(f"{note.noun}: ")) for key, note in self.entries.items())


@dataclass
class RowNotes(Notes):
    """Counts, and after them lists of names: "; columns that are not read: id, score"."""

    names: dict[str, dict[str, None]] = field(default_factory=dict)

    def name(self, title: str, name: str) -> None:
        listed = self.names.setdefault(title, {})
        if len(listed) <= MOST_NAMES:
            listed[name[:40]] = None

    def __str__(self) -> str:
        return super().__str__() + "".join(f"; {title}: {_list(list(names))}" for title, names in self.names.items())


def _list(names: list[str]) -> str:
    return ", ".join(names[:MOST_NAMES]) + " and more" * (len(names) > MOST_NAMES)


def _clause(note: Note, fate: str) -> str:
    if note.count == 1:
        return f"1 {note.noun} is {fate}" + (f" ({note.first})" if note.first else "")
    return f"{note.count:,} {note.noun}s are {fate}" + (f" (the first is {note.first})" if note.first else "")
