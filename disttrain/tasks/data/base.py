"""The interface of data sources: a corpus is two sets of samples, and a source's config can load one.

A source says which task its samples pose. A model is built for that task, and an objective says whether it fits. Every worker
loads the same corpus. ``partitions.py`` decides which samples a worker trains on, and ``order.py`` decides when.
"""

import hashlib
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, ClassVar, Literal, Self, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from pydantic import Field
from torch import Tensor

from disttrain.core.component import ComponentConfig, Imported, Registry
from disttrain.core.errors import UserError
from disttrain.core.import_path import resolve
from disttrain.tasks.data.tokenizer_files import export_tokenizer


@dataclass(frozen=True)
class TokenTask:
    """The task of predicting the next token at each position of a sequence.

    Args:
        vocabulary_size: the number of different tokens.
        sequence_length: the number of tokens in a sample.
    """

    vocabulary_size: int
    sequence_length: int

    @property
    def units_per_sample(self) -> int:
        return self.sequence_length


@dataclass(frozen=True)
class PairTask(TokenTask):
    """The task of ranking two answers to a prompt. A sample has two sequences, both with the prompt: the better answer is first.

    Inputs are int64 ``[B, 2, T]``, and targets ``[B, 2, T + 1]``: the next tokens, with :data:`UNSCORED` for those of the prompt
    and the padding, and in a last column the probability that the first answer is better, as a share of :data:`CERTAIN`.
    """

    @property
    def units_per_sample(self) -> int:
        return 2 * self.sequence_length


@dataclass(frozen=True)
class ClassificationTask:
    """The task of predicting the class of a sample.

    Args:
        input_shape: the shape of one sample, such as ``(channels, height, width)``.
        num_classes: the number of classes.
    """

    input_shape: tuple[int, ...]
    num_classes: int
    units_per_sample: ClassVar[int] = 1


Task: TypeAlias = TokenTask | ClassificationTask
UNSCORED = -100
"""The target where no token is to be predicted; torch's losses ignore it."""
CERTAIN = 1_000_000
"""A probability of 1, in the integers of a :class:`PairTask`'s targets."""
USUAL_LENGTH = 128
"""The default length of a sequence of text. A length that is fitted to rows is a multiple of it."""

Tokens: TypeAlias = NDArray[np.unsignedinteger[Any]]
Unit: TypeAlias = Literal["byte", "token", "sample"]


class Dataset:
    """Samples of one shape, found by their index, with labels and sources by which a partition can divide them, where known."""

    labels: Tensor | None = None
    """int64 ``[n]``: the class of each sample."""
    sources: Tensor | None = None
    """int64 ``[n]``: the source of each sample, a position in ``source_names``."""
    source_names: tuple[str, ...] = ()
    is_ragged: bool = False
    """Whether a batch of sequences is padded only to its own longest one, so that batches differ in shape."""

    def __len__(self) -> int:
        raise NotImplementedError(f"{type(self).__name__} must define __len__()")

    def batch(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        """Returns some samples, as inputs and targets.

        For sequences, these are the tokens and the token after each, both int64 ``[B, T]``. For samples with classes, they are
        float32 ``[B, *input_shape]`` and the classes, int64 ``[B]``.

        Args:
            indices: int64 ``[B]``, the positions of the samples.
        """
        raise NotImplementedError(f"{type(self).__name__} must define batch()")

    @property
    def scores_all(self) -> bool:
        """Whether it is known that no target is :data:`UNSCORED`."""
        return False

    def num_scored(self, indices: Tensor) -> int:
        """Returns the number of these samples' targets that are not :data:`UNSCORED`."""
        return int((self.batch(indices)[1] != UNSCORED).sum())


@dataclass(frozen=True, eq=False)
class LabelledDataset(Dataset):
    """Samples in memory, each with its class.

    Args:
        inputs: float32 ``[n, *input_shape]``.
        labels: int64 ``[n]``, the class of each sample.
    """

    inputs: Tensor
    labels: Tensor

    def __post_init__(self) -> None:
        inputs, labels = self.inputs, self.labels
        if (inputs.dtype, labels.dtype, labels.shape) != (torch.float32, torch.int64, inputs.shape[:1]):
            got = f"{inputs.dtype} {list(inputs.shape)} and {labels.dtype} {list(labels.shape)}"
            raise TypeError(f"need inputs float32 [n, ...] and labels int64 [n], got {got}")

    def __len__(self) -> int:
        return len(self.labels)

    def batch(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        return self.inputs[indices], self.labels[indices]


@dataclass(frozen=True, eq=False)
class TokenDataset(Dataset):
    """Windows of a flat array of tokens: sequence i is ``tokens[i·T : i·T + T + 1]``, so each token is predicted once.

    Args:
        tokens: uint8, uint16 or uint32 ``[n]``, in memory or a memory map, which is read a batch at a time.
        sequence_length: T, the number of inputs in a sequence.
        name: names the data in error messages.
        sources: int64, the source of each sequence as a position in ``source_names``, for a partition by source.
        source_names: the names of the sources.
    """

    tokens: Tokens
    sequence_length: int
    name: str = "the data"
    sources: Tensor | None = None
    source_names: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        dtype, shape, length = self.tokens.dtype, self.tokens.shape, self.sequence_length
        if dtype not in (np.uint8, np.uint16, np.uint32) or len(shape) != 1:
            raise TypeError(f"tokens must be uint8, uint16 or uint32 [n], got {dtype} {list(shape)}")
        if shape[0] <= length:
            raise ValueError(f"{self.name}: {shape[0]} tokens, but data.sequence_length={length} needs {length + 1}")

    def __len__(self) -> int:
        return (len(self.tokens) - 1) // self.sequence_length

    def batch(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        starts = indices.numpy()[:, None] * self.sequence_length
        windows = torch.from_numpy(self.tokens[starts + np.arange(self.sequence_length + 1)].astype(np.int64))
        return windows[:, :-1].contiguous(), windows[:, 1:].contiguous()

    @property
    def scores_all(self) -> bool:
        return type(self).batch is TokenDataset.batch  # a subclass may mask targets


@dataclass(frozen=True, eq=False)
class Corpus:
    """The data of a run: its samples, and what is to be learned from them.

    Args:
        train: the samples to train on.
        validation: samples that are never trained on.
        task: a :class:`TokenTask` or a :class:`ClassificationTask`, for which the model is built.
        unit: the unit of losses and speeds: "byte", "token" (a tokenizer's id) or "sample".
        description: a line to log at the start of the run.
        fingerprint: a SHA-256 in hex. Workers with the same fingerprint have the same samples, labels and sources.
    """

    train: Dataset
    validation: Dataset
    task: Task
    unit: Unit
    description: str
    fingerprint: str

    def narrowed(self, vocabulary_size: int) -> "Corpus":
        """Returns the corpus with a smaller vocabulary, if all of its tokens fit into that size; else the corpus itself."""
        if not isinstance(self.task, TokenTask) or self.task.vocabulary_size <= vocabulary_size:
            return self
        sides = (getattr(side, "tokens", None) for side in (self.train, self.validation))
        if any(tokens is None or int(tokens.max()) >= vocabulary_size for tokens in sides):
            return self
        return replace(self, task=replace(self.task, vocabulary_size=vocabulary_size))


def fingerprint(*arrays: NDArray[Any]) -> str:
    """Returns the SHA-256, in hex, of the arrays' dtypes, sizes and contents."""
    digest = hashlib.sha256()
    for array in arrays:
        header = f"{array.dtype.str}[{array.size}]"  # so that moving a token from one array to the next changes the hash
        digest.update(header.encode())
        digest.update(np.ascontiguousarray(array).data)
    return digest.hexdigest()


class DataConfig(ComponentConfig):
    def for_model(self, source: str | None, revision: str | None = None) -> Self:
        """Returns the config for a model whose tokenizer is in ``source``, a folder or a name; None if it has none.

        Where no tokenizer is named, the copy has the model's, or else bytes. Raises a UserError if the tokens are fixed, and
        are not the model's.
        """
        return self

    def export_tokenizer(self, folder: Path) -> list[int]:
        """Writes the tokenizer for ``AutoTokenizer``; returns the tokens that end a text. ValueError if there is no tokenizer."""
        if (tokenizer := getattr(self, "tokenizer", None)) is None:
            raise ValueError(f"data.name={self.name} has none")
        return export_tokenizer(tokenizer, folder)

    def check(self) -> None:
        """Raises ValueError for mistakes that can be found before the workers start, such as a missing file."""

    def build(self, seed: int) -> Corpus:
        """Loads the corpus; ``seed`` is for data that are drawn. Raises ValueError, with the file's name, if one is unusable."""
        raise NotImplementedError(f"{type(self).__name__} must define build()")


class TokenDataConfig(DataConfig):
    sequence_length: int = Field(USUAL_LENGTH, gt=0)
    """Tokens in a sequence. With the tokenizer "bytes", a token is a byte."""
    validation_ratio: float = Field(0.05, gt=0, lt=1)
    """The share of the files, or of the prompts, that is held out for validation, chosen by a hash. Of a single text, its end."""


data_sources = Registry(DataConfig, "data")


@data_sources.register
class ImportedDataConfig(Imported, DataConfig):
    """Data that a function of yours loads, as a `disttrain.tasks.data.Corpus`. A parameter called ``seed`` gets
    ``training.seed``."""

    name: Literal["import"] = "import"

    def check_settings(self) -> None:
        self.check_call({"seed": 0}, "a function that returns a Corpus")

    def build(self, seed: int) -> Corpus:
        corpus = resolve(self.target)(**self.all_arguments({"seed": seed}))
        if not isinstance(corpus, Corpus):
            raise UserError(f"data.target={self.target} returned a {type(corpus).__name__}, not a disttrain.tasks.data.Corpus")
        return corpus
