"""Turns rows into examples: a prompt with one answer or two, as text or as the turns of a conversation.

The forms are those of TRL's SFTTrainer and DPOTrainer, Alpaca's and ShareGPT's. Each row tells its own form, so files may mix
them. A row with an empty prompt or answer is dropped and counted. A row of no known form is refused with its line.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from disttrain.data.finding import Document
from disttrain.data.notes import Notes
from disttrain.data.rows import FileRow, read_rows

Turns: TypeAlias = list[dict[str, Any]]
Part: TypeAlias = str | Turns
Parts: TypeAlias = tuple[Part, ...]
"""A prompt, and its answers."""

ROLES = {
    **{role: role for role in ("system", "developer", "user", "assistant", "tool")},
    **{role: role for role in ("function", "ipython", "observation", "environment")},  # some templates' names for a tool
    "human": "user",
    **dict.fromkeys(("gpt", "chatgpt", "bot", "model"), "assistant"),
}
TURN_KEYS = {"role": "role", "from": "role", "content": "content", "value": "content"}  # from and value are ShareGPT's
CONVERSATIONS = (("messages",), ("conversations",), ("conversation",))
ALPACA = ("instruction", "output")
TEXT = ("text",)
WRITTEN_TURNS = re.compile(r"""\s*\[\s*\{\s*["'](role|content|from|value)["']\s*:""")


class Example(NamedTuple):
    place: str
    """The file and line, for messages."""
    group: str
    """Examples of one group are either all trained on or all validated on."""
    prompt: bytes | Turns
    """UTF-8 or turns. It is empty if the answer is a whole text, or a whole conversation."""
    answers: tuple[Any, ...]
    """The chosen and the rejected one, or the only one; of the prompt's type."""
    source: str
    """Who prefers the first answer, or where the example comes from: a partition can divide examples by it."""
    preference: float = 1.0
    """The probability that the first answer is the better one."""
    options: Mapping[str, Any] = {}
    """Arguments of the chat template, such as tools."""


def read_examples(file: Document, columns: tuple[str, ...], notes: Notes, as_turns: bool = False) -> Iterator[Example]:
    """Yields the examples of a file. ``columns`` names the prompt, and then one answer or two.

    With ``as_turns``, a prompt and its answers that are texts in columns of their own become a conversation.
    """
    row = None
    for row in read_rows(file.path):
        parts = _pair(row, columns) if len(columns) == 3 else _single(row, *columns)
        if as_turns and parts and isinstance(parts[0], str) and parts[0] and row.has(columns[0]):
            parts = _joined(row, [_turn("user", parts[0])], *parts[1:])
        if parts is None:
            notes.add("row", "dropped as empty", row.place)
            continue
        if columns[1] == "chosen" and not row.has(columns[0]):  # said, because a misnamed column can look like this
            notes.add("row", "without a prompt, which is taken to be what both answers begin with", row.place)
        yield _example(row, parts, file.source)
    if row is None:
        notes.add("file", "without rows", str(file.path))


def _example(row: FileRow, parts: Parts, source: str) -> Example:
    named = row.get("source")
    source = source if _is_blank(named) else " ".join(str(named).split())
    prompt, *answers = parts
    if isinstance(prompt, str):
        written, *texts = (str(part).encode("utf-8", "surrogatepass") for part in parts)
        return Example(row.place, prompt or str(answers[0]), written, tuple(texts), source, _preference(row))
    asked: Any = prompt or answers[0][:-1]
    group = json.dumps([(turn["role"], turn.get("content")) for turn in asked])
    return Example(row.place, group, prompt, tuple(answers), source, _preference(row), _options(row))


def _single(row: FileRow, prompt: str, answer: str) -> Parts | None:
    """Returns the parts of a row to imitate; None if one is empty."""
    if answer == "chosen" and row.has("rejected") and not row.has(prompt):
        pair = _pair(row, (prompt, answer, "rejected"))
        return None if pair is None else pair[:2]
    form = _form(row, prompt, answer)
    if form == (prompt, answer):
        return _joined(row, _part(row, prompt), _part(row, answer))
    if form == ALPACA:
        return _alpaca(row)
    if form == TEXT:
        text = _text(row, "text")
        return ("", text) if text.strip() else None
    written = row.get(form[0])
    turns = [] if _is_blank(written) else _after_system(row, _turns(row, form[0], written))
    return ([], turns) if _is_answer(turns) else None


def _form(row: FileRow, prompt: str, answer: str) -> tuple[str, ...]:
    """Returns the columns to read. Other forms count only if the user has named no column."""
    forms: list[tuple[str, ...]] = [(prompt, answer)]
    others = ""
    if (prompt, answer) == ("prompt", "completion"):
        forms += [*CONVERSATIONS, ALPACA, TEXT]
        others = "; or messages; or instruction, output; or text. data.prompt and data.answer name other columns"
    present = [form for form in forms if all(map(row.has, form))]
    if not present or (present == [TEXT] and (row.has(prompt) or row.has(ALPACA[0]))):  # a text must not hide a misnamed answer
        raise _missing(row, (prompt, answer), others)
    # A table whose rows have several forms has empty cells for those of the other rows.
    return next((form for form in present if not all(_is_blank(row.get(column)) for column in form)), present[0])


def _pair(row: FileRow, columns: tuple[str, ...]) -> Parts | None:
    """Returns the prompt, the chosen and the rejected answer of a row; None if one is empty."""
    if not all(map(row.has, columns[1:])):
        raise _missing(row, columns)
    prompt, chosen, rejected = (_part(row, column) for column in columns)
    if not (_has_content(chosen) and _has_content(rejected)):
        return None
    if row.has(columns[0]) and (_has_content(prompt) or isinstance(chosen, str)):
        return _joined(row, prompt, chosen, rejected)
    shared = _shared_length(chosen, rejected) if type(chosen) is type(rejected) else 0
    if not shared or (isinstance(chosen, str) and not chosen[:shared].strip()) or columns[0] != "prompt":
        raise _missing(row, columns, ", unless both answers begin with the prompt. data.prompt names another column")
    return _joined(row, chosen[:shared], chosen[shared:], rejected[shared:])


def _missing(row: FileRow, columns: tuple[str, ...], others: str = "") -> ValueError:
    absent = next((column for column in columns if not row.has(column)), columns[0])
    return ValueError(f"{row.place} has no {absent}: each line needs {', '.join(columns)}{others} ({row.contents})")


def common_length(one: Sequence[Any], other: Sequence[Any]) -> int:
    """Returns the number of letters, turns or tokens with which both begin."""
    shorter = min(len(one), len(other))
    if one[:shorter] == other[:shorter]:
        return shorter
    return next(index for index in range(shorter) if one[index] != other[index])


def _shared_length(chosen: Part, rejected: Part) -> int:
    """The length of the prompt inside two answers, as TRL finds it: each answer keeps something, and the space before it."""
    length = common_length(chosen, rejected)
    if length == min(len(chosen), len(rejected)):
        return length - 1
    return length - 1 if length and chosen[length - 1] == " " else length


def _joined(row: FileRow, prompt: Part, *answers: Part) -> Parts | None:
    """Returns parts of one type: beside turns, a text is a turn. Turns that the answers repeat from the prompt are left out."""
    if not all(map(_has_content, (prompt, *answers))):
        return None
    if all(isinstance(part, str) for part in (prompt, *answers)):
        return prompt, *answers
    asked = [_turn("user", prompt)] if isinstance(prompt, str) else prompt
    said = [[_turn("assistant", answer)] if isinstance(answer, str) else answer for answer in answers]
    if isinstance(prompt, str) and all(turns[0]["role"] in ("system", "user") for turns in said):
        shared = _shared_length(said[0], said[-1])  # the answers are whole conversations, of which the prompt is a copy
        asked = said[0][:shared] or asked
    if all(turns[: len(asked)] == asked for turns in said):
        said = [turns[len(asked) :] for turns in said]
    if not all(map(_is_answer, said)):
        return None
    return _after_system(row, asked), *said


def _alpaca(row: FileRow) -> Parts | None:
    instruction, given, output = (_text(row, column) for column in ("instruction", "input", "output"))
    history = _parsed(row, "history", row.get("history")) or []
    if not isinstance(history, list) or not all(
        isinstance(pair, list) and list(map(type, pair)) == [str, str] for pair in history
    ):
        raise _wrong(row, "history", "a list of pairs of a question and its answer", history)
    turns = [_turn(role, text) for pair in history for role, text in zip(("user", "assistant"), pair, strict=True)]
    question = "\n\n".join(text for text in (instruction, given) if text.strip())
    return _joined(row, [*turns, _turn("user", question)], output)


def _after_system(row: FileRow, turns: Turns) -> Turns:
    """Puts the text of a column ``system`` before a conversation that has no such turn."""
    if not turns or turns[0]["role"] == "system" or not (system := _text(row, "system")).strip():
        return turns
    return [_turn("system", system), *turns]


def _turn(role: str, content: str) -> dict[str, Any]:
    return {"role": role, "content": content}


def _is_blank(value: Any) -> bool:
    return value is None or value == [] or (isinstance(value, str) and not value.strip())


def _has_content(part: Part) -> bool:
    """Whether a text has more than white space, or there are turns, and user and assistant say or call something in each."""
    if isinstance(part, str):
        return bool(part.strip())
    spoken = (turn for turn in part if turn["role"] in ("user", "assistant"))
    return bool(part) and all(not _is_blank(turn.get("content")) or turn.get("tool_calls") for turn in spoken)


def _is_answer(turns: Turns) -> bool:
    return _has_content(turns) and any(turn["role"] == "assistant" for turn in turns)


def _wrong(row: FileRow, column: str, needed: str, value: Any) -> ValueError:
    return ValueError(f"{row.place}: {column} must be {needed} (got {json.dumps(value, default=str)[:50]})")


def _text(row: FileRow, column: str, needed: str = "a text") -> str:
    """Returns the text in a column; empty for null. A whole number has one spelling, which other numbers do not."""
    value = row.get(column)
    if value is not None and type(value) not in (str, int):
        raise _wrong(row, column, needed + (": put it in quotes" if isinstance(value, float | bool) else ""), value)
    return "" if value is None else str(value)


def _part(row: FileRow, column: str) -> Part:
    value = row.get(column)
    if isinstance(value, list) or (not row.typed and value and WRITTEN_TURNS.match(value)):
        return _turns(row, column, value)
    return _text(row, column, "a text or a list of turns")


def _parsed(row: FileRow, column: str, value: Any) -> Any:
    """Returns a list or object, which a table may hold as a text of JSON."""
    if not isinstance(value, str):
        return value
    try:
        return json.loads(value) if value.strip() else None
    except (ValueError, RecursionError):
        raise _wrong(row, column, "JSON, with double quotes, as json.dumps() writes it", value) from None


def _turns(row: FileRow, column: str, value: Any) -> Turns:
    turns = _parsed(row, column, value)
    if not isinstance(turns, list):
        raise _wrong(row, column, 'a list of turns such as {"role": "user", "content": "…"}', turns)
    return [_checked_turn(row, column, _parsed(row, column, turn)) for turn in turns]


def _checked_turn(row: FileRow, column: str, written: Any) -> dict[str, Any]:
    """Returns a turn with a known ``role``, a ``content`` that is text, and no null values."""
    items = written.items() if isinstance(written, dict) else ()
    turn = {str(TURN_KEYS.get(key.lower(), key)): value for key, value in items if value is not None}
    has_content = any(TURN_KEYS.get(key.lower()) == "content" for key, _ in items)  # it may be null
    if "role" not in turn or not (has_content or turn.get("tool_calls")):
        raise _wrong(row, column, 'a text, or turns such as {"role": "user", "content": "…"}', written)
    if (role := ROLES.get(str(turn["role"]).strip().lower())) is None:
        raise _wrong(row, f"a role in {column}", "system, user, assistant or tool", turn["role"])
    if "content" in turn:
        turn["content"] = _content(row, column, turn["content"])
    return turn | {"role": role}


def _content(row: FileRow, column: str, content: Any) -> str:
    """Returns the text of a turn, which may be written as parts: ``[{"type": "text", "text": "…"}]``."""
    if isinstance(content, list) and all(isinstance(part, dict) and isinstance(part.get("text"), str) for part in content):
        return "".join(part["text"] for part in content)
    if type(content) not in (str, int):
        raise _wrong(row, f"a content in {column}", "a text; images and sound are not read", content)
    return str(content)


def _preference(row: FileRow) -> float:
    value = row.get("preference")
    if _is_blank(value):
        return 1.0
    if isinstance(value, str) and re.fullmatch(r"\s*[0-9]*[.,]?[0-9]+([eE][-+]?[0-9]+)?\s*", value):
        value = float(value.replace(",", "."))  # below 1, a comma cannot separate thousands
    if type(value) not in (int, float) or not 0 <= value <= 1:
        raise _wrong(row, "preference", "a number from 0 to 1", row.get("preference"))
    return float(value)


def _options(row: FileRow) -> dict[str, Any]:
    tools, options = (_parsed(row, column, row.get(column)) for column in ("tools", "chat_template_kwargs"))
    if not isinstance(tools or [], list):
        raise _wrong(row, "tools", "a list of JSON schemas", tools)
    if not isinstance(options or {}, dict):
        raise _wrong(row, "chat_template_kwargs", "an object", options)
    given = {name: value for name, value in (options or {}).items() if value is not None}
    if "chat_template" in given:
        raise ValueError(f"{row.place}: chat_template_kwargs cannot replace the template: set data.chat_template")
    return {"tools": tools or None} | given
