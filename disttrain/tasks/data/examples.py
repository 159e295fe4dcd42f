"""Turns rows into examples: a prompt with one answer or two, as text or as the turns of a conversation.

The forms are those of TRL's SFTTrainer and DPOTrainer, OpenAI's, LLaMA-Factory's, Alpaca's, Dolly's and ShareGPT's; ``trees.py``
assembles OpenAssistant's. The form is detected for each row, so files may mix forms. A row whose prompt or answer is empty, or
whose answer is marked as bad, is dropped and counted. A row of no known form is refused with its line. Columns that are not read
are reported.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from disttrain.tasks.data.cells import Cells, is_blank, json_or_itself
from disttrain.tasks.data.finding import Document
from disttrain.tasks.data.notes import RowNotes
from disttrain.tasks.data.rows import FileRow, read_rows
from disttrain.tasks.data.tool_calls import fit_arguments, tools_in
from disttrain.tasks.data.trees import Trees, holds_messages
from disttrain.tasks.data.turns import Turns, is_learned, is_turn, text_of_parts, turn_of, turns_in
from disttrain.tasks.data.verdicts import AS_KTO, is_marked_as_bad, preference_of

Part: TypeAlias = str | Turns
Parts: TypeAlias = tuple[Part, ...]
"""A prompt, and its answers."""

CONVERSATIONS = (("messages",), ("conversations",), ("conversation",), ("contents",))
USUAL = ("prompt", "completion")
ALPACA = ("instruction", "output")
DOLLY = ("instruction", "response")
QUESTION_COLUMNS = {ALPACA: ("instruction", "input"), DOLLY: ("instruction", "input", "context")}
"""The columns that make the user's turn."""
NAMED_FORMS = (USUAL, *CONVERSATIONS, ALPACA, DOLLY)
"""The forms of a row for supervised fine-tuning that have a column for the answer."""
TEXT = ("text",)
PAIR_COLUMNS = (
    ("chosen", "rejected"),
    ("preferred_output", "non_preferred_output"),
    ("chosen_messages", "rejected_messages"),
    ("chosen_response", "rejected_response"),
)
SEVERAL_COLUMNS = "For a prompt in several columns, list them all: data.prompt=[question,context]"
SYSTEM_COLUMNS = ("system", "systemInstruction", "system_instruction")
WRITTEN_TURNS = re.compile(r"""\s*\[\s*\{\s*["'](role|content|from|value)["']\s*:""")


class Example(NamedTuple):
    place: str
    """The file and line, for messages."""
    group: str
    """Examples of one group are either all trained on or all validated on."""
    prompt: bytes | Turns
    """UTF-8 or turns. It is empty if the answer is a whole text, or a whole conversation."""
    answers: tuple[Any, ...]
    """The chosen and the rejected answer, or the only answer; of the same type as ``prompt``."""
    source: str
    """The example's origin, or the person who prefers the first answer. A partition can divide examples by it."""
    preference: float = 1.0
    """The probability that the first answer is the better one."""
    options: Mapping[str, Any] = {}
    """Arguments of the chat template, such as tools."""
    is_one_text: bool = False
    """Whether the row has no prompt of its own, so that the answer may begin inside a word."""

    @property
    def is_whole_text(self) -> bool:
        return self.prompt == b""


def read_examples(
    file: Document,
    prompt: Sequence[str],
    answers: tuple[str, ...],
    notes: RowNotes,
    as_turns: bool = False,
    label: str | None = "",
) -> Iterator[Example]:
    """Yields the examples of a file. ``prompt`` names one column or several, and ``answers`` one or two.

    With ``as_turns``, a prompt and its answers that are texts in columns of their own become a conversation. ``label`` is the
    column that says whether an answer is good, as ``data.label`` names it.
    """
    columns = (" + ".join(prompt), *answers)
    for cells, is_of_a_tree in _rows(file, prompt, columns, notes):
        parts = _pair(cells, columns) if len(columns) == 3 else _single_answer(cells, *columns)
        if as_turns and parts and isinstance(parts[0], str) and parts[0] and cells.has(columns[0]):
            parts = _unified(cells, [turn_of("user", parts[0])], *parts[1:])
        if parts is None:
            cells.note("dropped for lack of a prompt or an answer")
        elif _is_to_be_learned(cells, parts, label):
            yield _example(cells, columns[0], parts, file.source, is_of_a_tree)
            cells.note_unread()


def _rows(file: Document, prompt: Sequence[str], columns: tuple[str, ...], notes: RowNotes) -> Iterator[tuple[Cells, bool]]:
    """Yields the rows with their whole prompt in ``columns[0]``, and whether each is an answer out of a tree."""
    trees = Trees(file.path, notes)
    unseen = list(prompt) if len(prompt) > 1 else []  # some rows may lack a part of the prompt, but not all
    row = None
    for row in read_rows(file.path):
        cells = Cells(row, notes)
        if len(prompt) > 1:
            unseen = [column for column in unseen if not row.has(column)]
            cells.add(columns[0], cells.join(prompt))
        if columns == USUAL and holds_messages(row) and not _names_its_answer(cells):
            yield from ((Cells(answer, notes), True) for answer in trees.answers(row))
        else:
            yield cells, False
    if row is None:
        notes.add("file", "without rows", str(file.path))
    elif unseen:
        raise ValueError(f"no row of {file.path} has {unseen[0]}: correct data.prompt, which names it ({row.contents})")


def _names_its_answer(cells: Cells) -> bool:
    return any(all(map(cells.is_filled, form)) for form in NAMED_FORMS)


def _is_to_be_learned(cells: Cells, parts: Parts, label: str | None) -> bool:
    """Whether labels and weights leave something of each answer. Notes what they exclude."""
    noun = "text" if parts[0] == "" else "answer"
    is_class = noun == "text" and label in (AS_KTO, None)  # as the label of a whole text is
    if not is_class and is_marked_as_bad(cells, label, noun):
        return False
    answers = [answer for answer in parts[1:] if isinstance(answer, list)]
    if not all(any(map(is_learned, turns)) for turns in answers):
        cells.note("dropped, as an answer has only turns of weight 0")
        return False
    if any(turn.get("weight") == 0 for turns in answers for turn in turns):
        cells.note("learned without the turns of weight 0")
    return True


def _example(cells: Cells, prompt_column: str, parts: Parts, source: str, is_of_a_tree: bool) -> Example:
    named, place, preference = cells.get("source"), cells.row.place, preference_of(cells)
    source = source if is_blank(named) else " ".join(str(named).split())
    prompt, *answers = parts
    if isinstance(prompt, str):
        written, *texts = (str(part).encode("utf-8", "surrogatepass") for part in parts)
        is_one_text = not cells.is_filled(prompt_column)
        return Example(place, prompt or str(answers[0]), written, tuple(texts), source, preference, is_one_text=is_one_text)
    asked: Any = prompt or answers[0][:-1]
    if is_of_a_tree:  # its branches share turns, so all of them go into the same split
        asked = asked[: next((index + 1 for index, turn in enumerate(asked) if turn["role"] == "user"), None)]
    group = json.dumps([(turn["role"], turn.get("content")) for turn in asked])
    tools = tools_in(cells, _request(cells.row.get(prompt_column)) or _request(cells.row.get("input")))
    calls = [call for part in parts if isinstance(part, list) for turn in part for call in turn.get("tool_calls", ())]
    fit_arguments(cells, calls, tools)
    return Example(place, group, prompt, tuple(answers), source, preference, {"tools": tools or None} | _options(cells))


def _single_answer(cells: Cells, prompt: str, answer: str) -> Parts | None:
    """Returns the prompt and the only answer of a row; None if one is empty."""
    compared = PAIR_COLUMNS if answer == "chosen" else [pair for pair in PAIR_COLUMNS if pair[0] == answer]
    if (both := _first_filled(cells, compared)) and not (cells.has(prompt) and cells.has(answer)):
        pair = _pair(cells, (prompt, *both))
        return None if pair is None else pair[:2]
    form = _form(cells, prompt, answer)
    if form == (prompt, answer):
        return _unified(cells, _part(cells, prompt), _part(cells, answer))
    if form in QUESTION_COLUMNS:
        return _unified(cells, _instructions(cells, QUESTION_COLUMNS[form]), cells.text(form[1]))
    if form == TEXT:
        text = cells.text("text")
        return ("", text) if text.strip() else None
    written = cells.get(form[0])
    turns = [] if is_blank(written) else _after_system(cells, turns_in(cells, form[0], written))
    if turns and turns[-1]["role"] != "assistant" and cells.is_filled("chosen"):
        cells.note("read without the pair of answers, which needs data.name=preferences or data.answer=chosen")
    return ([], turns) if _is_answer(turns) else None


def _form(cells: Cells, prompt: str, answer: str) -> tuple[str, ...]:
    """Returns the columns to read. Other forms count only if the user has named no column."""
    is_default = (prompt, answer) == USUAL
    form = _first_filled(cells, [*NAMED_FORMS, TEXT] if is_default else [(prompt, answer)])
    if form is not None and not (form == TEXT and _has_misnamed_answer(cells)):
        return form
    others = "; or messages; or instruction, and output or response; or text. data.prompt and data.answer name other columns"
    others += f". {SEVERAL_COLUMNS}"
    if pair := _first_filled(cells, PAIR_COLUMNS):
        others += f". For a file of preferences, set data.name=preferences, or data.answer={pair[0]}"
    raise cells.missing((prompt, answer), others if is_default else _advice_for_messages(cells.row))


def _advice_for_messages(row: FileRow) -> str:
    fix = "data.name=answers reads these, if neither data.prompt nor data.answer is set"
    return f". This row holds messages with a role, as a tree or one by one: {fix}" if holds_messages(row) else ""


def _has_misnamed_answer(cells: Cells) -> bool:
    """Whether a row with a ``text`` has a prompt whose answer is misnamed."""
    is_whole = any(all(map(cells.has, form)) for form in NAMED_FORMS)
    return not is_whole and (cells.has(USUAL[0]) or cells.has(ALPACA[0]))


def _first_filled(cells: Cells, forms: Sequence[tuple[str, ...]]) -> tuple[str, ...] | None:
    """Returns the form that a row has. A table whose rows have several forms has empty cells for those of the other rows."""
    empty = None
    for form in forms:
        if all(map(cells.has, form)):
            if any(map(cells.is_filled, form)):
                return form
            empty = empty or form
    return empty


def _pair(cells: Cells, columns: tuple[str, ...]) -> Parts | None:
    """Returns the prompt, the chosen and the rejected answer of a row; None if one is empty."""
    compared = _first_filled(cells, PAIR_COLUMNS if columns[1:] == PAIR_COLUMNS[0] else [columns[1:]])
    if compared is None:
        others = f". data.prompt, data.chosen and data.rejected name other columns. {SEVERAL_COLUMNS}"
        raise cells.missing(columns, _advice_for_messages(cells.row) or others)
    prompt, chosen, rejected = (_part(cells, column) for column in (columns[0], *compared))
    if not (_has_content(chosen) and _has_content(rejected)):
        return None
    shared = _shared_length(chosen, rejected) if type(chosen) is type(rejected) else 0
    if columns[0] == "prompt" and not _has_content(prompt) and (asked := _other_prompt(cells, chosen, shared)):
        return _unified(cells, asked, chosen, rejected)
    if cells.has(columns[0]) and (_has_content(prompt) or isinstance(chosen, str)):
        return _unified(cells, prompt, chosen, rejected)
    if shared <= 0 or (isinstance(chosen, str) and not chosen[:shared].strip()) or columns[0] != "prompt":
        others = f", unless both answers begin with the prompt. data.prompt names another column. {SEVERAL_COLUMNS}"
        raise cells.missing((columns[0], *compared), others)
    if not cells.has(columns[0]):  # reported, because a misnamed column can look like this
        cells.note("without a prompt, which is taken to be what both answers begin with")
    return _unified(cells, chosen[:shared], chosen[shared:], rejected[shared:])


def _other_prompt(cells: Cells, chosen: Part, shared: int) -> Turns:
    """Returns the prompt of a pair in LLaMA-Factory's or OpenAI's columns. It is empty if the answers hold it themselves."""
    if isinstance(chosen, list) and chosen[0]["role"] != "assistant":
        return []
    for column in (*(form[0] for form in CONVERSATIONS), "input"):
        if _holds_turns(json_or_itself(cells.row.get(column))):
            turns = _conversation(cells, column)
            said = [turn_of("assistant", chosen)] if isinstance(chosen, str) else chosen
            return turns[: -len(said)] if turns[-len(said) :] == said else turns
    question = next((cells.row.get(column) for column in ("instruction", "input") if cells.is_filled(column)), None)
    if not isinstance(question, str) or (isinstance(chosen, str) and question.strip() in chosen[: shared + 1]):
        return []
    return _instructions(cells, QUESTION_COLUMNS[ALPACA])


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


def _unified(cells: Cells, prompt: Part, *answers: Part) -> Parts | None:
    """Returns a prompt and its answers in one type; None if one is empty.

    If any part is a list of turns, each text becomes a turn. Turns that the answers repeat from the prompt are left out.
    """
    if not all(map(_has_content, (prompt, *answers))):
        return None
    if all(isinstance(part, str) for part in (prompt, *answers)):
        return prompt, *answers
    asked = [turn_of("user", prompt)] if isinstance(prompt, str) else prompt
    said = [[turn_of("assistant", answer)] if isinstance(answer, str) else answer for answer in answers]
    if isinstance(prompt, str) and all(turns[0]["role"] in ("system", "user") for turns in said):
        shared = _shared_length(said[0], said[-1])  # the answers are whole conversations, of which the prompt is a copy
        asked = said[0][:shared] or asked
    if all(turns[: len(asked)] == asked for turns in said):
        said = [turns[len(asked) :] for turns in said]
    if not all(map(_is_answer, said)):
        return None
    return _after_system(cells, asked), *said


def _instructions(cells: Cells, columns: Sequence[str]) -> Turns:
    """Returns the prompt of a row in Alpaca's or Dolly's form, whose question is in ``columns``."""
    history = cells.parsed("history", cells.get("history")) or []
    if not isinstance(history, list) or not all(
        isinstance(pair, list) and list(map(type, pair)) == [str, str] for pair in history
    ):
        raise cells.wrong("history", "a list of pairs of a question and its answer", history)
    turns = [turn_of(role, text) for pair in history for role, text in zip(("user", "assistant"), pair, strict=True)]
    return [*turns, turn_of("user", cells.join(columns))]


def _after_system(cells: Cells, turns: Turns) -> Turns:
    """Puts the text of a column ``system`` before a conversation that has no such turn."""
    column = next(filter(cells.is_filled, SYSTEM_COLUMNS), None)
    if column is None or not turns or turns[0]["role"] == "system":
        return turns
    return [turn_of("system", text_of_parts(cells, column)), *turns]


def _has_content(part: Part) -> bool:
    """Whether a text has more than white space, or there are turns, and user and assistant say or call something in each."""
    if isinstance(part, str):
        return bool(part.strip())
    spoken = (turn for turn in part if turn["role"] == "user" or is_learned(turn))
    return bool(part) and all(not is_blank(turn.get("content")) or turn.get("tool_calls") for turn in spoken)


def _is_answer(turns: Turns) -> bool:
    return _has_content(turns) and any(turn["role"] == "assistant" for turn in turns)


def _part(cells: Cells, column: str) -> Part:
    value = cells.row.get(column)
    if isinstance(value, str) and not cells.row.typed:
        is_conversation = WRITTEN_TURNS.match(value) or _holds_turns(json_or_itself(value))
    else:
        is_conversation = _holds_turns(value)
        if not is_conversation and isinstance(value, list) and value and all(map(_is_part, value)):
            return text_of_parts(cells, column)
    if is_conversation or isinstance(value, list):
        return _conversation(cells, column)
    return cells.text(column, "a text or a list of turns")


def _is_part(value: Any) -> bool:
    return isinstance(value, dict) and value.get("type") == "text"


def _holds_turns(value: Any) -> bool:
    return is_turn(value[0] if isinstance(value, list) and value else value) or _request(value) is not None


def _request(value: Any) -> dict[str, Any] | None:
    """Returns ``value`` as an object if it is the prompt of OpenAI's preferences, with ``messages`` and ``tools``; else None."""
    value = json_or_itself(value)
    return value if isinstance(value, dict) and isinstance(value.get("messages"), list) else None


def _conversation(cells: Cells, column: str) -> Turns:
    value = cells.get(column)
    request = _request(value)
    return turns_in(cells, column, value if request is None else request["messages"])


def _options(cells: Cells) -> dict[str, Any]:
    options = cells.parsed("chat_template_kwargs", cells.get("chat_template_kwargs"))
    if not isinstance(options or {}, dict):
        raise cells.wrong("chat_template_kwargs", "an object", options)
    given = {name: value for name, value in (options or {}).items() if value is not None}
    if "chat_template" in given:
        raise ValueError(f"{cells.row.place}: chat_template_kwargs cannot replace the template: set data.chat_template")
    return given
