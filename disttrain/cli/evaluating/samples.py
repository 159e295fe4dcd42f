"""The samples on which a model is evaluated: all of a file's, encoded as the run's were, or those that the run validated on.

``disttrain evaluate`` calls :func:`corpus_for`. Prepared data are a folder of text that was tokenized in advance.
"""

import re
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from torch import Tensor

from disttrain.config import RunConfig
from disttrain.core.errors import UserError
from disttrain.tasks.data import Corpus, DataConfig
from disttrain.tasks.data.answers import AnswerDataset
from disttrain.tasks.data.base import UNSCORED, USUAL_LENGTH, Dataset, TokenDataset, TokenTask
from disttrain.tasks.data.configs import BytesConfig, FilesConfig
from disttrain.tasks.data.documents import encode_documents
from disttrain.tasks.data.notes import Notes
from disttrain.tasks.data.order import JoinedDataset
from disttrain.tasks.data.preferences import NextLineConfig, PreferencesConfig
from disttrain.tasks.data.prepared import MANIFEST, PreparedConfig
from disttrain.tasks.data.text import PythonSourceConfig, TextConfig
from disttrain.tasks.data.tokenizer_files import BYTES

SPLIT = re.compile(r"[\d,]+ ([a-z ]+) to train on, [\d,]+ to validate on")
"""The part of a corpus's description that counts its training and validation samples."""


def corpus_for(config: RunConfig, file: str | None) -> Corpus:
    """Returns a corpus whose validation data are the samples to evaluate on. Without ``file``, it is the run's own."""
    if file is None:
        return config.build_corpus()
    data = _data_config_for(config.data_for_model(), file)
    if isinstance(data, FilesConfig) and getattr(config.data, "tokenizer", "") is None:
        # The run names no tokenizer, and data_for_model() has filled in the model's. Unset it again: only then does
        # build_corpus() check the tokens against the model, and limit them to its vocabulary.
        data = data.model_copy(update={"tokenizer": None, "tokenizer_revision": None})
    corpus = config.model_copy(update={"data": data}).build_corpus()
    if isinstance(data, PreparedConfig):
        return replace(corpus, description=f"the prepared tokens in {file}")
    if isinstance(data, WholeText):
        return corpus
    # Other configs have split the file for training and validation. Join both splits, and put their total in the description.
    train, held_out = corpus.train, corpus.validation
    if isinstance(train, AnswerDataset) and isinstance(held_out, AnswerDataset):
        both: Dataset = train.joined(held_out)  # their batches may differ in length
    else:
        both = JoinedDataset((train, held_out))
    return replace(corpus, validation=both, description=SPLIT.sub(rf"{len(both):,} \1", corpus.description, count=1))


def _data_config_for(data: DataConfig, file: str) -> DataConfig:
    """Returns a data config that reads ``file`` in the same way as ``data`` reads its own files."""
    if not isinstance(data, FilesConfig | PreparedConfig | PythonSourceConfig | NextLineConfig):
        fix = "give your function other data by data.arguments" if data.name == "import" else "leave it out"
        raise UserError(f"data.name={data.name} reads no files, so it cannot read {file}: {fix}. Without a file, the run's "
                        "held-out samples are taken")  # fmt: skip
    length, tokenizer = data.sequence_length or USUAL_LENGTH, tokenizer_of(data)
    if (Path(file).expanduser() / MANIFEST).is_file():
        return PreparedConfig(folders=[file], validation=file, tokenizer=tokenizer, sequence_length=length)
    if isinstance(data, TextConfig):
        return WholeText.model_validate(dict(data) | {"paths": [file]})
    if isinstance(data, FilesConfig):
        return data.model_copy(update={"paths": [file]})
    # Prepared and built-in data cannot read a raw file. Take the config that reads the same kind of samples: pairs, or text.
    kind = PreferencesConfig if isinstance(data, NextLineConfig) else WholeText
    return kind(paths=[file], tokenizer=tokenizer, sequence_length=length)


def tokenizer_of(data: FilesConfig | PreparedConfig | BytesConfig) -> str:
    """Returns the tokenizer that ``data`` names. The default is a prepared folder's own copy, or else bytes."""
    return data.tokenizer or (data._own_tokenizer if isinstance(data, PreparedConfig) else BYTES)


class WholeText(TextConfig):
    """Text of which nothing is held out, and whose last tokens count although they do not fill a sequence."""

    def build(self, seed: int) -> Corpus:
        notes, encoder, length = Notes(), self._encoder(), self.sequence_length
        tokens = encode_documents(self.documents(notes), encoder, self.field, notes).tokens
        if len(tokens) < 2:
            raise ValueError(f"{self.paths[0]} has one token, and the first one is never predicted: give more text")
        text = PaddedText(np.pad(tokens, (0, -(len(tokens) - 1) % length)), length, num_tokens=len(tokens))
        description = f"{self.paths[0]}: {len(tokens):,} {encoder.unit}s, in sequences of {length:,}{notes}"
        return Corpus(text, text, TokenTask(encoder.vocabulary_size, length), encoder.unit, description, fingerprint="")


@dataclass(frozen=True, eq=False)
class PaddedText(TokenDataset):
    """Tokens whose last sequence is padded. The padding is left out of the loss."""

    num_tokens: int = 0
    """The tokens before the padding."""

    def batch(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        inputs, targets = super().batch(indices)
        places = indices[:, None] * self.sequence_length + indices.new_tensor(range(1, self.sequence_length + 1))
        return inputs, targets.masked_fill(places >= self.num_tokens, UNSCORED)
