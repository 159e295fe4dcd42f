"""Documents, their tokens, and the sequences cut from these.

Files are found and split into training and validation documents by their names, so every machine gets the same split. An encoder
turns text into tokens: its bytes, or a trained tokenizer's ids. Encoded documents are joined, in memory or on disk, and cut into
sequences that know their sources. Nothing is downloaded.
"""

import hashlib
import json
import os
import shutil
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import compress
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import Field

from disttrain.data.base import Corpus, TokenDataConfig, TokenDataset, Tokens, TokenTask, Unit, fingerprint


class Document(NamedTuple):
    name: str
    """The path relative to the searched folder, with forward slashes: the same on every machine."""
    path: Path
    source: str
    """The top-level folder below the searched one that contains the file, or the file itself if there is none."""


def documents_at(
    paths: Sequence[str], suffixes: Collection[str], is_document: Callable[[Path], bool] = Path.is_file
) -> list[Document]:
    """Finds the documents that ``paths`` name, each once: files, whatever their suffix, and all files of folders.

    Of folders, files count that end in one of ``suffixes`` (lower case) and are not hidden. ``is_document`` tells whether a path
    is one document itself, rather than a folder to search.
    """
    places = [Path(path).expanduser() for path in paths]
    if missing := [str(place) for place in places if not place.exists()]:
        raise ValueError(f"no such file or folder: {', '.join(missing)} (looked in {Path.cwd()})")
    found: dict[Path, Document] = {}
    for place in places:
        if is_document(place):
            documents = [Document(place.name, place, str(place))]
        else:
            documents = find_documents(place, suffixes, lambda name: name.startswith("."))
            if len(places) > 1:  # two folders may contain entries of the same name
                documents = [each._replace(source=f"{place}/{each.source}") for each in documents]
        for document in documents:
            found.setdefault(document.path.resolve(), document)
    if not found:
        raise ValueError(f"no file ends in {', '.join(suffixes)} in {', '.join(paths)}")
    # Names of files may not be valid text.
    return [each._replace(source=each.source.encode(errors="replace").decode()) for each in found.values()]


def find_documents(folder: Path, suffixes: Collection[str], skip: Callable[[str], bool]) -> list[Document]:
    """Finds the files below ``folder`` that end in one of ``suffixes``, sorted by name. Links to folders are not followed.

    ``skip`` tells by its bare name whether to leave out a file, or a folder and everything below it.
    """
    found = []
    for parent, folders, files in os.walk(folder, onerror=_refuse):
        folders[:] = [name for name in folders if not skip(name)]  # os.walk descends only into the folders left in this list
        above = Path(parent).relative_to(folder).parts
        for name in files:
            if name.lower().endswith(tuple(suffixes)) and not skip(name):
                parts = (*above, name)
                found.append(Document("/".join(parts), Path(parent, name), source=parts[0]))
    return sorted(found)


def _refuse(error: OSError) -> None:
    raise ValueError(f"cannot list {error.filename}: {error.strerror}") from error


def held_out(names: Sequence[str], validation_ratio: float) -> list[bool]:
    """Chooses the names to validate on by their hashes alone, so adding or removing others does not move a name.

    The exception: if one side would be empty, the name whose hash is nearest to the boundary changes sides.
    """
    hashes = {name: hashlib.sha256(name.encode("utf-8", "surrogateescape")).digest()[:8] for name in names}
    count = sum(int.from_bytes(each) / 2**64 < validation_ratio for each in hashes.values())
    chosen = set(sorted(hashes, key=hashes.__getitem__)[: min(max(count, 1), len(hashes) - 1)])
    return [name in chosen if chosen else index == 0 for index, name in enumerate(names)]  # all names may be the same


BYTES = "bytes"
END_OF_TEXT = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[EOS]")
"""Usual names of the end-of-text token, in the order they are tried: tokenizer.json does not mark it."""
PIECE = 2**20
"""Characters given to a tokenizer at a time: it needs about 150 bytes of memory for each (measured with a byte-level BPE)."""


def load_encoder(tokenizer: str, separator: str | None = None) -> "Encoder":
    """Returns the encoder for "bytes", a ``tokenizer.json``, or a folder that Hugging Face's ``save_pretrained`` has written.

    Without a ``separator``, bytes are separated by a zero byte, and ids by the tokenizer's end-of-text token, if it has one.
    """
    if tokenizer == BYTES:
        return ByteEncoder("\0" if separator is None else separator)
    path = Path(tokenizer).expanduser()
    file = path / "tokenizer.json" if path.is_dir() else path
    if not file.is_file():
        allowed = '"bytes", a tokenizer.json, or a folder with one; nothing is downloaded'
        raise ValueError(f"tokenizer {tokenizer}: no such file as {file} (allowed: {allowed})")
    if separator is None and path.is_dir():
        separator = _end_of_text(path / "tokenizer_config.json")
    return TokenizerEncoder(file, separator)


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
        self._tokenizer, self.tokenizer = _load(path), hashlib.sha256(path.read_bytes()).hexdigest()
        vocabulary = self._tokenizer.get_vocab(with_added_tokens=True)
        self.vocabulary_size = max(vocabulary.values()) + 1  # the number of entries would be too small if the ids have gaps
        self.dtype = "<u2" if self.vocabulary_size <= 2**16 else "<u4"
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
            return [each.ids for each in self._tokenizer.encode_batch_fast(texts, add_special_tokens=False)]
        except Exception as error:  # the library raises nothing narrower, as for a word that its vocabulary lacks
            raise ValueError(f"the tokenizer failed: {error}") from error


Encoder: TypeAlias = ByteEncoder | TokenizerEncoder


def _load(path: Path) -> Any:
    """Loads a ``tokenizers.Tokenizer``, set to encode whole texts."""
    from tokenizers import Tokenizer  # a native library that runs on bytes do not need

    try:
        tokenizer = Tokenizer.from_file(str(path))
    except Exception as error:  # the library raises nothing narrower
        raise ValueError(f"{path} is not a tokenizer.json: {error}") from error
    tokenizer.no_truncation()  # files saved for inference often cut or pad all texts to one length
    tokenizer.no_padding()
    return tokenizer


def _end_of_text(settings: Path) -> str | None:
    if not settings.is_file():
        return None
    try:
        token = json.loads(settings.read_text()).get("eos_token")
    except (ValueError, AttributeError):
        raise ValueError(f"{settings} is damaged: it is no object of JSON") from None
    return token.get("content") if isinstance(token, dict) else token


def _decode(text: bytes) -> str:
    try:
        return text.decode()
    except UnicodeDecodeError as error:
        raise ValueError(f"not UTF-8 at byte {error.start}: convert it, or set the tokenizer to bytes") from error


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


class FilesConfig(TokenDataConfig):
    suffixes: ClassVar[tuple[str, ...]]
    paths: list[str] = Field(min_length=1)
    """Files, and folders to search for them. Hidden files are skipped. Relative paths start at the working directory."""
    tokenizer: str = BYTES
    """"bytes", a tokenizer.json, or a folder with one."""

    def check(self) -> None:
        self.documents()
        load_encoder(self.tokenizer)

    def documents(self) -> list[Document]:
        return documents_at(self.paths, self.suffixes)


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


def encode_documents(documents: list[Document], encoder: Encoder) -> EncodedText:
    """Encodes all documents in order; leaves out empty ones. Raises ValueError if one is unusable, or all are empty."""
    parts, sources = list[Tokens](), list[str]()
    for document in documents:
        try:
            if content := document.path.read_bytes():
                parts.append(np.concatenate([*encoder.encode([content]), encoder.separator]))
                sources.append(document.source)
        except OSError as error:
            raise ValueError(f"cannot read {document.path}: {error.strerror}") from error
        except ValueError as error:
            raise ValueError(f"cannot encode {document.path}: {error}") from error
    if not parts:
        raise ValueError(f"all files are empty ({len(documents)} in all, the first is {documents[0].path})")
    return EncodedText(np.concatenate(parts), np.cumsum([len(part) for part in parts], dtype=np.int64), tuple(sources))


def corpus_of(documents: list[Document], encoder: Encoder, length: int, validation_ratio: float, description: str) -> Corpus:
    """Returns the corpus of some documents, a share of which is held out: whole ones, or the end of the only one."""
    if len(documents) > 1:
        out = held_out([document.name for document in documents], validation_ratio)
        first, second = (encode_documents(list(compress(documents, side)), encoder) for side in (np.logical_not(out), out))
        cut, begin = len(first.tokens), 0
    else:
        first = second = encode_documents(documents, encoder)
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
        description=f"{description}: {sizes}",
        fingerprint=fingerprint(train.tokens, validation.tokens, train.sources.numpy()),
    )


TOKENIZER_FILE, TOKENIZER_SETTINGS = "tokenizer.json", "tokenizer_config.json"


def copy_tokenizer(tokenizer: str, folder: Path) -> None:
    """Copies a ``tokenizer.json``, or all that ``save_pretrained`` has written beside one."""
    path = Path(tokenizer).expanduser()
    if path.is_file():
        shutil.copyfile(path, folder / TOKENIZER_FILE)
        return
    for name in (TOKENIZER_FILE, TOKENIZER_SETTINGS, "special_tokens_map.json", "chat_template.jinja"):
        if (path / name).is_file():
            shutil.copyfile(path / name, folder / name)


def export_tokenizer(tokenizer: str, folder: Path) -> int | None:
    """Writes what ``AutoTokenizer`` loads; returns the token that ends a text, if there is one."""
    end = load_encoder(tokenizer).separator.tolist()
    if tokenizer == BYTES:
        _byte_tokenizer().save(str(folder / TOKENIZER_FILE))
    else:
        copy_tokenizer(tokenizer, folder)
    if not (folder / TOKENIZER_SETTINGS).is_file():
        from tokenizers import Tokenizer

        name = Tokenizer.from_file(str(folder / TOKENIZER_FILE)).id_to_token(end[0]) if end else None
        settings = {
            "tokenizer_class": "PreTrainedTokenizerFast",
            "eos_token": name,
            "pad_token": name,
            "padding_side": "left",  # where generation needs it
            "model_input_names": ["input_ids", "attention_mask"],
        }
        (folder / TOKENIZER_SETTINGS).write_text(json.dumps(settings, indent=2))
    return end[0] if end else None


def _byte_tokenizer() -> Any:
    """A tokenizer whose ids are the bytes of the text. The zero byte, which separates documents, is its end-of-text token."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    alphabet = pre_tokenizers.ByteLevel.alphabet()  # visible bytes are their own letter, and the others follow from U+0100 on
    ordered = sorted(range(256), key=lambda byte: chr(byte) not in alphabet)
    letters = {letter: byte for letter, byte in zip(sorted(alphabet), ordered, strict=True) if byte}
    end = END_OF_TEXT[0]
    tokenizer = Tokenizer(models.BPE(letters | {end: 0}, [], unk_token=end))  # the only unknown letter is the zero byte's
    tokenizer.pre_tokenizer, tokenizer.decoder = pre_tokenizers.ByteLevel(add_prefix_space=False), decoders.ByteLevel()
    return tokenizer
