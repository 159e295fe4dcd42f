"""Assembles conversations that are stored message by message, as OpenAssistant's are.

A message has a role and a text. It holds its ``replies``, or is a row that names its parent, or is part of a ``thread``. Each
message of the assistant becomes one row with a ``prompt``, the messages above it, and a ``completion``. So every answer of a tree
is learned once, however many branches pass through it.
"""

import re
from collections.abc import Iterator, Sequence
from functools import cached_property, reduce
from pathlib import Path
from typing import Any, NamedTuple

from disttrain.tasks.data.cells import Cells, is_blank, json_or_itself
from disttrain.tasks.data.notes import RowNotes
from disttrain.tasks.data.rows import FileRow, column_named, read_rows
from disttrain.tasks.data.turns import REASONING_KEYS, ROLES, TURN_FORM, Turn, Turns
from disttrain.tasks.data.verdicts import WEIGHT_KEYS, exclusion_reason

ROLE_COLUMNS = ("role", "from", "speaker", "sender")
TEXT_COLUMNS = ("text", "content", "value", "message")
ID_COLUMNS = ("message_id", "id")
PARENT_COLUMNS = ("parent_id", "parent_message_id", "parent")
TURN_COLUMNS = ("tool_calls", "function_call", "tool_call_id", *REASONING_KEYS, *WEIGHT_KEYS)
"""Further columns that belong to a message's turn."""
OWN_COLUMNS = frozenset({
    *ROLE_COLUMNS, *TEXT_COLUMNS, *ID_COLUMNS, *PARENT_COLUMNS, *TURN_COLUMNS,
    "replies", "prompt", "thread", "deleted", "review_result",
})  # fmt: skip
"""The columns that are read here. All others are passed on."""
NO_ID = ("", "none", "null", "nan")
"""The ways in which tables write that a message has no parent."""


class MessagePath(NamedTuple):
    """The messages from the root of a conversation down to one message."""

    turns: Turns
    columns: dict[str, Any]
    """The first message's other columns, such as ``tools`` or ``source``, which hold for all answers."""
    fault: str | None = None
    """The reason why the path cannot be learned."""

    def then(self, other: "MessagePath") -> "MessagePath":
        columns = self.columns if self.turns else self.columns | other.columns
        return MessagePath(self.turns + other.turns, columns, self.fault or other.fault)


class MessageLink(NamedTuple):
    """A row that is a message, as far as the other rows of its file need it."""

    place: str
    parent: str | None
    message: MessagePath


class MessageLinks(NamedTuple):
    """An index of a file's messages: by their ids, the ids that are named as parents, and whether any has nested replies."""

    by_id: dict[str, list[MessageLink]]
    parents: set[str]
    has_replies: bool


def holds_messages(row: FileRow) -> bool:
    """Whether a row is a message, or has a tree in its ``prompt``, or has a ``thread``."""
    return _is_message(row) or _tree_in(row) is not None or bool(_thread_in(row))


class Trees:
    """The conversations of one file. A parent may be anywhere in the file, so the texts of all rows are kept in memory."""

    def __init__(self, path: Path, notes: RowNotes) -> None:
        self._path = path
        self._notes = notes

    def answers(self, row: FileRow) -> Iterator[FileRow]:
        """Yields a row for each answer in a row that :func:`holds_messages`. Notes the messages that are not learned."""
        start = MessagePath([], _other_columns(row))
        if (root := _tree_in(row)) is not None:
            yield from self._answers_below(start, root)
        elif thread := _thread_in(row):
            for message in thread:
                yield from self._answer(start, message, is_answered=message is not thread[-1])
                start = start.then(self._read(message))
        elif self._links.parents or self._links.has_replies:
            yield from self._answers_below(self._ancestors(row), row)
        else:
            raise ValueError(
                f"{row.place} is a single message with a role, and no row of the file says which message it answers "
                f"({row.contents}): give each row a message_id and a parent_id, or write each conversation as one row with "
                f"messages: [{TURN_FORM}, …]. To learn every text whole, whoever says it, set data.name=text"
            )

    def _answers_below(self, above: MessagePath, first: FileRow) -> Iterator[FileRow]:
        waiting = [(above, first)]
        while waiting:
            above, message = waiting.pop()
            replies = self._replies(message)
            yield from self._answer(above, message, bool(replies) or _id(message, ID_COLUMNS) in self._links.parents)
            thread = above.then(self._read(message))
            waiting += [(thread, reply) for reply in reversed(replies) if not self._is_a_row_too(reply, message)]

    def _answer(self, above: MessagePath, message: FileRow, is_answered: bool) -> Iterator[FileRow]:
        """Yields the row of a message, if it is an answer to learn."""
        thread = above.then(self._read(message))
        is_assistants = ROLES[thread.turns[-1]["role"]] == "assistant"
        if thread.fault:
            self._notes.add("message", f"dropped, as {thread.fault}", message.place)
        elif is_assistants and above.turns:
            values = thread.columns | _other_columns(message) | {"prompt": above.turns, "completion": thread.turns[-1:]}
            yield message._replace(values=values)
        elif is_assistants:
            self._notes.add("message", "not learned, as the assistant says it before any prompt", message.place)
        elif not is_answered:
            self._notes.add("message", "dropped for having no reply", message.place)

    def _read(self, message: FileRow) -> MessagePath:
        cells = Cells(message, self._notes)
        role = _first(message, ROLE_COLUMNS)
        if _role(message) not in ROLES:
            raise cells.wrong("role", "system, user, prompter, assistant or tool", role)
        if not _has_a_text(message):
            raise ValueError(f"{message.place} has no text: each message needs a role and a text ({message.contents})")
        text = _first(message, TEXT_COLUMNS)
        turn: Turn = {"role": _role(message), "content": "" if text is None else text}
        turn |= {column: message.get(column) for column in TURN_COLUMNS if cells.is_filled(column)}
        return MessagePath([turn], _other_columns(message), exclusion_reason(cells))

    def _replies(self, message: FileRow) -> list[FileRow]:
        cells = Cells(message, self._notes)
        replies = cells.parsed("replies", message.get("replies")) or []
        if not _are_objects(replies):
            raise cells.wrong("replies", 'a list of messages such as {"role": "assistant", "text": "…"}', replies)
        return _inner_rows(message, replies, "reply")

    def _is_a_row_too(self, reply: FileRow, parent: FileRow) -> bool:
        parents = {link.parent for link in self._links.by_id.get(_id(reply, ID_COLUMNS) or "", ())} - {None}
        return _id(parent, ID_COLUMNS) in parents

    def _ancestors(self, row: FileRow) -> MessagePath:
        """Returns the messages that lead to a row, by the ids of their parents."""
        path: dict[str, MessagePath] = {}
        parent = _id(row, PARENT_COLUMNS)
        while parent is not None:
            if parent in path:
                raise ValueError(f"{row.place}: the parents of this message form a circle at {parent[:40]}: the first message "
                                 "of a conversation must have an empty parent_id")  # fmt: skip
            if parent not in self._links.by_id:
                return MessagePath([], {}, "a parent_id in the conversation is the message_id of no row in the same file")
            link, *others = self._links.by_id[parent]
            if others:
                raise ValueError(f"{link.place} and {others[0].place} have the same id, {parent[:40]}, which {row.place} needs "
                                 "as a parent: give each message of a file its own message_id")  # fmt: skip
            path[parent] = link.message
            parent = link.parent
        return reduce(MessagePath.then, reversed(path.values()), MessagePath([], {}))

    @cached_property
    def _links(self) -> MessageLinks:
        by_id: dict[str, list[MessageLink]] = {}
        parents: set[str] = set()
        has_replies = False
        for row in filter(_is_message, read_rows(self._path)):
            parent, message = _id(row, PARENT_COLUMNS), self._read(row)
            has_replies = has_replies or bool(self._replies(row))
            if parent is not None:
                parents.add(parent)
                message = message._replace(columns={})  # only those of a first message are needed, and they may be large
            if (name := _id(row, ID_COLUMNS)) is not None:
                by_id.setdefault(name, []).append(MessageLink(row.place, parent, message))
        return MessageLinks(by_id, parents, has_replies)


def _is_message(row: FileRow) -> bool:
    """Whether a row is a message. With an unknown role, such as "engineer", it also needs a link to other messages."""
    if _role(row) in ROLES:
        return _has_a_text(row)
    return row.has("role") and _has_a_text(row) and (row.has("parent_id") or row.has("replies"))


def _has_a_text(row: FileRow) -> bool:
    return any(map(row.has, (*TEXT_COLUMNS, "tool_calls")))


def _tree_in(row: FileRow) -> FileRow | None:
    """Returns the first message of a tree that is stored in the column ``prompt``."""
    prompt = row.get("prompt")
    value = prompt if row.typed else json_or_itself(prompt)
    is_tree = isinstance(value, dict) and any(column_named(key, value) for key in ("replies", "message_id"))
    return row._replace(values=value) if is_tree else None


def _thread_in(row: FileRow) -> list[FileRow]:
    value = json_or_itself(row.get("thread"))
    messages = _inner_rows(row, value, "message") if _are_objects(value) else []
    return messages if messages and _is_message(messages[0]) else []


def _are_objects(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(each, dict) for each in value)


def _inner_rows(row: FileRow, objects: list[dict[str, Any]], noun: str) -> list[FileRow]:
    return [row._replace(place=f"{row.place}, {noun} {number}", values=each) for number, each in enumerate(objects, 1)]


def _first(row: FileRow, columns: Sequence[str]) -> Any:
    return next((value for value in map(row.get, columns) if not is_blank(value)), None)


def _role(row: FileRow) -> str:
    return str(_first(row, ROLE_COLUMNS)).strip().lower()


def _id(row: FileRow, columns: Sequence[str]) -> str | None:
    """Returns an id as a text. pandas writes the numbers of a column with gaps as 7.0."""
    written = re.sub(r"^(\d+)\.0$", r"\1", str(_first(row, columns)).strip())
    return None if written.lower() in NO_ID else written


def _other_columns(row: FileRow) -> dict[str, Any]:
    return {name: value for name, value in row.values.items() if name.strip().lower() not in OWN_COLUMNS and not is_blank(value)}
