"""Adapts turns to a chat template. Templates expect different forms of a turn, which are found by rendering test conversations.

Most templates want the arguments of a tool call as an object, but DeepSeek-V3's wants a string. Some fail on a turn with calls
and no content, and others write an empty text for an empty content. Templates of vision models want a content as a list of parts.
"""

import json
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from itertools import product
from typing import Any

from disttrain.tasks.data.cells import is_blank
from disttrain.tasks.data.turns import RESULT_ROLES, Turn, Turns, turn_of

PROBE_WORD = "Zq7Word"
"""A text that no template has, and that none escapes."""
QUESTION = turn_of("user", "Hello")


def example_call(name: str, arguments: Any) -> dict[str, Any]:
    return {"type": "function", "function": {"name": name, "arguments": arguments}}


def example_tool(name: str) -> dict[str, Any]:
    parameters = {"type": "object", "properties": {"key": {"type": "string", "description": "A key"}}, "required": ["key"]}
    return {"type": "function", "function": {"name": name, "description": "A tool", "parameters": parameters}}


@dataclass(frozen=True)
class CallForm:
    """The form in which a template expects tool calls."""

    arguments_as_text: bool = False
    without_content: bool = False
    """Whether a turn that only calls has no content, rather than an empty one."""
    short_ids: bool = False
    """Whether calls and results need ids of nine letters, as Mistral's do."""


class Dialect:
    """The form of turns that a template wants. ``render`` applies the template to turns, or raises ValueError."""

    def __init__(self, render: Callable[[Turns], str]) -> None:
        self._render = render
        self._roles: dict[str, str] = {}

    def written(self, turns: Turns) -> Turns:
        """Returns ``turns`` in the template's form. Raises ValueError if the template cannot write a call's arguments."""
        calls = [call["function"] for turn in turns for call in turn.get("tool_calls", ())]
        for call in calls:
            if isinstance(call["arguments"], str) and self.writes_calls and not self._takes_any_text:
                raise ValueError(f"the arguments of the tool call {call['name']} are not the JSON of an object, which the chat "
                                 f"template needs: correct or remove the row (got {call['arguments'][:50]})")  # fmt: skip
        named = [turn | {"role": self._role(turn["role"])} for turn in turns]
        return self._in_form(named, self._call_form if calls else CallForm())

    def _in_form(self, turns: Turns, form: CallForm) -> Turns:
        several = any(len(calls := turn.get("tool_calls", ())) > 1 and "id" not in calls[0] for turn in turns)
        if form.short_ids or (several and self._mixes_up_results):
            turns = with_short_ids(turns)
        return [self._turn(turn, form) for turn in turns]

    def _turn(self, turn: Turn, form: CallForm) -> Turn:
        content = turn.get("content", "")
        written = turn | {"content": _as_parts(content) if self._needs_parts else content}
        if "tool_calls" in turn and form.without_content and is_blank(content):
            del written["content"]
        if "tool_calls" in turn and form.arguments_as_text:
            written["tool_calls"] = [_with_text(call) for call in turn["tool_calls"]]
        return written

    def _try_render(self, turns: Turns) -> str:
        try:
            return self._render(turns)
        except ValueError:
            return ""

    @cached_property
    def _needs_parts(self) -> bool:
        turns = [QUESTION, turn_of("assistant", PROBE_WORD)]
        as_parts = [turn | {"content": _as_parts(turn["content"])} for turn in turns]
        return PROBE_WORD not in self._try_render(turns) and PROBE_WORD in self._try_render(as_parts)

    @cached_property
    def _call_form(self) -> CallForm:
        """The form in which the template writes a call's arguments, and not as Python prints a dict."""
        arguments = {"key": PROBE_WORD}
        for short_ids, as_text in product((False, True), repeat=2):
            forms = (CallForm(as_text, without_content, short_ids) for without_content in (False, True))
            texts = {form: self._call_text(arguments, form) for form in forms}
            if sizes := {form: len(text) for form, text in texts.items() if PROBE_WORD in text and str(arguments) not in text}:
                return min(sizes, key=sizes.__getitem__)
        return CallForm()

    @cached_property
    def writes_calls(self) -> bool:
        return PROBE_WORD in self._call_text({"key": PROBE_WORD}, self._call_form)

    @cached_property
    def _takes_any_text(self) -> bool:
        """Whether the template writes arguments that are a text as they are, neither quoted nor in braces of its own."""
        text = self._call_text(f'{{"{PROBE_WORD}', self._call_form)
        return f'{{"{PROBE_WORD}' in text and f'{{{{"{PROBE_WORD}' not in text

    @cached_property
    def _mixes_up_results(self) -> bool:
        """Whether the template needs ids to tell which of several calls a result belongs to."""
        calling = {"role": "assistant", "tool_calls": [example_call(name, {}) for name in (PROBE_WORD, "other")]}
        turns = [QUESTION, calling, *(turn_of("tool", "Done") | {"name": name} for name in (PROBE_WORD, "other"))]
        texts = [
            self._try_render([self._turn(turn, self._call_form) for turn in each]) for each in (turns, with_short_ids(turns))
        ]
        return texts[0].count(PROBE_WORD) < texts[1].count(PROBE_WORD)

    def _call_text(self, arguments: Any, form: CallForm, *after: Turn) -> str:
        turns = [QUESTION, {"role": "assistant", "tool_calls": [example_call("tool", arguments)]}, *after]
        return self._try_render(self._in_form(turns, form))

    def _role(self, role: str) -> str:
        """Returns the template's name for a role. A tool's result keeps its role, unless "tool" is rendered specially."""
        if role == "developer" or role in RESULT_ROLES:
            if role not in self._roles:
                self._roles[role] = self._name_for_developer() if role == "developer" else self._name_for_result(role)
            return self._roles[role]
        return role

    def _name_for_developer(self) -> str:
        turns = [turn_of("developer", PROBE_WORD), QUESTION, turn_of("assistant", "Hello")]
        return "developer" if PROBE_WORD in self._try_render(self._in_form(turns, CallForm())) else "system"

    def _name_for_result(self, role: str) -> str:
        own, usual = (
            self._call_text({}, self._call_form, turn_of(name, PROBE_WORD) | {"name": "tool"}) for name in (role, "tool")
        )
        is_special = PROBE_WORD in usual and own.replace(role, "tool") != usual.replace(role, "tool")
        return "tool" if is_special else role


def with_short_ids(turns: Turns) -> Turns:
    """Numbers the calls, and gives each result the number of its call: by the id that it had, or else in their order."""
    numbered: Turns = []
    waiting: list[tuple[Any, str]] = []
    for index, turn in enumerate(turns):
        if "tool_calls" in turn:
            calls = [call | {"id": f"c{index:05}{number:03}"} for number, call in enumerate(turn["tool_calls"])]
            waiting = [(old.get("id"), new["id"]) for old, new in zip(turn["tool_calls"], calls, strict=True)]
            turn = turn | {"tool_calls": calls}
        elif turn["role"] in RESULT_ROLES and waiting:
            place = next((place for place, (old, _) in enumerate(waiting) if old == turn.get("tool_call_id")), 0)
            turn = turn | {"tool_call_id": waiting.pop(place)[1]}
        numbered.append(turn)
    return numbered


def _as_parts(text: str) -> list[dict[str, str]]:
    return [{"type": "text", "text": text}]


def _with_text(call: dict[str, Any]) -> dict[str, Any]:
    arguments = call["function"]["arguments"]
    text = arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False, default=str)
    return call | {"function": call["function"] | {"arguments": text}}
