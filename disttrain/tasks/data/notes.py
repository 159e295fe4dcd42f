"""Counts of what was skipped, dropped or cut while data were read, for the line that describes them."""

from dataclasses import dataclass, field

MOST_NAMES = 30


@dataclass
class Note:
    """A count of things with one outcome, and the places of the first and the last."""

    noun: str
    count: int
    first: str
    last: str


@dataclass
class Notes:
    """Counts by outcome. ``str()`` gives clauses to append to a sentence: "; 2 rows are dropped as empty (…)"."""

    entries: dict[str, Note] = field(default_factory=dict)
    """Keyed by outcome, or by "noun: outcome" for a second noun with the same one. An unfinished preparation stores the keys."""

    def add(self, noun: str, outcome: str, place: str = "", count: int = 1) -> None:
        """Counts a ``noun``, such as "row", with an ``outcome``, such as "dropped". Repeats of the last ``place`` are ignored."""
        key = outcome if outcome not in self.entries or self.entries[outcome].noun == noun else f"{noun}: {outcome}"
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


def _clause(note: Note, outcome: str) -> str:
    if note.count == 1:
        return f"1 {note.noun} is {outcome}" + (f" ({note.first})" if note.first else "")
    return f"{note.count:,} {note.noun}s are {outcome}" + (f" (the first is {note.first})" if note.first else "")
