"""Chat templates, which ``transformers`` renders: the text and the tokens of a conversation."""

import json
import re
from collections.abc import Mapping
from datetime import datetime
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from disttrain.tasks.data.dialects import QUESTION, Dialect, example_tool
from disttrain.tasks.data.turns import RESULT_ROLES, Turns, turn_of

OWN = "own"
PLAIN = "plain"
PLAIN_TEMPLATE = """\
{{- bos_token or '' }}
{%- for message in messages %}
    {%- if tools or message.tool_calls %}
        {{- raise_exception('the plain template has no form for tools') }}
    {%- endif %}
    {{- ('' if loop.first else '\\n\\n') + message.role | capitalize + ': ' + message.content }}
    {{- (eos_token or '') if message.role == 'assistant' else '' }}
{%- endfor %}
{{- '\\n\\nAssistant:' if add_generation_prompt else '' -}}
"""
"""A template for any base model: it needs no tokens but the model's own end of text."""
TODAY = datetime(2024, 7, 26)
"""The date for templates that print one. With the real date, hosts and resumed runs would have different tokens."""
PLACEHOLDER = "\U000f0001\U000f0002"
"""A content that no conversation has, to find where a template puts a turn."""
END_OF_REASONING = "</think>"


def read_template(setting: str | None) -> str | None:
    """Returns the template that ``data.chat_template`` names; None stands for the tokenizer's own."""
    if setting is None or setting == OWN:
        return None
    if setting == PLAIN:
        return PLAIN_TEMPLATE
    try:
        return Path(setting).expanduser().read_text(encoding="utf-8-sig")
    except (OSError, ValueError) as error:
        cause = getattr(error, "strerror", None) or "not UTF-8 text; save it as UTF-8"
        raise ValueError(f"chat_template must be {OWN}, {PLAIN} or a .jinja file; cannot read {setting[:100]}: {cause}") from None


def with_fixed_date(template: Any) -> Any:
    """Returns a template, or a tokenizer's templates by name, with :data:`TODAY` wherever it asks for the date."""
    if isinstance(template, dict):
        return {name: with_fixed_date(each) for name, each in template.items()}
    call = r"""strftime_now\(\s*(["'])(.*?)\1\s*\)"""
    return template and re.sub(call, lambda found: json.dumps(TODAY.strftime(found[2])), template)


class Template:
    """The chat template of a tokenizer of ``transformers``. A tokenizer may have another one for rows with tools."""

    def __init__(self, tokenizer: Any) -> None:
        self.tokenizer = tokenizer
        self._dialects = {
            False: Dialect(partial(self._apply, tokenize=False)),
            True: Dialect(partial(self._apply, tokenize=False, tools=[example_tool("tool")])),
        }

    def dialect(self, options: Mapping[str, Any]) -> Dialect:
        return self._dialects[bool(options.get("tools"))]

    def apply(self, turns: Turns, **arguments: Any) -> Any:
        """Calls ``apply_chat_template`` with turns in the form that the template wants. Raises ValueError if it refuses them."""
        written = self.dialect(arguments).written(turns)
        try:
            return self._apply(written, **arguments)
        except ValueError as error:
            if not arguments.get("tools") and not any("tool_calls" in turn or turn["role"] in RESULT_ROLES for turn in turns):
                raise
            fix = "If it has no form for these tools, calls or results, set data.chat_template to a .jinja file that has"
            raise ValueError(f"{str(error).rstrip('.!')}. {fix}") from error

    def _apply(self, turns: Turns, **arguments: Any) -> Any:
        try:
            return self.tokenizer.apply_chat_template(turns, **arguments)
        except Exception as error:  # a template may raise anything
            raise ValueError(f"the chat template refuses this conversation: {error}") from error

    def mentions(self, name: str) -> bool:
        """Whether the template's code has ``name``, as a variable or as a key."""
        return name in self._names

    @cached_property
    def _names(self) -> set[str]:
        template = self.tokenizer.chat_template
        source = " ".join(template.values()) if isinstance(template, dict) else template
        code = " ".join(re.findall(r"\{[{%].*?[%}]\}", source, re.DOTALL))
        prose = r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*\""""
        return set(re.findall(r"\w+", re.sub(prose, lambda text: text[0] if text[0][1:-1].isidentifier() else " ", code)))

    @cached_property
    def closing(self) -> str | None:
        """The text after the assistant's last answer; None if the template refuses a simple conversation."""
        try:
            return self.apply([QUESTION, turn_of("assistant", PLACEHOLDER)], tokenize=False).partition(PLACEHOLDER)[2]
        except ValueError:
            return None

    @cached_property
    def last_prompt_token(self) -> int:
        """The token that ends the generation prompt; -1 if the template refuses a simple question."""
        try:
            return self.apply([QUESTION], return_dict=True, add_generation_prompt=True)["input_ids"][-1]
        except (ValueError, IndexError):
            return -1

    def end_of_turn(self) -> int | None:
        """Returns the special token with which the template ends the assistant's last turn, if it has one."""
        special = set(self.tokenizer.get_added_vocab().values())
        ids = self.tokenizer(self.closing or "", add_special_tokens=False)["input_ids"]
        return next((token for token in ids if token in special and self.tokenizer.decode([token]).strip()), None)


class Chat:
    """A chat template, with the arguments that one row gives it."""

    def __init__(self, template: Template, options: Mapping[str, Any]) -> None:
        self._template = template
        self._options = options

    def text(self, turns: Turns, to_answer: bool = False) -> str:
        """Renders a conversation; with ``to_answer``, it ends with the generation prompt for the assistant's next turn."""
        return self._apply(turns, tokenize=False, add_generation_prompt=to_answer)

    def ids(self, turns: Turns, to_answer: bool = False) -> list[int]:
        return self._apply(turns, return_dict=True, add_generation_prompt=to_answer)["input_ids"]

    @property
    def marks_answers(self) -> bool:
        source = self._template.tokenizer.get_chat_template(None, self._options.get("tools"))
        return re.search(r"\{%-?\s*generation\s*-?%\}", source) is not None

    def marked(self, turns: Turns) -> tuple[list[int], list[int]]:
        """Returns the tokens of a conversation, and 1 for each that the template marks as the assistant's."""
        encoded = self._apply(turns, return_dict=True, return_assistant_tokens_mask=True)
        return encoded["input_ids"], encoded["assistant_masks"]

    def _apply(self, turns: Turns, **arguments: Any) -> Any:
        if taken := sorted(arguments.keys() & self._options.keys()):
            raise ValueError(f"chat_template_kwargs cannot set {taken[0]}: remove it")
        return self._template.apply(turns, **arguments, **self._options)
