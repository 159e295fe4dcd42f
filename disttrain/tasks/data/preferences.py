"""The data sources for fine-tuning: a better and a worse answer to a prompt, or a single answer to imitate.

``examples.py`` reads the rows, ``example_tokens.py`` tokenizes them, and ``cache.py`` keeps the tokens on disk.
"""

import random
from collections.abc import Iterator, Mapping
from functools import partial
from itertools import chain
from pathlib import Path
from typing import IO, Annotated, Any, ClassVar, Literal, Self

from pydantic import Field, PrivateAttr
from rich.filesize import decimal

from disttrain.core.disk import sha256_of_file
from disttrain.core.log import logger
from disttrain.tasks.data.answers import (
    EncodedExamples,
    ExampleSummary,
    Fitting,
    corpus_of_answers,
    encode_in_memory,
    write_examples,
)
from disttrain.tasks.data.base import Corpus, data_sources
from disttrain.tasks.data.cache import cache_folder, cached
from disttrain.tasks.data.chat import OWN, read_template
from disttrain.tasks.data.configs import BytesConfig, FilesConfig
from disttrain.tasks.data.example_tokens import ExampleEncoder
from disttrain.tasks.data.examples import Example, read_examples
from disttrain.tasks.data.finding import Document
from disttrain.tasks.data.notes import Notes, RowNotes
from disttrain.tasks.data.rows import files_of, size_of
from disttrain.tasks.data.text import PythonSourceConfig
from disttrain.tasks.data.tokenizer_files import BYTES, TEMPLATE_FILE

SLOW_BYTES = 2**21
"""From this size of the files on, the run logs that it is encoding them."""


class AnswersFileConfig(FilesConfig):
    suffixes: ClassVar = (".jsonl", ".ndjson")
    sequence_length: Annotated[int, Field(gt=0)] | None = None  # type: ignore[assignment]
    """The most tokens in a sequence. With the tokenizer "bytes", a token is a byte. null: as many as the longest row has, if the
    model can hold them. A pass then needs the memory for its own longest row."""
    prompt: str | list[str] = "prompt"
    """The column of the prompt. Or several, such as [question, context]: their texts are joined in this order by a blank line,
    and empty ones are left out."""
    chat_template: str | None = Field(None, min_length=1)
    """The chat template: own, the tokenizer's; a .jinja file; or plain, which writes "User: …" and "Assistant: …" for any base
    model. A prompt and answer that are texts then go through it, too. null: own for conversations, and texts stay as they are."""
    too_long: Literal["cut", "drop"] = "cut"
    """What happens to a row that does not fit into sequence_length. cut: it loses its end, as in TRL, and is dropped only if
    nothing of its answer is left. drop: it is dropped."""
    _most_tokens: int | None = PrivateAttr(None)

    def within(self, most_tokens: int | None) -> Self:
        """Returns the config for a model that holds so many tokens. None is no limit."""
        result = self.model_copy()
        result._most_tokens = most_tokens
        return result

    @property
    def _fitting(self) -> Fitting:
        if self.sequence_length is None:
            return Fitting(self._most_tokens, self.too_long, is_the_models=True)
        return Fitting(self.sequence_length, self.too_long)

    def check_settings(self) -> None:
        super().check_settings()
        names = [column.strip().casefold() for column in self.keys]
        if isinstance(self.prompt, list) and (not self.prompt or len(set(names)) < len(names)):
            raise ValueError(f"prompt must list one column or more, each once and none of an answer, got {self.prompt}")

    @property
    def keys(self) -> tuple[str, ...]:
        """The columns of a row: those of the prompt, and those of its answers."""
        return *self._prompt_columns, *self._answer_columns

    @property
    def _prompt_columns(self) -> list[str]:
        return [self.prompt] if isinstance(self.prompt, str) else self.prompt

    @property
    def _answer_columns(self) -> tuple[str, ...]:
        raise NotImplementedError(f"{type(self).__name__} must define _answer_columns")

    @property
    def _scores_all(self) -> bool:
        return False

    @property
    def _label(self) -> str | None:
        return ""

    def check(self) -> None:
        """Fills the cache, so that a bad row is found before any worker starts, and no host waits for another's encoding."""
        self._encoded(self.documents(), self._encoder())

    def build(self, seed: int) -> Corpus:
        skipped = Notes()
        documents, encoder = self.documents(skipped), self._encoder()
        encoded = self._encoded(documents, encoder)
        origin = f"{len(documents)} files in " * (len(documents) > 1) + ", ".join(self.paths)
        remarks = self._describe_encoding(encoder, encoded) + str(skipped)
        return corpus_of_answers(encoded, self._fitting, self.validation_ratio, origin, remarks)

    def export_tokenizer(self, folder: Path) -> list[int]:
        super().export_tokenizer(folder)
        if (template := read_template(self.chat_template)) is not None:
            (folder / TEMPLATE_FILE).write_text(template, encoding="utf-8")
        return self._encoder().stop_tokens()

    def _encoder(self) -> ExampleEncoder:
        template = read_template(self.chat_template)
        return ExampleEncoder(self.tokenizer or BYTES, self.tokenizer_revision, template, self._scores_all)

    def _encoded(self, documents: list[Document], encoder: ExampleEncoder) -> EncodedExamples:
        metadata = self._cache_key(documents, encoder)
        return cached(metadata, partial(self._write, documents, encoder, metadata))

    def _cache_key(self, documents: list[Document], encoder: ExampleEncoder) -> dict[str, Any]:
        """Returns everything that decides the encoded examples. That includes file names, which appear in sources and notes."""
        try:
            files = [(str(each.path), each.source, *map(sha256_of_file, files_of(each.path))) for each in documents]
        except OSError as error:
            raise ValueError(f"cannot read {error.filename}: {error.strerror}") from error
        settings = [
            self.prompt,
            self._answer_columns,
            self._label,
            self._fitting,
            self.chat_template is None,
        ]
        return {"files": files, "encoder": encoder.identity, "settings": settings}

    def _write(
        self, documents: list[Document], encoder: ExampleEncoder, metadata: dict[str, Any], files: Mapping[str, IO[bytes]]
    ) -> ExampleSummary:
        if (size := sum(size_of(each.path) for each in documents)) >= SLOW_BYTES:
            logger.info(f"encoding {decimal(size)} of examples; later starts find them in {cache_folder()}")
        notes = RowNotes()
        as_turns = self.chat_template is not None
        prompt, answers = self._prompt_columns, self._answer_columns
        examples = chain.from_iterable(read_examples(each, prompt, answers, notes, as_turns, self._label) for each in documents)
        summary = write_examples(examples, encoder, self._fitting, notes, files)
        if self._cache_key(documents, encoder) != metadata:
            raise ValueError(f"{', '.join(self.paths)} changed while it was read: start again when it is written")
        return summary

    def _describe_encoding(self, encoder: ExampleEncoder, encoded: EncodedExamples) -> str:
        """Returns clauses for the description, which say how rows became tokens, and which of these are scored."""
        has_conversations = encoded.summary.has_conversations
        how = "as bytes" if encoder.unit == "byte" else f"encoded by {encoder.name}"
        if has_conversations:
            how += " with its chat template" if self.chat_template in (None, OWN) else f" with the template {self.chat_template}"
        elif encoder.has_template:
            how += " as plain text, without its chat template"
        if self._scores_all or not encoded.has_answers:
            return f"; {how}; the loss is on all tokens"
        answers = "the assistant's answers" if has_conversations else "the answers"
        if count := encoded.summary.num_whole_texts:
            return f"; {how}; the loss is on {answers}, and on all tokens of {count:,} whole text{'s' * (count > 1)}"
        return f"; {how}; the loss is on {answers} only"


@data_sources.register
class PreferencesConfig(AnswersFileConfig):
    """Pairs of answers to compare, for objective.name=preference, with the tokens of TRL's DPOTrainer. A row has `prompt`,
    `chosen` and `rejected`, as texts or as lists of turns; without a prompt, it is what both answers begin with.
    OpenAI's and LLaMA-Factory's forms are read, too.
    `"preference": 0.8` is the probability that the chosen answer is the better one, 1 if left out. With `"source": "Ann"`, or a
    file for each person, partition.name=source gives each worker the preferences of other people.
    """

    name: Literal["preferences"] = "preferences"
    chosen: str = "chosen"
    """The column of the better answer."""
    rejected: str = "rejected"
    """The column of the worse answer."""

    def check_settings(self) -> None:
        super().check_settings()
        if len({key.casefold() for key in self.keys}) < len(self.keys):
            raise ValueError(f"prompt, chosen and rejected must name three columns, got {', '.join(self.keys)}")

    @property
    def _answer_columns(self) -> tuple[str, ...]:
        return self.chosen, self.rejected


@data_sources.register
class AnswersConfig(AnswersFileConfig):
    """Answers to imitate, for objective.name=next_token, with the tokens of TRL's SFTTrainer. A row has `messages`; or `prompt`
    and `completion`, as texts or as lists of turns; or Alpaca's `instruction`, `input` and `output`; or Dolly's `instruction`,
    `context` and `response`; or a whole `text`. OpenAssistant's trees and linked messages give an example for each answer.
    """

    name: Literal["answers"] = "answers"
    answer: str = "completion"
    """The column of the answer. Set it to chosen to imitate the better answers of a file of preferences."""
    loss_on: Literal["answers", "all"] = "answers"
    """The tokens that are scored. answers: the completion, or the assistant's turns of messages (TRL's assistant_only_loss).
    all: prompts too, as TRL does by default with messages."""
    label: str | None = None
    """The column that says whether an answer is good. Rows in which it is false, 0, -1 or no are dropped, as are those with a
    preference below 0.5. null: kto_tag, or a column label that is true or false, as in files for KTO; a label such as 0 may be a
    class, and is refused. as_kto: as null, but it ignores such a label and a low preference. "": no row is dropped."""

    @property
    def _label(self) -> str | None:
        return self.label

    @property
    def _answer_columns(self) -> tuple[str, ...]:
        return (self.answer,)

    @property
    def _scores_all(self) -> bool:
        return self.loss_on == "all"


@data_sources.register
class NextLineConfig(BytesConfig):
    """Pairs of answers that every machine has: a line from the source code of Python's standard library, and the same with its
    words shuffled. The prompt is the text before the line.
    """

    name: Literal["next_line"] = "next_line"
    pairs: int = Field(8000, gt=1)
    """The number of pairs."""
    validation_ratio: float = Field(0.1, gt=0, lt=1)

    def build(self, seed: int) -> Corpus:
        length, draw = self.sequence_length, random.Random(0)
        lines = [each for document in PythonSourceConfig().documents() for each in next_lines(document, length)]
        if len(lines) < self.pairs:
            raise ValueError(f"data.pairs={self.pairs}: only {len(lines):,} lines fit into data.sequence_length={length}")
        examples = [each._replace(answers=with_shuffled(each.answers[0], draw)) for each in draw.sample(lines, self.pairs)]
        encoded = encode_in_memory(examples, ExampleEncoder(), Fitting(length))
        return corpus_of_answers(encoded, Fitting(length), self.validation_ratio, "lines of Python's standard library")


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
