"""Finds the character spans of the assistant's turns in a rendered conversation, so that the loss can be limited to them.

Few chat templates mark these spans, so they are found by rendering the conversation up to each of its turns.
"""

import re
from typing import TypeAlias

from disttrain.tasks.data.cells import is_blank
from disttrain.tasks.data.chat import PLACEHOLDER, Chat
from disttrain.tasks.data.dialects import PROBE_WORD
from disttrain.tasks.data.examples import common_length
from disttrain.tasks.data.turns import Turn, Turns

Span: TypeAlias = tuple[int, int]
OPEN_TAG = re.compile(r"<[^<>\s]{0,40}\Z")


def answer_spans(chat: Chat, turns: Turns, whole: str) -> list[tuple[Turn, Span]]:
    """Returns where each turn of the assistant begins and ends in ``whole``, the text of all ``turns``.

    A span begins after the generation prompt, and includes the token that ends the turn. A turn with tool calls may have two.
    """
    spans = []
    for index, turn in enumerate(turns):
        if turn["role"] == "assistant":
            found = _call_spans(chat, turns, index, whole) if "tool_calls" in turn else [_span(chat, turns, index, whole)]
            spans += [(turn, span) for span in found]
    return spans


def prompt_in(chat: Chat, turns: Turns, index: int, whole: str) -> str:
    """Returns the prompt of the turn at ``index``. ``whole`` is the rendered text of all ``turns``.

    Usually the prompt is the rendered text of the earlier turns. But some templates render these differently once an answer
    follows: Mistral's puts the system's turn into a question only if the question comes last. The prompt is then a prefix of
    ``whole``.
    """
    before = chat.text(turns[:index], to_answer=True)
    if whole.startswith(before):
        return before
    changed = _changed(turns, index - 1, content=PLACEHOLDER)
    _, found, tail = chat.text(changed).partition(PLACEHOLDER)
    prompting = chat.text(changed[:index], to_answer=True).partition(PLACEHOLDER)[2]
    begin = len(whole) - len(tail) + common_length(prompting, tail)
    return whole[:begin] if found and whole.endswith(tail) and begin > common_length(before, whole) else before


def _span(chat: Chat, turns: Turns, index: int, whole: str) -> Span:
    before = chat.text(turns[:index], to_answer=True) if index else None
    through = whole if index == len(turns) - 1 else chat.text(turns[: index + 1])
    begins_alike = before is not None and whole.startswith(before)
    begin, end = common_length(before or "", whole), common_length(through, whole)
    if begins_alike and end == len(through):
        return begin, end
    # The template treats the last turn specially: it may keep only its reasoning, or move the system's turn there.
    changed = _changed(turns, index, content=PLACEHOLDER)
    head, found, tail = chat.text(changed).partition(PLACEHOLDER)
    if not found:
        return begin, end
    if before is None or (not begins_alike and through != whole):
        begin = common_length(head, whole)
    elif not begins_alike:
        begin = common_length(prompt_in(chat, turns, index, whole), whole)
    closing = chat.text(changed[: index + 1]).partition(PLACEHOLDER)[2]
    return begin, len(whole) - len(tail) + common_length(closing, tail)


def _call_spans(chat: Chat, turns: Turns, index: int, whole: str) -> list[Span]:
    """Returns the spans of a turn with tool calls.

    The end of the calls is found by their last argument, because a template may write the content anywhere, or not at all.
    """
    *others, last = turns[index]["tool_calls"]
    changed = _changed(
        turns, index, tool_calls=[*others, last | {"function": last["function"] | {"arguments": {"key": PROBE_WORD}}}]
    )
    head, found, tail = chat.text(changed).rpartition(PROBE_WORD)
    if not found:
        return [_span(chat, turns, index, whole)]
    endings = [changed] if is_blank(turns[index].get("content")) else [changed, _changed(changed, index, content="")]
    closings = (chat.text(each[: index + 1]).rpartition(PROBE_WORD)[2] for each in endings)
    end = len(whole) - len(tail) + max(common_length(closing, tail) for closing in closings)
    if index:
        begin = common_length(prompt_in(chat, turns, index, whole), whole)
    else:
        begin = common_length(chat.text([{"role": "assistant", "content": PLACEHOLDER}]), head)
    if tag := OPEN_TAG.search(whole, max(0, begin - 50), begin):  # <think> may prompt an answer that begins with <tool_call>
        begin = tag.start()
    return [(begin, end), *_later_content(chat, turns, index, whole, end)]


def _later_content(chat: Chat, turns: Turns, index: int, whole: str, end: int) -> list[Span]:
    """Returns the span of a turn's text if the template writes it after the results of its calls, as Gemma 4's does."""
    if is_blank(turns[index].get("content")):
        return []
    head, found, tail = chat.text(_changed(turns, index, content=PLACEHOLDER)).partition(PLACEHOLDER)
    if not found or len(head) < end or not whole.startswith(head):
        return []
    return [(len(head), len(whole) - len(tail))]


def _changed(turns: Turns, index: int, **values: object) -> Turns:
    return [*turns[:index], turns[index] | values, *turns[index + 1 :]]
