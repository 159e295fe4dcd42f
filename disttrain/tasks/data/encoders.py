"""Encoders turn documents into tokens: their bytes, or the ids of a trained tokenizer, which adds no tokens of its own."""

from collections.abc import Iterator
from pathlib import Path
from typing import TypeAlias

import numpy as np

from disttrain.core.disk import sha256_of_file
from disttrain.tasks.data.base import Tokens, Unit
from disttrain.tasks.data.tokenizer_files import BYTES, END_OF_TEXT, ids_of, json_file, load_json_tokenizer, locate, named_end

PIECE = 2**20
"""Characters given to a tokenizer at a time: it needs about 150 bytes of memory for each (measured with a byte-level BPE)."""


def load_encoder(tokenizer: str, separator: str | None = None, revision: str | None = None) -> "Encoder":
    """Returns the encoder for "bytes", a ``tokenizer.json``, a folder with one, or a name on Hugging Face at a ``revision``.

    Without a ``separator``, bytes are separated by a zero byte, and ids by the tokenizer's end-of-text token, if it has one.
    """
    if tokenizer == BYTES:
        return ByteEncoder("\0" if separator is None else separator)
    place = locate(tokenizer, revision)
    return TokenizerEncoder(json_file(place), named_end(place) if separator is None else separator)


def dtype_for(vocabulary_size: int) -> str:
    """Returns the dtype in which a tokenizer's ids are stored, as numpy writes it."""
    return "<u2" if vocabulary_size <= 2**16 else "<u4"


class ByteEncoder:
    """Uses bytes as tokens, so it can encode any file without loss."""

    unit: Unit = "byte"
    vocabulary_size = 256
    dtype = "<u1"
    """The tokens' dtype, as numpy writes it."""
    tokenizer = BYTES
    """SHA-256 of the tokenizer's file, or "bytes"."""

    def __init__(self, separator: str = "\0") -> None:
        self.separator: Tokens = np.frombuffer(separator.encode(), np.uint8)

    def encode(self, texts: list[bytes]) -> list[Tokens]:
        """Returns the tokens of each text, without separators, each ``[n]``; raises ValueError if one cannot be encoded."""
        return [np.frombuffer(text, np.uint8) for text in texts]


class TokenizerEncoder:
    unit: Unit = "token"

    def __init__(self, path: Path, separator: str | None = None) -> None:
        self._tokenizer = load_json_tokenizer(path)
        self.tokenizer = sha256_of_file(path)
        vocabulary = self._tokenizer.get_vocab(with_added_tokens=True)
        self.vocabulary_size = max(vocabulary.values()) + 1  # the number of entries would be too small if the ids have gaps
        self.dtype = dtype_for(self.vocabulary_size)
        ends = [vocabulary[name] for name in END_OF_TEXT if name in vocabulary][:1]
        self.separator: Tokens = np.array(ends if separator is None else self._ids([separator])[0], self.dtype)
        if separator and not len(self.separator):
            raise ValueError(f"the separator {separator!r} has no token in {path}")

    def encode(self, texts: list[bytes]) -> list[Tokens]:
        """Encodes short texts in parallel, and long ones in pieces, one after another."""
        decoded = [_decode(text) for text in texts]
        short = iter(self._ids([text for text in decoded if len(text) <= PIECE]))
        parts = ([next(short)] if len(text) <= PIECE else [self._ids([piece])[0] for piece in _pieces(text)] for text in decoded)
        return [np.concatenate([np.array(ids, self.dtype) for ids in part]) for part in parts]

    def _ids(self, texts: list[str]) -> list[list[int]]:
        try:
            return ids_of(self._tokenizer, texts, add_special_tokens=False)
        except Exception as error:  # the library raises nothing narrower, as for a word that its vocabulary lacks
            raise ValueError(f"the tokenizer failed: {error}") from error


Encoder: TypeAlias = ByteEncoder | TokenizerEncoder


def _decode(text: bytes) -> str:
    try:
        return text.decode()
    except UnicodeDecodeError as error:
        fix = "save it as UTF-8 or, if it is not text, set the tokenizer to bytes"
        raise ValueError(f"not UTF-8 at byte {error.start}: {fix}") from error


def _pieces(text: str) -> Iterator[str]:
    """Cuts ``text`` into parts of about `PIECE` characters, after line breaks, so that no word is cut.

    The tokens can differ from an uncut text's only where a line break and the indentation after it are one token (measured: 5
    tokens of 1.9 million differ).
    """
    start = 0
    while start < len(text):
        end = text.find("\n", start + PIECE) + 1 or len(text)
        yield text[start:end]
        start = end
