"""Encoded examples, as three flat arrays in memory or on disk, and the batches that are read from them.

Examples are encoded a few at a time and written at once, so memory does not grow with their tokens.
"""

import hashlib
import io
import sys
import unicodedata
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import IO, Any, Literal, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from disttrain.core.batching import in_batches
from disttrain.core.component import Config
from disttrain.tasks.data.base import (
    CERTAIN,
    UNSCORED,
    USUAL_LENGTH,
    Corpus,
    Dataset,
    PairTask,
    Tokens,
    TokenTask,
    Unit,
    fingerprint,
)
from disttrain.tasks.data.documents import hash_of, held_out_hashes
from disttrain.tasks.data.example_tokens import ExampleEncoder, Scored
from disttrain.tasks.data.examples import Example
from disttrain.tasks.data.notes import Notes, RowNotes
from disttrain.tasks.data.omissions import FATAL

TOKENS = "tokens.bin"
"""The tokens of all sequences, in order."""
SCORED = "scored.bin"
"""A byte for each token: 1 if it is a target."""
ROWS = "rows.bin"
"""A :data:`ROW` for each example."""
FILES = (TOKENS, SCORED, ROWS)
ROW = np.dtype([("sizes", "<i4", 2), ("preference", "<i4"), ("source", "<i4"), ("group", "<u8")])
BATCH_CHARACTERS = 2**16
LONGEST_EXAMPLE = 2**22
"""Characters in an example that is given to a tokenizer, which needs 150 bytes of memory for each."""
BY_THE_TEMPLATE = "by the chat template, which data.chat_template can replace"


@dataclass(frozen=True, eq=False)
class AnswerDataset(Dataset):
    """Sequences of a prompt and an answer: samples of a :class:`PairTask`, or of a :class:`TokenTask` with single answers.

    ``places``, int64 ``[2, n, 2]`` or ``[2, n]``, says where each sequence begins and ends in ``tokens`` and ``scored``.
    ``preference``, int64 ``[n]``, is the last column of a pair's targets. A sequence is padded on the right with its last token.
    """

    tokens: Tokens
    scored: NDArray[np.bool_]
    places: NDArray[np.int64]
    preference: Tensor
    sequence_length: int
    sources: Tensor
    source_names: tuple[str, ...]
    is_ragged: bool = False

    def __len__(self) -> int:
        return self.places.shape[1]

    def batch(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        begin, end = self.places[:, indices.numpy(), ..., None]
        length = int((end - begin - 1).max(initial=USUAL_LENGTH)) if self.is_ragged else self.sequence_length
        places = begin + np.arange(length + 1)
        inside = np.minimum(places, end - 1)
        tokens = torch.from_numpy(self.tokens[inside].astype(np.int64))
        scored = torch.from_numpy(self.scored[inside] & (places < end))
        targets = tokens.where(scored, UNSCORED)[..., 1:]
        if self.places.ndim == 3:
            targets = torch.cat([targets, self.preference[indices, None, None].expand(-1, 2, 1)], -1)
        return tokens[..., :-1].contiguous(), targets.contiguous()

    def num_scored(self, indices: Tensor) -> int:
        begins, ends = self.places[:, indices.numpy()].reshape(2, -1).tolist()
        return sum(int(np.count_nonzero(self.scored[begin + 1 : end])) for begin, end in zip(begins, ends, strict=True))

    def part(self, chosen: NDArray[np.bool_]) -> "AnswerDataset":
        rows = torch.from_numpy(chosen)
        return replace(self, places=self.places[:, chosen], preference=self.preference[rows], sources=self.sources[rows])

    def joined(self, other: "AnswerDataset") -> "AnswerDataset":
        """Returns the samples of two parts of one data set."""
        preference, sources = torch.cat([self.preference, other.preference]), torch.cat([self.sources, other.sources])
        return replace(self, places=np.concatenate([self.places, other.places], 1), preference=preference, sources=sources)


class ExampleSummary(Config):
    """Metadata of encoded examples, which their arrays do not hold."""

    dtype: str
    vocabulary_size: int
    unit: Unit
    source_names: tuple[str, ...]
    has_conversations: bool
    num_whole_texts: int
    """The number of examples that are plain texts without a prompt."""
    notes: str
    """Notes on the rows that were dropped or cut."""
    sha256: dict[str, str]
    """The hash of each of :data:`FILES`."""


class EncodedExamples(NamedTuple):
    summary: ExampleSummary
    arrays: Mapping[str, NDArray[np.uint8]]
    """The bytes of each of :data:`FILES`."""

    @property
    def has_answers(self) -> bool:
        return self.summary.num_whole_texts < len(self.arrays[ROWS].view(ROW))


class Fitting(NamedTuple):
    """The rule for fitting examples into sequences of ``length`` inputs, that is, of ``length + 1`` tokens."""

    length: int | None
    too_long: Literal["cut", "drop"] = "cut"
    is_the_models: bool = False
    """Whether ``length`` is the most that the model holds, and None if it has no limit. Sequences are then as short as can be."""

    @property
    def setting(self) -> str:
        return f"the model's {self.length} positions" if self.is_the_models else f"data.sequence_length={self.length}"

    def length_for(self, longest: int) -> int:
        """Returns the length of sequences, given the inputs of the longest example."""
        if self.length is not None and not self.is_the_models:
            return self.length
        rounded = -(-longest // USUAL_LENGTH) * USUAL_LENGTH
        return min(rounded, self.length or rounded)

    def fitted(self, sequences: list[Scored], example: Example, notes: Notes) -> list[Scored] | None:
        """Returns an example's sequences, truncated to fit; None if the example is dropped."""
        limit, setting = sys.maxsize if self.length is None else self.length + 1, self.setting
        place = example.place
        num_long = sum(len(each.tokens) > limit for each in sequences)
        cut = [Scored(each.tokens[:limit], each.scored[:limit]) for each in sequences]
        if not all(each.scored[1:].any() for each in cut):
            notes.add("row", f"dropped, as the prompt leaves no room in {setting}" if num_long else "dropped as empty", place)
            return None
        if num_long and self.too_long == "drop":
            notes.add("row", f"dropped as too long for {setting}", place)
            return None
        if num_long:
            notes.add("text" if example.is_whole_text else "answer", f"cut to fit into {setting}", place, num_long)
        return cut


def write_examples(
    examples: Iterable[Example], encoder: ExampleEncoder, fitting: Fitting, notes: RowNotes, files: Mapping[str, IO[bytes]]
) -> ExampleSummary:
    """Encodes examples, which all have one answer or all two, into ``files``. Raises ValueError if they cannot be learned."""
    digests = {name: hashlib.sha256() for name in FILES}
    sources: dict[str, tuple[int, str]] = {}
    forms: set[type] = set()
    num_rows = num_alike = num_whole_texts = 0
    for batch in in_batches(_encodable(examples, encoder, fitting, notes), _characters_in, BATCH_CHARACTERS):
        rows, kept = [], list[Scored]()
        for example, whole in zip(batch, encoder.encode(batch), strict=True):
            if (sequences := fitting.fitted(whole, example, notes)) is None:
                continue
            spelling = unicodedata.normalize("NFKC", example.source).casefold()  # Ann and ann are one person
            source, _ = sources.setdefault(spelling, (len(sources), example.source))
            sizes = [len(each.tokens) for each in sequences] + [0] * (2 - len(sequences))
            rows.append((sizes, round(example.preference * CERTAIN), source, hash_of(example.group)))
            kept += sequences
            forms.add(type(example.prompt))
            num_whole_texts += example.is_whole_text
            num_alike += len(sequences) == 2 and np.array_equal(sequences[0].tokens, sequences[1].tokens)
        num_rows += len(rows)
        arrays: dict[str, list[Any]] = {
            TOKENS: [each.tokens for each in kept],
            SCORED: [each.scored for each in kept],
            ROWS: [np.array(rows, ROW)],
        }
        for name, parts in arrays.items():
            written = b"".join(part.tobytes() for part in parts)
            files[name].write(written)
            digests[name].update(written)
    if num_rows < 2:
        raise ValueError(f"need 2 examples, so that one can be held out, and found {num_rows}{notes}")
    if num_alike == num_rows:
        within = f"within {fitting.setting}, " if fitting.length else ""
        raise ValueError(f"{within}no pair's two answers differ, so nothing can be learned")
    said = str(notes)
    if bytes in forms and encoder.unit == "token" and not encoder.end:
        said += "; the tokenizer has no end token, so the model does not learn to stop"
    if list in forms and not encoder.ends_answers:
        said += "; the chat template writes no end token after a row's last answer, so the model does not learn to stop there"
    return ExampleSummary(
        dtype=encoder.dtype,
        vocabulary_size=encoder.vocabulary_size,
        unit=encoder.unit,
        source_names=tuple(name for _, name in sources.values()),
        has_conversations=list in forms,
        num_whole_texts=num_whole_texts,
        notes=said,
        sha256={name: digest.hexdigest() for name, digest in digests.items()},
    )


def _encodable(examples: Iterable[Example], encoder: ExampleEncoder, fitting: Fitting, notes: RowNotes) -> Iterator[Example]:
    """Yields the examples that can be learned, and notes what the chat template leaves out of them."""
    for example in examples:
        is_cheap_to_cut = encoder.unit != "token" and not isinstance(example.prompt, list) and fitting.length is not None
        if _characters_in(example) > LONGEST_EXAMPLE and not is_cheap_to_cut:
            notes.add("row", f"dropped for having more than {LONGEST_EXAMPLE:,} characters", example.place)
            continue
        lost = encoder.lost_parts(example)
        if fatal := [part for part in lost if part in FATAL]:
            notes.add("row", f"dropped, as {fatal[0]} would be left out {BY_THE_TEMPLATE}", example.place)
            continue
        for part in lost:
            notes.add("row", f"stripped of {part} {BY_THE_TEMPLATE}", example.place)
        for key in encoder.unread_keys(example):
            notes.name("keys that the chat template does not read", key)
        yield example


def _characters_in(example: Example) -> int:
    return sum(len(part) if isinstance(part, bytes) else len(str(part)) for part in (example.prompt, *example.answers))


def encode_in_memory(examples: Iterable[Example], encoder: ExampleEncoder, fitting: Fitting) -> EncodedExamples:
    """Encodes examples that are too few, or too quickly made, to keep on disk."""
    files = {name: io.BytesIO() for name in FILES}
    summary = write_examples(examples, encoder, fitting, RowNotes(), files)
    return EncodedExamples(summary, {name: np.frombuffer(file.getvalue(), np.uint8) for name, file in files.items()})


def corpus_of_answers(
    encoded: EncodedExamples, fitting: Fitting, validation_ratio: float, origin: str, remarks: str = ""
) -> Corpus:
    """Returns the corpus of examples from an ``origin``. A hash of an example's group decides whether it is held out."""
    summary, rows = encoded.summary, encoded.arrays[ROWS].view(ROW)
    pairs = bool(rows["sizes"][0, 1])
    sizes = np.array(rows["sizes"] if pairs else rows["sizes"][:, 0], np.int64)
    ends = sizes.cumsum().reshape(sizes.shape)
    longest = int(sizes.max()) - 1
    length = fitting.length_for(longest)
    is_ragged = fitting.is_the_models and length > USUAL_LENGTH
    remarks += f"; the longest row has {longest + 1:,} {summary.unit}s" * is_ragged
    both = AnswerDataset(
        tokens=encoded.arrays[TOKENS].view(summary.dtype),
        scored=encoded.arrays[SCORED].view(np.bool_),
        places=np.stack([ends - sizes, ends]),
        preference=torch.from_numpy(np.array(rows["preference"], np.int64)),
        sequence_length=length,
        sources=torch.from_numpy(np.array(rows["source"], np.int64)),
        source_names=summary.source_names,
        is_ragged=is_ragged,
    )
    out = held_out_hashes(np.array(rows["group"]), validation_ratio)
    things, task = ("pairs of answers", PairTask) if pairs else ("answers", TokenTask)
    if summary.has_conversations and not pairs:  # each may have many answers
        things = "examples"
    if summary.num_whole_texts:
        things = "examples" if encoded.has_answers else "whole texts"
    contents = "".join(summary.sha256[name] for name in FILES)
    return Corpus(
        train=both.part(~out),
        validation=both.part(out),
        task=task(summary.vocabulary_size, length),
        unit=summary.unit,
        description=f"{origin}: {(~out).sum():,} {things} to train on, {out.sum():,} to validate on{remarks}{summary.notes}",
        fingerprint=fingerprint(np.frombuffer(contents.encode(), np.uint8), out),
    )
