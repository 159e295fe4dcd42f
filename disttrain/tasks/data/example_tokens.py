"""Tokenizes examples, and marks the tokens that are scored (the loss mask), as TRL's SFTTrainer and DPOTrainer do.

A prompt and its answer are encoded as one text, unless a token would then span their boundary. In that case, and unlike in TRL,
they are encoded apart: the prompt has the tokens that it will have at inference, and none of it is scored. A text gets the tokens
that the tokenizer adds, such as BOS, and the end token unless it has it. A conversation gets only what its chat template writes.

An example's ``prompt`` tells its form: bytes for a text, a list of turns for a prompt with answers, and ``[]`` for a whole
conversation, which is then its only answer. The assistant's turns are learned unless they have the weight 0.
"""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from importlib import metadata
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from disttrain.tasks.data.base import Tokens, Unit
from disttrain.tasks.data.chat import PLAIN, Chat, Template, with_fixed_date
from disttrain.tasks.data.encoders import dtype_for
from disttrain.tasks.data.examples import Example, common_length
from disttrain.tasks.data.omissions import Omissions
from disttrain.tasks.data.spans import answer_spans, prompt_in
from disttrain.tasks.data.tokenizer_files import (
    BYTES,
    TEMPLATE_FILE,
    TOKENIZER_SETTINGS,
    byte_tokenizer,
    digests,
    has_template,
    ids_of,
    json_file,
    load_json_tokenizer,
    load_pretrained,
    locate,
    named_end,
    usual_end,
)
from disttrain.tasks.data.turns import Turns, is_learned
from disttrain.tasks.huggingface_files import import_extra


class Scored(NamedTuple):
    """The tokens of a prompt with one answer, and the loss mask: True for each token that is a target."""

    tokens: Tokens
    scored: NDArray[np.bool_]


class ExampleEncoder:
    """Encodes examples with a tokenizer, which is loaded when it is first needed.

    ``template`` replaces the tokenizer's chat template. With ``score_all``, the tokens of prompts are scored too.
    """

    def __init__(
        self, tokenizer: str = BYTES, revision: str | None = None, template: str | None = None, score_all: bool = False
    ) -> None:
        self.name = tokenizer
        self.unit: Unit = "byte" if tokenizer == BYTES else "token"
        self._place: Path | None = None if tokenizer == BYTES else locate(tokenizer, revision)  # its file or folder
        self._template = template
        self._score_all = score_all

    @property
    def identity(self) -> dict[str, Any]:
        """Everything that decides the tokens of an example. The tokenizer need not be loaded for it."""
        return {
            "files": self._place and digests(self._place),
            "template": self._template,
            "score_all": self._score_all,
            "libraries": [_version("tokenizers"), _version("transformers")],
        }

    @cached_property
    def vocabulary_size(self) -> int:
        if self._place is None:
            return 256
        return max((self._pretrained if self._needs_transformers else self._plain_tokenizer).get_vocab().values()) + 1

    @cached_property
    def dtype(self) -> str:
        return "<u1" if self._place is None else dtype_for(self.vocabulary_size)

    @cached_property
    def end(self) -> str:
        """The token that ends a text; empty if the tokenizer has none."""
        if self._needs_transformers:
            return self._pretrained.eos_token or ""
        return (self._place and named_end(self._place)) or usual_end(self._plain_tokenizer) or ""

    @cached_property
    def has_template(self) -> bool:
        return self._template is not None or (self._place is not None and has_template(self._place))

    @property
    def ends_answers(self) -> bool:
        """Whether the chat template writes anything after the last answer. That of the GLM models does not."""
        return self._chat_template.closing != ""

    def stop_tokens(self) -> list[int]:
        """Returns the tokens that end an answer: the end of a text, and the template's end of a turn."""
        if not self._needs_transformers and not (self.has_template and _version("transformers")):
            return [self._plain_tokenizer.token_to_id(self.end)] if self.end else []
        ends = [self._pretrained.eos_token_id, self._chat_template.end_of_turn() if self.has_template else None]
        return [token for token in dict.fromkeys(ends) if token is not None]

    def encode(self, examples: Sequence[Example]) -> list[list[Scored]]:
        """Returns a sequence for each answer of each example. A ValueError names the example that cannot be encoded."""
        for example in examples:
            self._need_template(example)
        if self._needs_transformers or any(isinstance(example.prompt, list) for example in examples):
            _ = self._pretrained  # if it cannot be loaded, no example is to blame
        try:
            return self._encode(examples)
        except ValueError as error:
            if len(examples) == 1:
                raise ValueError(f"{examples[0].place}: {error}") from error
            return [self.encode([example])[0] for example in examples]

    def lost_parts(self, example: Example) -> list[str]:
        """Returns what the chat template leaves out of an example."""
        lost = (part for turns in self._conversations(example) for part in self._omissions.parts(turns, example.options))
        return list(dict.fromkeys(lost))

    def unread_keys(self, example: Example) -> list[str]:
        """Returns the keys of an example's turns, and its arguments for the chat template, that the template does not read."""
        return [key for turns in self._conversations(example) for key in self._omissions.unread_keys(turns, example.options)]

    def _conversations(self, example: Example) -> list[Turns]:
        self._need_template(example)
        return [example.prompt + answer for answer in example.answers] if isinstance(example.prompt, list) else []

    @cached_property
    def _chat_template(self) -> Template:
        return Template(self._pretrained)

    @cached_property
    def _omissions(self) -> Omissions:
        return Omissions(self._chat_template)

    def _need_template(self, example: Example) -> None:
        """Raises ValueError if the example is a conversation, and there is no chat template."""
        if isinstance(example.prompt, list) and not self.has_template:
            raise ValueError(f"{example.place} is a conversation, and the tokenizer {self.name} has no chat template: use the "
                             f'model\'s instruct version, or set data.chat_template={PLAIN} ("User: … Assistant: …") or to a '
                             ".jinja file")  # fmt: skip

    def _encode(self, examples: Sequence[Example]) -> list[list[Scored]]:
        """Encodes the examples of each form together, because a tokenizer does many texts in parallel."""
        texts = [example for example in examples if isinstance(example.prompt, bytes)]
        prompted = [example for example in examples if isinstance(example.prompt, list) and example.prompt]
        whole = [example for example in examples if example.prompt == []]
        encoded = zip(
            texts + prompted + whole,
            self._encode_texts(texts) + self._encode_prompted(prompted) + self._encode_conversations(whole),
            strict=True,
        )
        by_example = {id(example): sequences for example, sequences in encoded}
        masked = [self._mask_by_weight(example, by_example[id(example)]) for example in examples]
        return masked if self._score_all else list(map(self._split_after_prompts, examples, masked))

    def _split_after_prompts(self, example: Example, sequences: list[Scored]) -> list[Scored]:
        """Gives each generation prompt of a conversation its own tokens, where the answer has merged with its end."""
        for number, turns in enumerate(self._conversations(example)):
            tokens, scored = sequences[number]
            before_answers = tokens[:-1][scored[1:] & ~scored[:-1]]
            if (before_answers != self._chat_template.last_prompt_token).any():
                chat = Chat(self._chat_template, example.options)
                sequences[number] = self._split(chat, turns, len(example.prompt), sequences[number])
        return sequences

    def _split(self, chat: Chat, turns: Turns, num_asked: int, sequence: Scored) -> Scored:
        """Splits the tokens that span the beginning of an answer. The first ``num_asked`` turns are a prompt."""
        whole, ids, scored = chat.text(turns), sequence.tokens.tolist(), sequence.scored.tolist()
        if self._bare_ids(whole) != ids:  # the tokenizer escapes special tokens while it renders
            return sequence
        tokens = list(ids)
        for index in reversed(range(max(1, num_asked), len(turns))):
            if not is_learned(turns[index]) or not whole.startswith(prompt := chat.text(turns[:index], to_answer=True)):
                continue
            asked = self._bare_ids(prompt)
            if (first := common_length(asked, ids)) < len(asked):
                rest = self._continuation(whole[len(prompt) :])
                kept = common_length(ids[:first:-1], rest[::-1])
                merged, said = slice(first, len(ids) - kept), rest[: len(rest) - kept]
                tokens[merged] = asked[first:] + said
                scored[merged] = [False] * (len(asked) - first) + [any(scored[merged])] * len(said)
            if index == num_asked:  # the other answer of a pair may have merged
                scored[: len(asked)] = [False] * len(asked)
        return Scored(np.array(tokens, self.dtype), np.array(scored, bool))

    def _mask_by_weight(self, example: Example, sequences: list[Scored]) -> list[Scored]:
        """Removes the turns of weight 0 from the loss mask."""
        for turns, (tokens, scored) in zip(self._conversations(example), sequences, strict=False):
            if not any(turn.get("weight") == 0 for turn in turns[0 if self._score_all else len(example.prompt) :]):
                continue
            ids, spans = self._answer_slices(Chat(self._chat_template, example.options), turns)
            if ids != tokens.tolist():
                raise ValueError("a turn of weight 0 cannot be found where the tokenizer escapes special tokens: remove these")
            learned = _mask(len(ids), [span for learns, span in spans if learns])
            for span in (span for learns, span in spans if not learns):
                # In a whole conversation, the mask may come from the template's {% generation %} tags. These may enclose more of
                # the turn, such as its header, so the scored tokens next to the span are removed too.
                scored[span if self._score_all or example.prompt else _widened(span, scored & ~learned)] = False
        return sequences

    def _encode_texts(self, examples: Sequence[Example]) -> list[list[Scored]]:
        if self._place is None:
            return [[self._bytes(example.prompt, answer) for answer in example.answers] for example in examples]
        texts = []
        for example in examples:
            prompt, *answers = (part.decode("utf-8", "surrogatepass") for part in (example.prompt, *example.answers))  # type: ignore[union-attr]
            texts += [prompt, *(prompt + answer + ("" if answer.endswith(self.end) else self.end) for answer in answers)]
        ids = self._text_ids(texts) if texts else []
        first = 0
        for example in examples:
            after = first + 1 + len(example.answers)
            if not (example.is_one_text or self._score_all):
                ids[first:after] = self._apart(texts[first:after], ids[first:after])
            first = after
        return self._score_after_prompts(examples, ids)

    def _apart(self, texts: list[str], ids: list[list[int]]) -> list[list[int]]:
        """Returns the tokens of a prompt, and of the prompt with each answer, so that all begin with the prompt's."""
        prompt = ids[0][: len(ids[0]) - len(self._appended)]
        return [prompt] + [
            joint if joint[: len(prompt)] == prompt else prompt + self._continuation(text[len(texts[0]) :]) + self._appended
            for text, joint in zip(texts[1:], ids[1:], strict=True)
        ]

    def _continuation(self, text: str) -> list[int]:
        """Returns the tokens of a text that follows another: without the blank that some tokenizers put before a text."""
        line_break, ids = self._bare_ids("\n"), self._bare_ids("\n" + text)
        return ids[len(line_break) :] if ids[: len(line_break)] == line_break else self._bare_ids(text)

    @cached_property
    def _appended(self) -> list[int]:
        """The special tokens that the tokenizer puts after every text."""
        try:
            bare, ids = self._bare_ids("a"), self._text_ids(["a"])[0]
        except ValueError:  # its vocabulary lacks that letter
            return []
        begins = (first for first in range(len(ids)) if ids[first : first + len(bare)] == bare)
        return ids[next(begins, len(ids)) + len(bare) :] if bare else []

    def _bare_ids(self, text: str) -> list[int]:
        return self._text_ids([text], add_special_tokens=False)[0]

    def _bytes(self, prompt: Any, answer: bytes) -> Scored:
        tokens = np.frombuffer(prompt + answer + b"\0", np.uint8)
        return Scored(tokens, np.arange(len(tokens)) >= (0 if self._score_all else len(prompt)))

    def _text_ids(self, texts: list[str], add_special_tokens: bool = True) -> list[list[int]]:
        if self._needs_transformers:
            return self._tokenized(texts, add_special_tokens=add_special_tokens)["input_ids"]
        with _tokenizer_failures(texts):
            return ids_of(self._plain_tokenizer, texts, add_special_tokens)

    def _encode_prompted(self, examples: Sequence[Example]) -> list[list[Scored]]:
        if not examples:
            return []
        # A tokenizer may be set to escape the special tokens in contents, which it can do only while it renders.
        escapes = getattr(self._pretrained, "sanitize_control_tokens", False)
        rendered: list[Any] = []
        for example in examples:
            chat, prompt = Chat(self._chat_template, example.options), list[Any](example.prompt)
            if escapes:
                rendered += [chat.ids(prompt, to_answer=True), *(chat.ids(prompt + answer) for answer in example.answers)]
            else:
                texts = [chat.text(prompt + answer) for answer in example.answers]
                rendered += [prompt_in(chat, prompt + example.answers[0], len(prompt), texts[0]), *texts]
        return self._score_after_prompts(
            examples, rendered if escapes else self._tokenized(rendered, add_special_tokens=False)["input_ids"]
        )

    def _score_after_prompts(self, examples: Sequence[Example], ids: list[list[int]]) -> list[list[Scored]]:
        """Scores what follows the prompts. For each example, ``ids`` has the prompt alone, and then with each answer."""
        remaining = iter(ids)
        result = []
        for example in examples:
            prompt = next(remaining)
            sequences = [next(remaining) for _ in example.answers]
            begin = 0 if self._score_all else min(common_length(prompt, tokens) for tokens in sequences)
            result.append([Scored(np.array(tokens, self.dtype), np.arange(len(tokens)) >= begin) for tokens in sequences])
        return result

    def _encode_conversations(self, examples: Sequence[Example]) -> list[list[Scored]]:
        return [[self._conversation(Chat(self._chat_template, example.options), example.answers[0])] for example in examples]

    def _conversation(self, chat: Chat, turns: Any) -> Scored:
        if self._score_all:
            ids = chat.ids(turns)
            return Scored(np.array(ids, self.dtype), np.ones(len(ids), bool))
        if chat.marks_answers:
            ids, marks = chat.marked(turns)
            return Scored(np.array(ids, self.dtype), np.array(marks, bool))
        ids, spans = self._answer_slices(chat, turns)
        return Scored(np.array(ids, self.dtype), _mask(len(ids), [span for _, span in spans]))

    def _answer_slices(self, chat: Chat, turns: Turns) -> tuple[list[int], list[tuple[bool, slice]]]:
        """Returns the tokens of a conversation, and for each turn of the assistant whether it is learned, and where it is."""
        text = chat.text(turns)
        encoded = self._tokenized([text], add_special_tokens=False, return_offsets_mapping=True)
        if "offset_mapping" not in encoded:
            fix = "set data.loss_on=all, and remove turns of weight 0"
            raise ValueError(f"the tokenizer {self.name} cannot tell which tokens the assistant says: {fix}")
        ids = encoded["input_ids"][0]
        ends = [end for _, end in encoded["offset_mapping"][0]]
        spans = []
        for turn, (begin, end) in answer_spans(chat, turns, text):
            first, after = bisect_right(ends, begin), bisect_right(ends, end)
            # Some templates end only the last turn themselves, or end it with another token. The model must still learn to stop.
            if first < after < len(ids) and ids[after] in self._special:
                is_ended = ids[after - 1] in self._special or text[ends[after - 1] - 1].isspace()
                # Score the next special token if the turn lacks an end, or is a tool call that only the next turn ends.
                after += not is_ended or ("tool_calls" in turn and not self.ends_answers)
            spans.append((is_learned(turn), slice(first, after)))
        return ids, spans

    @cached_property
    def _special(self) -> set[int]:
        return set(self._pretrained.get_added_vocab().values())

    def _tokenized(self, texts: list[str], **options: bool) -> Any:
        tokenizer = self._pretrained
        with _tokenizer_failures(texts):
            return tokenizer(texts, return_attention_mask=False, verbose=False, **options)

    @cached_property
    def _needs_transformers(self) -> bool:
        """Whether the tokenizer has a class in ``transformers``, which may encode otherwise than its file alone would."""
        if self._place is None or self._place.is_file():
            return False
        described = any((self._place / name).is_file() for name in (TOKENIZER_SETTINGS, TEMPLATE_FILE, "config.json"))
        return not json_file(self._place).is_file() or (described and _version("transformers") is not None)

    @cached_property
    def _plain_tokenizer(self) -> Any:
        """The tokenizer, as the library ``tokenizers`` loads it."""
        return byte_tokenizer() if self._place is None else load_json_tokenizer(json_file(self._place))

    @cached_property
    def _pretrained(self) -> Any:
        """The tokenizer, as ``transformers`` loads it."""
        what = f"a chat template, or a tokenizer without a tokenizer.json, as in {self.name},"
        transformers = import_extra("transformers", what)
        if self._needs_transformers:
            assert self._place is not None
            tokenizer = load_pretrained(self._place)
        else:
            tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=self._plain_tokenizer, eos_token=self.end or None)
        tokenizer.chat_template = with_fixed_date(tokenizer.chat_template if self._template is None else self._template)
        return tokenizer


def _mask(size: int, spans: list[slice]) -> NDArray[np.bool_]:
    mask = np.zeros(size, bool)
    for span in spans:
        mask[span] = True
    return mask


def _widened(span: slice, mask: NDArray[np.bool_]) -> slice:
    """Returns ``span`` with the entries of ``mask`` that adjoin it on both sides."""
    first, after = span.start, span.stop
    while first and mask[first - 1]:
        first -= 1
    while after < len(mask) and mask[after]:
        after += 1
    return slice(first, after)


@contextmanager
def _tokenizer_failures(texts: list[str]) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # the library raises nothing narrower, as for a word that its vocabulary lacks
        if any("\ud800" <= letter <= "\udfff" for text in texts for letter in text):
            raise ValueError("the text has half of a character, such as \\ud83d without its partner: remove it") from error
        raise ValueError(f"the tokenizer failed: {error}") from error


def _version(package: str) -> str | None:
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return None
