"""Answers to prompts: a better and a worse one to compare, or a single one to imitate. Only tokens of answers are scored.

A prompt and its answer are encoded one by one, so the tokens of a prompt do not depend on what follows it. The tokenizer's
end-of-text token ends each answer.
"""

import json
import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, ClassVar, Literal, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import Field
from torch import Tensor

from disttrain.data.base import (
    CERTAIN,
    UNSCORED,
    Corpus,
    Dataset,
    PairTask,
    TokenDataConfig,
    Tokens,
    TokenTask,
    data_sources,
    fingerprint,
)
from disttrain.data.documents import BYTES, ByteEncoder, Document, Encoder, FilesConfig, held_out, load_encoder
from disttrain.data.text import PythonSourceConfig


class Example(NamedTuple):
    place: str
    """The file and line, for messages."""
    group: str
    """Examples of one group are either all trained on or all validated on."""
    prompt: bytes
    answers: tuple[bytes, ...]
    """The chosen and the rejected one, or the only one."""
    source: str
    """Who prefers the first answer, or where the example comes from: a partition can divide examples by it."""
    preference: float = 1.0
    """The probability that the first answer is the better one."""


@dataclass(frozen=True, eq=False)
class AnswerDataset(Dataset):
    """Sequences of a prompt and an answer: samples of a :class:`PairTask`, or of a :class:`TokenTask` with single answers.

    ``places``, int64 ``[3, n, 2]`` or ``[3, n]``, says where each sequence begins in ``tokens``, where its answer does, and where
    it ends. ``preference``, int64 ``[n]``, is the last column of a pair's targets.
    """

    tokens: Tokens
    places: NDArray[np.int64]
    preference: Tensor
    sequence_length: int
    sources: Tensor
    source_names: tuple[str, ...]

    def __len__(self) -> int:
        return self.places.shape[1]

    def batch(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        begin, answer, end = self.places[:, indices.numpy(), ..., None]
        places = begin + np.arange(self.sequence_length + 1)
        tokens = torch.from_numpy(self.tokens[np.minimum(places, end - 1)].astype(np.int64))
        scored = torch.from_numpy((answer <= places) & (places < end))
        targets = tokens.where(scored, UNSCORED)[..., 1:]
        if self.places.ndim == 3:
            targets = torch.cat([targets, self.preference[indices, None, None].expand(-1, 2, 1)], -1)
        return tokens[..., :-1].contiguous(), targets.contiguous()

    def part(self, chosen: NDArray[np.bool_]) -> "AnswerDataset":
        rows = torch.from_numpy(chosen)
        return replace(self, places=self.places[:, chosen], preference=self.preference[rows], sources=self.sources[rows])


def encode_examples(examples: Sequence[Example], encoder: Encoder, length: int, pairs: bool) -> tuple[AnswerDataset, int]:
    """Encodes examples, which have one answer each or, if they are ``pairs``, two.

    Answers that are too long are cut; returns their number, too.
    """
    prompts = encoder.encode([example.prompt for example in examples])
    for example, prompt in zip(examples, prompts, strict=True):
        if len(prompt) > length:
            raise ValueError(f"{example.place}: the prompt has {len(prompt)} tokens, and data.sequence_length={length} leaves no "
                             "room for an answer: raise it, or remove the line")  # fmt: skip
    prompts = [prompt for prompt in prompts for _ in examples[0].answers]
    answers = encoder.encode([answer for example in examples for answer in example.answers])
    whole = [np.concatenate([*both, encoder.separator]) for both in zip(prompts, answers, strict=True)]
    sequences = [sequence[: length + 1] for sequence in whole]
    if pairs and all(map(np.array_equal, sequences[::2], sequences[1::2])):
        raise ValueError(f"within data.sequence_length={length}, no pair's two answers differ, so nothing can be learned")
    sizes = np.array([len(sequence) for sequence in sequences])
    ends = sizes.cumsum()
    places = np.stack([ends - sizes, ends - sizes + [len(prompt) for prompt in prompts], ends])
    preference = torch.tensor([round(example.preference * CERTAIN) for example in examples])
    numbers = {name: number for number, name in enumerate(dict.fromkeys(example.source for example in examples))}
    sources = torch.tensor([numbers[example.source] for example in examples])
    places = places.reshape(3, -1, 2) if pairs else places
    encoded = AnswerDataset(np.concatenate(sequences), places, preference, length, sources, tuple(numbers))
    return encoded, sum(len(sequence) > length + 1 for sequence in whole)


def corpus_of_answers(examples: list[Example], encoder: Encoder, length: int, validation_ratio: float, source: str) -> Corpus:
    """Returns the corpus of examples from a ``source``. The side of an example depends only on a hash of its group's name."""
    if len(examples) < 2:
        raise ValueError(f"{source}: need 2 examples, one to train on and one to validate on, and found {len(examples)}")
    pairs = len(examples[0].answers) == 2
    both, num_cut = encode_examples(examples, encoder, length, pairs)
    out = np.array(held_out([example.group for example in examples], validation_ratio))
    things, task = ("pairs of answers", PairTask) if pairs else ("answers", TokenTask)
    cut = f"; {num_cut:,} answers are cut to fit into data.sequence_length={length}" if num_cut else ""
    return Corpus(
        train=both.part(~out),
        validation=both.part(out),
        task=task(encoder.vocabulary_size, length),
        unit=encoder.unit,
        description=f"{source}: {(~out).sum():,} {things} to train on, {out.sum():,} to validate on{cut}",
        fingerprint=fingerprint(both.tokens, both.places, both.preference.numpy(), both.sources.numpy(), out),
    )


def read_examples(file: Document, keys: tuple[str, ...]) -> Iterator[Example]:
    """Reads a JSONL file whose lines have texts under all ``keys``, the prompt first. Blank lines are left out."""
    with file.path.open("rb") as lines:
        for number, line in enumerate(lines, 1):
            if not line.strip():
                continue
            try:
                parsed = json.loads(line.rstrip())
            except (ValueError, RecursionError) as error:
                fault = f"{error.msg}: column {error.colno}" if isinstance(error, json.JSONDecodeError) else error
                raise ValueError(f"{file.path}, line {number} is not JSON: {fault}") from None
            yield _example(parsed, f"{file.path}, line {number}", keys, file.source)


def _example(line: Any, place: str, keys: tuple[str, ...], source: str) -> Example:
    for key in keys:
        if not isinstance(line, dict) or key not in line:
            raise ValueError(f"{place} has no {key}: each line needs {', '.join(keys)}")
        if not isinstance(line[key], str) or not line[key].strip():
            raise ValueError(f"{place}: {key} must be a text that is not empty (got {json.dumps(line[key])[:50]})")
    prompt, *answers = (line[key].encode("utf-8", "surrogatepass") for key in keys)
    preference = line.get("preference", 1.0)
    if type(preference) not in (int, float) or not 0 <= preference <= 1:
        raise ValueError(f"{place}: preference must be a number from 0 to 1 (got {json.dumps(preference)[:50]})")
    return Example(place, line["prompt"], prompt, tuple(answers), str(line.get("source", source)), preference)


class AnswersFileConfig(FilesConfig):
    suffixes: ClassVar = (".jsonl",)

    @property
    def keys(self) -> tuple[str, ...]:
        """The keys in a line: the prompt's, and those of its answers."""
        return "prompt", "chosen", "rejected"

    def build(self, seed: int) -> Corpus:
        examples = [example for file in self.documents() for example in read_examples(file, self.keys)]
        encoder, source = load_encoder(self.tokenizer), ", ".join(self.paths)
        return corpus_of_answers(examples, encoder, self.sequence_length, self.validation_ratio, source)


@data_sources.register
class PreferencesConfig(AnswersFileConfig):
    """Pairs of answers to compare, for objective.name=preference. Each line of a file is `{"prompt": "…", "chosen": "…",
    "rejected": "…"}`; `"preference": 0.8` is the probability that the chosen answer is the better one, 1 if left out. With
    `"source": "Ann"`, or a file for each person, partition.name=source gives each worker the preferences of other people.
    """

    name: Literal["preferences"] = "preferences"


@data_sources.register
class AnswersConfig(AnswersFileConfig):
    """Answers to imitate, for objective.name=next_token. Each line of a file is `{"prompt": "…", "completion": "…"}`."""

    name: Literal["answers"] = "answers"
    answer: str = "completion"
    """The key of the answer in a line. Set it to chosen to imitate the better answers of a file of preferences."""

    @property
    def keys(self) -> tuple[str, ...]:
        return "prompt", self.answer


@data_sources.register
class NextLineConfig(TokenDataConfig):
    """Pairs of answers that every machine has: a line from the source code of Python's standard library, and the same with its
    words shuffled. The prompt is the text before the line.
    """

    name: Literal["next_line"] = "next_line"
    tokenizer: ClassVar[str] = BYTES
    pairs: int = Field(8000, gt=1)
    """The number of pairs."""
    validation_ratio: float = Field(0.1, gt=0, lt=1)

    def build(self, seed: int) -> Corpus:
        length, draw = self.sequence_length, random.Random(0)
        lines = [each for document in PythonSourceConfig().documents() for each in next_lines(document, length)]
        if len(lines) < self.pairs:
            raise ValueError(f"data.pairs={self.pairs}: only {len(lines):,} lines fit into data.sequence_length={length}")
        examples = [each._replace(answers=with_shuffled(each.answers[0], draw)) for each in draw.sample(lines, self.pairs)]
        return corpus_of_answers(examples, ByteEncoder(), length, self.validation_ratio, "lines of Python's standard library")


def next_lines(document: Document, length: int) -> Iterator[Example]:
    """Yields each line with four different words or more, after the text before it. Both get half of ``length`` bytes."""
    text, end = document.path.read_bytes(), 0
    for line in text.splitlines(keepends=True):
        start, end = end, end + len(line)
        if start and len(line) <= length // 2 and len(set(line.split())) >= 4:
            yield Example(document.name, document.name, text[max(0, start - length // 2) : start], (line,), document.source)


def with_shuffled(line: bytes, draw: random.Random) -> tuple[bytes, bytes]:
    words = shuffled = line.split()
    while shuffled == words:
        shuffled = draw.sample(words, len(words))
    return line, line[: -len(line.lstrip())] + b" ".join(shuffled) + b"\n"
