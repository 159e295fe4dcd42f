"""Finds the parts of a conversation that a chat template silently leaves out.

The template renders a conversation of the same shape, with a unique marker in place of each text. A marker that is missing from
the result stands for something that the model never sees. Searching for the real texts would not work: templates escape them, and
short texts recur.
"""

import json
from collections.abc import Iterator, Mapping
from functools import lru_cache
from typing import Any

from disttrain.tasks.data.cells import is_blank
from disttrain.tasks.data.chat import END_OF_REASONING, Chat, Template
from disttrain.tasks.data.dialects import example_call, example_tool, with_short_ids
from disttrain.tasks.data.turns import REASONING_KEYS, RESULT_ROLES, Turn, Turns

TOOL_CALLS = "the tool calls"
ANSWER = "the answer"
FATAL = (TOOL_CALLS, ANSWER)
"""A row that loses one of these parts is dropped. It would teach an empty answer, or one that comes from nowhere."""
KNOWN_KEYS = ("role", "content", "tool_calls", "tool_call_id", "name", "weight", *REASONING_KEYS)
SHAPES = 1024
"""The number of shapes of conversations whose omissions are remembered."""


class Omissions:
    """Finds what one template leaves out, and caches the result for each shape of conversation."""

    def __init__(self, template: Template) -> None:
        self._template = template
        self._unwritten = lru_cache(SHAPES)(self._find_unwritten)

    def parts(self, turns: Turns, options: Mapping[str, Any]) -> list[str]:
        """Describes each part of ``turns`` that the template leaves out. If it refuses the turns, encoding reports that later."""
        markers = _Markers()
        last = max((index for index, turn in enumerate(turns) if turn["role"] == "assistant"), default=0)
        marked = [markers.turn(turn, index == last, self._template) for index, turn in enumerate(with_short_ids(turns))]
        tools = {"tools": [example_tool(markers.new("the list of tools"))]} if options.get("tools") else {}
        return self._unwritten(json.dumps([marked, {**options, **tools}, markers.meanings], default=str))

    def unread_keys(self, turns: Turns, options: Mapping[str, Any]) -> Iterator[str]:
        """Yields the keys of ``turns`` and of ``options`` that the template does not mention."""
        keys = [key for turn in turns for key, value in turn.items() if key not in KNOWN_KEYS and not is_blank(value)]
        return (key for key in (*keys, *options) if key != "tools" and not self._template.mentions(key))

    def _find_unwritten(self, shape: str) -> list[str]:
        turns, options, meanings = json.loads(shape)
        try:
            text = Chat(self._template, options).text(turns)
        except ValueError:
            has_no_form = TOOL_CALLS in meanings.values() and not self._template.dialect(options).writes_calls
            return [TOOL_CALLS] if has_no_form else []
        return list(dict.fromkeys(meaning for marker, meaning in meanings.items() if marker not in text))


class _Markers:
    """Makes unique markers, and remembers in ``meanings`` which part of a conversation each one replaces."""

    def __init__(self) -> None:
        self.meanings: dict[str, str] = {}

    def new(self, meaning: str) -> str:
        marker = f"7391{len(self.meanings):06}"  # digits, which no filter of a template changes
        self.meanings[marker] = meaning
        return marker

    def turn(self, turn: Turn, is_last_answer: bool, template: Template) -> Turn:
        """Returns a turn with markers for its texts."""
        marked = {key: value for key, value in turn.items() if key in KNOWN_KEYS or template.mentions(key)}
        reasoning = "the reasoning" if is_last_answer else "the reasoning of earlier answers"
        if keys := [key for key in REASONING_KEYS if not is_blank(turn.get(key))]:
            marked |= dict.fromkeys(keys, self.new(reasoning))
        if "tool_calls" in turn:
            marked["tool_calls"] = [self._call(call) for call in turn["tool_calls"]]
        if not is_blank(turn.get("name")):
            marked["name"] = "tool" if turn["role"] in RESULT_ROLES else self.new("the speakers' names")
        content = turn.get("content", "")
        thought, end, said = content.rpartition(END_OF_REASONING) if turn["role"] == "assistant" else ("", "", content)
        marked["content"] = self.new(_meaning(turn, is_last_answer)) if said.strip() else ""
        if end and thought.replace("<think>", "").strip():
            meaning = f"{reasoning} before {end}" if is_last_answer else reasoning
            marked["content"] = f"<think>\n{self.new(meaning)}\n{end}\n\n{marked['content']}"
        return marked

    def _call(self, call: dict[str, Any]) -> dict[str, Any]:
        arguments = {"key": self.new(TOOL_CALLS)} if call["function"]["arguments"] else {}
        return example_call(self.new(TOOL_CALLS), arguments) | {"id": call["id"]}


def _meaning(turn: Turn, is_last_answer: bool) -> str:
    if turn["role"] in RESULT_ROLES:
        return "the results of tools"
    if "tool_calls" in turn:
        return "the text beside a tool call"
    if turn["role"] == "assistant":
        return ANSWER if is_last_answer else "earlier answers"
    return f"the {turn['role']}'s turn"
