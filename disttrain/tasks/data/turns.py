"""Reads the turns of a conversation, as OpenAI, ShareGPT, LLaMA-Factory and others write them, into one form.

A turn has a known ``role`` and no null values. Its ``content`` is a text, which may be missing if it has ``tool_calls``. A turn
that is excluded from the loss has a ``weight`` of 0. Other keys stay as they are, for the chat template.
"""

import json
from typing import Any, TypeAlias

from disttrain.tasks.data.cells import Cells, is_blank
from disttrain.tasks.data.tool_calls import calls_in, split_calls
from disttrain.tasks.data.verdicts import WEIGHT_KEYS, has_no_weight, weights_of

Turn: TypeAlias = dict[str, Any]
Turns: TypeAlias = list[Turn]

RESULT_ROLES = ("tool", "function", "ipython", "observation", "environment")
"""The names that templates have for the turn with a tool's result."""
CALLING_ROLES = ("function_call", "tool_call")
"""Roles of the assistant's turns whose text is the JSON of a call."""
ROLES = {
    **{role: role for role in ("system", "developer", "user", "assistant", *RESULT_ROLES)},
    **dict.fromkeys(("human", "prompter"), "user"),
    **dict.fromkeys(("gpt", "chatgpt", "bot", "model", *CALLING_ROLES), "assistant"),
    **dict.fromkeys(("function_response", "tool_response", "tool_result"), "tool"),
}
TURN_KEYS = {
    **{key: key for key in ("role", "content", "tool_calls", "function_call", *WEIGHT_KEYS)},
    "from": "role",
    "value": "content",
}
REASONING_KEYS = ("reasoning_content", "reasoning", "thinking")
TEXT_KINDS = ("text", "input_text", "output_text", "refusal")
TURN_FORM = '{"role": "user", "content": "…"}'


def turn_of(role: str, content: str) -> Turn:
    return {"role": role, "content": content}


def is_turn(value: Any) -> bool:
    return isinstance(value, dict) and any(_key(key) == "role" for key in value)


def is_learned(turn: Turn) -> bool:
    return turn["role"] == "assistant" and turn.get("weight") != 0


def turns_in(cells: Cells, column: str, value: Any) -> Turns:
    """Returns the turns in a column's value: a list of them or a single one, perhaps as a text of JSON."""
    written = cells.parsed(column, value)
    if is_turn(written):
        written = [written]
    if not isinstance(written, list):
        raise cells.wrong(column, f"a list of turns such as {TURN_FORM}", written)
    turns: Turns = []
    was_call = False
    for each in written:
        keys = _keys(cells, column, cells.parsed(column, each))
        is_call = keys["role"] in CALLING_ROLES
        read = _read(cells, column, keys)
        if is_call and was_call and not read[-1].get("content") and is_learned(read[-1]) == is_learned(turns[-1]):
            turns[-1]["tool_calls"] += read[-1]["tool_calls"]  # calls that are made together
        else:
            turns += read
        was_call = is_call and "tool_calls" in turns[-1]
    return _with_named_results(turns)


def _key(key: str) -> str:
    return TURN_KEYS.get(key.strip().lower(), key)


def _keys(cells: Cells, column: str, written: Any) -> Turn:
    """Returns a turn's values under the standard keys, without nulls."""
    items = [(_key(key), value) for key, value in written.items()] if isinstance(written, dict) else []
    turn = {key: value for key, value in items if value is not None}
    if "role" not in turn or not any(key in ("content", "parts", "tool_calls", "function_call") for key, _ in items):
        raise cells.wrong(column, f"a text, or turns such as {TURN_FORM}", written)
    if (role := str(turn["role"]).strip().lower()) not in ROLES:
        raise cells.wrong(f"a role in {column}", "system, user, assistant or tool", turn["role"])
    if "parts" in turn and "content" not in turn:  # Gemini's form
        turn["content"] = turn.pop("parts")
    return turn | {"role": role}


def _read(cells: Cells, column: str, keys: Turn) -> Turns:
    """Returns one turn in the standard form. Tool results among the parts of its content become turns that precede it."""
    weights = weights_of(cells, column, keys)
    turn = {key: value for key, value in keys.items() if key not in ("tool_calls", "function_call", "weight", *weights)}
    turn["role"] = ROLES[keys["role"]]
    calls = [keys.get("tool_calls"), keys.get("function_call")]
    results: Turns = []
    if keys["role"] in CALLING_ROLES and not is_blank(content := turn.pop("content", None)):
        text, written = split_calls(content) if isinstance(content, str) else ("", [content])
        calls += written
        turn |= {"content": text} if text else {}
    elif "content" in turn:
        parts = _Parts(cells, column, turn["content"], is_result=turn["role"] in RESULT_ROLES)
        turn |= {"content": parts.text} | ({"reasoning_content": parts.reasoning} if parts.reasoning else {})
        calls += parts.calls
        results = parts.results
    if read := [call for written in calls for call in calls_in(cells, column, written)]:
        if turn["role"] != "assistant":
            raise cells.wrong(f"the role of a turn with tool calls in {column}", "assistant", keys["role"])
        turn["tool_calls"] = read
    if turn["role"] == "assistant" and has_no_weight(cells, weights):
        turn["weight"] = 0
    return results if results and is_blank(turn["content"]) else [*results, turn]


class _Parts:
    """The content of a turn, taken apart. It may be a list of parts such as ``{"type": "text", "text": "…"}``."""

    def __init__(self, cells: Cells, column: str, content: Any, is_result: bool = False) -> None:
        self.text = ""
        self.reasoning = ""
        self.calls: list[Any] = []
        self.results: Turns = []
        self._cells = cells
        self._column = column
        parts = content if isinstance(content, list) else [content]
        if is_result and type(content) not in (str, int) and not (parts and all(map(_is_typed_part, parts))):
            self.text = json.dumps(content, ensure_ascii=False, default=str)
            return
        for part in parts:
            self._add(part)

    def _add(self, part: Any) -> None:
        if type(part) in (str, int):
            self.text += str(part)
            return
        keys = {key: value for key, value in part.items() if value is not None} if isinstance(part, dict) else {}
        kind = str(keys.get("type", "text"))
        text = next((keys[key] for key in ("text", "value", "content", kind) if isinstance(keys.get(key), str)), None)
        if kind in ("tool_call", "tool_use"):
            self.calls.append(keys.get("value") or keys)
        elif kind == "tool_result":
            result = _Parts(self._cells, self._column, keys.get("content", keys.get("value", "")), is_result=True)
            link = {"tool_call_id": keys["tool_use_id"]} if "tool_use_id" in keys else {}
            self.results.append(turn_of("tool", result.text) | link)
        elif text is not None and (kind in REASONING_KEYS or keys.get("thought") is True):
            self.reasoning += text
        elif text is not None and (kind in TEXT_KINDS or keys.get("text")):
            self.text += text
        else:
            raise self._cells.wrong(f"a content in {self._column}", "a text; images and sound are not read", part)


def _is_typed_part(value: Any) -> bool:
    """Whether this is a part of a content, and not some object that a tool has returned."""
    if not isinstance(value, dict):
        return False
    keys = {key for key, item in value.items() if item is not None}
    return keys == {"text"} or value.get("type") in (*TEXT_KINDS, "image", "image_url", "audio", "video")


def text_of_parts(cells: Cells, column: str) -> str:
    """Returns the text in a column, which may be written as the content of a turn is."""
    value = cells.get(column)
    if not isinstance(value, list | dict):
        return cells.text(column)
    return _Parts(cells, column, value.get("parts", value) if isinstance(value, dict) else value).text


def _with_named_results(turns: Turns) -> Turns:
    """Gives each result the name of its tool, which some templates write: by the call's id, or else in the order of the calls."""
    waiting: list[dict[str, Any]] = []
    for turn in turns:
        if turn["role"] not in RESULT_ROLES:
            waiting = list(turn.get("tool_calls", ()))
        elif waiting:
            by_id = (call for call in waiting if "id" in call and call["id"] == turn.get("tool_call_id"))
            by_name = (call for call in waiting if call["function"]["name"] == turn.get("name"))
            call = next(by_id, None) or next(by_name, waiting[0])
            waiting.remove(call)
            turn.setdefault("name", call["function"]["name"])
            if "id" in call:
                turn.setdefault("tool_call_id", call["id"])
    return turns
