"""Retired data sources, and retired settings of data, partitions and models."""

import hashlib
import math
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import numpy as np
import torch
from pydantic import Field, Strict
from torch import Tensor

from disttrain.core import random
from disttrain.core.errors import UserError
from disttrain.tasks.data.base import Corpus, Dataset, TokenDataConfig, TokenTask
from disttrain.tasks.data.documents import encode_documents
from disttrain.tasks.data.encoders import load_encoder
from disttrain.tasks.data.finding import documents_at
from disttrain.tasks.data.tokenizer_files import BYTES


@dataclass(frozen=True)
class RandomTokens(Dataset):
    seed: int
    first: int
    num_sequences: int
    task: TokenTask

    def __len__(self) -> int:
        return self.num_sequences

    def batch(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        rows = (self.first + indices)[:, None]
        columns = torch.arange(self.task.sequence_length + 1)
        tokens = random.key(self.seed, random.Stream.DATA, rows, columns) % self.task.vocabulary_size
        return tokens[:, :-1].contiguous(), tokens[:, 1:].contiguous()


class RandomTokensConfig(TokenDataConfig):
    name: Literal["random_tokens"] = "random_tokens"
    vocabulary_size: int = Field(256, ge=2, le=2**31)
    sequences: int = Field(4096, gt=0)
    validation_sequences: int = Field(256, gt=0)

    def build(self, seed: int) -> Corpus:
        task = TokenTask(self.vocabulary_size, self.sequence_length)
        everything = (self.vocabulary_size, self.sequence_length, self.sequences, self.validation_sequences, seed)
        least = math.log(self.vocabulary_size)
        return Corpus(
            train=RandomTokens(seed, 0, self.sequences, task),
            validation=RandomTokens(seed, self.sequences, self.validation_sequences, task),
            task=task,
            unit="token",
            description=f"{self.sequences:,} sequences of random tokens; on new ones, no loss is below {least:.4f} nats",
            fingerprint=hashlib.sha256(repr(everything).encode()).hexdigest(),
        )


def with_text_settings(base: Any) -> Any:
    class Config(base):
        suffixes: Annotated[tuple[str, ...], Strict(False)] = (".md", ".rst", ".txt")
        separator: str | None = None
        validation_paths: list[str] = Field([])

        def _encoder(self) -> Any:
            return load_encoder(self.tokenizer or BYTES, self.separator, self.tokenizer_revision)

        def documents(self, notes: Any = None) -> list[Any]:
            held_out = {each.path.resolve() for each in self._validation_documents()}
            if training := [each for each in self._find(self.paths) if each.path.resolve() not in held_out]:
                return training
            raise ValueError("paths: nothing is left to train on, for all its files are in validation_paths")

        def _find(self, paths: list[str]) -> list[Any]:
            return documents_at(paths, [suffix.lower() for suffix in self.suffixes])

        def _validation_documents(self) -> list[Any]:
            return self._find(self.validation_paths) if self.validation_paths else []

        def build(self, seed: int) -> Corpus:
            if not self.validation_paths:
                return super().build(seed)
            encoder = self._encoder()
            train, validation = (
                encode_documents(documents, encoder, self.field).sequences(self.sequence_length, name)
                for documents, name in (
                    (self.documents(), "the training data"),
                    (self._validation_documents(), "the validation data"),
                )
            )
            return Corpus(
                train=train,
                validation=validation,
                task=TokenTask(encoder.vocabulary_size, self.sequence_length),
                unit=encoder.unit,
                description=f"{', '.join(self.paths)}; validation on {', '.join(self.validation_paths)}",
                fingerprint=hashlib.sha256(train.tokens.tobytes() + validation.tokens.tobytes()).hexdigest(),
            )

    return Config


def with_new_weights(base: Any) -> Any:
    class Config(base):
        pretrained: Literal[False]

        @property
        def is_pretrained(self) -> bool:
            return False

    return Config


def with_retries(base: Any) -> Any:
    class Config(base):
        on_small: Literal["retry"]
        retries: int = Field(10, ge=1)

        def divide(self, dataset: Dataset, workers: int, seed: int) -> list[Any]:
            for draw in range(1 + self.retries):
                owners = self.owners(dataset, workers, np.random.default_rng(random.key(seed, random.Stream.PARTITION, draw)))
                sizes = np.bincount(owners, minlength=workers)
                if np.min(sizes) >= self.min_samples:
                    return np.split(np.argsort(owners, kind="stable"), np.cumsum(sizes)[:-1])
            raise UserError(f"partition.name={self.name} leaves workers with less than min_samples={self.min_samples} in all "
                            f"{1 + self.retries} draws: use partition.on_small=repair, or fewer workers")  # fmt: skip

    return Config
