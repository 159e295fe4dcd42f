"""Documents, and the sequences that are cut from their tokens.

Files are split into training and validation documents by their names, so every machine gets the same split. Encoded documents are
joined, in memory or on disk, and cut into sequences that know their sources.
"""

import hashlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import compress

import numpy as np
import torch
from numpy.typing import NDArray

from disttrain.core.batching import in_batches
from disttrain.tasks.data.base import Corpus, TokenDataset, Tokens, TokenTask, fingerprint
from disttrain.tasks.data.encoders import Encoder
from disttrain.tasks.data.finding import Document
from disttrain.tasks.data.notes import Notes
from disttrain.tasks.data.pieces import TextPiece, read_pieces

BATCH_BYTES = 2**20
"""Bytes of text encoded at a time: the tokenizer encodes them in parallel, and needs about 150 bytes of memory for each."""


def held_out(names: Sequence[str], validation_ratio: float) -> list[bool]:
    """Chooses the names to validate on by their hashes alone, so adding or removing others does not move a name.

    The exception: if the training or the validation split would be empty, it gets the name whose hash is nearest to the boundary.
    """
    return held_out_hashes(np.array([hash_of(name) for name in names], np.uint64), validation_ratio).tolist()


def hash_of(name: str) -> int:
    """Returns the 64 bits that decide whether a name is held out."""
    try:
        written = name.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError:  # a lone surrogate, such as half of an emoji, which JSON can hold
        written = name.encode("utf-8", "surrogatepass")
    return int.from_bytes(hashlib.sha256(written).digest()[:8])


def held_out_hashes(hashes: NDArray[np.uint64], validation_ratio: float) -> NDArray[np.bool_]:
    """Does what :func:`held_out` does, given the names' hashes."""
    distinct = np.unique(hashes)
    if len(distinct) < 2:
        return np.arange(len(hashes)) == 0
    count = int((distinct / 2.0**64 < validation_ratio).sum())
    return hashes < distinct[min(max(count, 1), len(distinct) - 1)]


@dataclass(frozen=True)
class EncodedText:
    tokens: Tokens
    """The tokens ``[n]`` of all documents in order, each followed by the separator; in memory or a memory map."""
    ends: NDArray[np.int64]
    """The end of each document in ``tokens`` (exclusive)."""
    sources: tuple[str, ...]

    def sequences(self, length: int, name: str, begin: int = 0, end: int | None = None) -> TokenDataset:
        """Cuts ``tokens[begin:end]`` into sequences. A sequence's source is that of the document that holds its first token.

        Sources are numbered in the order in which they appear, so the numbers do not depend on the machine. ``name`` is for the
        error if there are too few tokens.
        """
        tokens, names = self.tokens[begin:end], tuple(dict.fromkeys(self.sources))
        numbers = {source: number for number, source in enumerate(names)}
        of_document = np.array([numbers[source] for source in self.sources], dtype=np.int64)
        starts = begin + np.arange(max(0, len(tokens) - 1) // length) * length
        sources = of_document[np.searchsorted(self.ends, starts, side="right")]
        return TokenDataset(tokens, length, name, torch.from_numpy(sources), names)


def encode_documents(documents: list[Document], encoder: Encoder, field: str = "", notes: Notes | None = None) -> EncodedText:
    """Encodes all files in order; leaves out empty ones. Raises ValueError if one is unusable, or all are empty.

    A file of rows has a document in the column ``field`` of each row.
    """
    parts, sources = list[Tokens](), list[str]()
    for document in documents:
        tokens = []
        for texts in in_batches(_whole_texts(read_pieces(document.path, field, 0, notes, "data.field")), len, BATCH_BYTES):
            try:
                tokens.append(np.concatenate([part for each in encoder.encode(texts) for part in (each, encoder.separator)]))
            except ValueError as error:
                raise ValueError(f"cannot encode {document.path}: {error}") from error
        if tokens:
            parts.append(np.concatenate(tokens))
            sources.append(document.source)
        elif notes is not None:
            notes.add("file", "without text", str(document.path))
    if not parts:
        raise ValueError(f"all files are empty ({len(documents)} in all, the first is {documents[0].path})")
    return EncodedText(np.concatenate(parts), np.cumsum([len(part) for part in parts], dtype=np.int64), tuple(sources))


def _whole_texts(pieces: Iterator[TextPiece]) -> Iterator[bytes]:
    """Joins the pieces of each document."""
    begun: list[bytes] = []
    for piece in pieces:
        begun.append(piece.text)
        if piece.ends:
            yield b"".join(begun)
            begun = []


def corpus_of(
    documents: list[Document],
    encoder: Encoder,
    length: int,
    validation_ratio: float,
    description: str,
    field: str = "",
    notes: Notes | None = None,
) -> Corpus:
    """Returns the corpus of some documents, a share of which is held out: whole ones, or the end of the only one.

    ``field`` is the column with the text, in files of rows. The final counts of ``notes`` are appended to the description.
    """
    encode = partial(encode_documents, encoder=encoder, field=field, notes=notes)
    if len(documents) > 1:
        out = held_out([document.name for document in documents], validation_ratio)
        first, second = (encode(list(compress(documents, side))) for side in (np.logical_not(out), out))
        cut, begin = len(first.tokens), 0
    else:
        first = second = encode(documents)
        cut = begin = len(first.tokens) - max(1, round(len(first.tokens) * validation_ratio))
    train = first.sequences(length, "the training data", end=cut)
    validation = second.sequences(length, "the validation data", begin=begin)
    sizes = f"{len(train.tokens):,} {encoder.unit}s to train on, {len(validation.tokens):,} to validate on"
    assert train.sources is not None
    return Corpus(
        train=train,
        validation=validation,
        task=TokenTask(encoder.vocabulary_size, length),
        unit=encoder.unit,
        description=f"{description}: {sizes}{notes or ''}",
        fingerprint=fingerprint(train.tokens, validation.tokens, train.sources.numpy()),
    )
