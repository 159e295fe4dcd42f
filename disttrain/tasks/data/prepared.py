"""Token files made by ``disttrain data prepare``: one folder or a mixture of several, read from disk as needed.

==============  ====================================================================================
tokens.bin      the tokens of all documents in order, little-endian, of the manifest's dtype
ends.bin        the end of each input file in tokens.bin (exclusive), int64, little-endian
tokenizer.json  a copy of the tokenizer, unless tokens are bytes; with its settings, if it had any
manifest.json   written last: sizes and SHA-256 of the .bin files, the tokenizer, each input's source
==============  ====================================================================================
"""

import hashlib
import json
from itertools import accumulate
from pathlib import Path
from typing import Annotated, Final, Literal, Self

import numpy as np
import torch
from pydantic import Field

from disttrain.core import versions
from disttrain.core.component import Config
from disttrain.core.disk import sha256_of_file
from disttrain.core.errors import UserError
from disttrain.tasks.data.base import Corpus, Dataset, TokenDataConfig, TokenDataset, TokenTask, Unit, data_sources
from disttrain.tasks.data.documents import EncodedText
from disttrain.tasks.data.order import JoinedDataset, shares
from disttrain.tasks.data.tokenizer_files import BYTES, TOKENIZER_FILE, export_tokenizer, is_bytes, json_file, locate, same_tokens

TOKENS: Final = "tokens.bin"
ENDS: Final = "ends.bin"
MANIFEST, RECIPE = "manifest.json", "plan.json"


class TokenManifest(Config):
    dtype: str = Field(pattern="^<u[124]$")
    """The tokens' dtype, as numpy writes it."""
    num_tokens: int = Field(gt=0)
    unit: Unit
    vocabulary_size: int = Field(gt=0)
    tokenizer: str
    """SHA-256 of the tokenizer's file, or "bytes"."""
    sha256: dict[Literal["tokens.bin", "ends.bin"], str]
    sources: tuple[str, ...]
    """The source of each input file's documents."""
    input_bytes: int


def read_manifest(folder: Path) -> TokenManifest:
    """Reads the manifest of a folder, and checks the sizes of its files. A ValueError names a file that is unusable."""
    path = folder / MANIFEST
    if not folder.is_dir():
        raise ValueError(f"no such folder: {folder} (looked in {Path.cwd()})")
    if not path.is_file():
        begun = f"{folder} is not finished: give the command `disttrain data prepare` that began it again"
        absent = f"{folder} holds no {MANIFEST}: make one by `disttrain data prepare FILES --output {folder}`"
        raise ValueError(begun if (folder / RECIPE).is_file() else absent)
    try:
        manifest = TokenManifest.model_validate_json(json.dumps(versions.TOKENS.upgraded(json.loads(path.read_bytes()), path)))
    except versions.NewerRelease:
        raise
    except (ValueError, AttributeError) as error:
        raise ValueError(f"{path} is damaged: prepare the folder again ({error})") from None
    for name, size in ((TOKENS, manifest.num_tokens * np.dtype(manifest.dtype).itemsize), (ENDS, 8 * len(manifest.sources))):
        there = (folder / name).stat().st_size if (folder / name).is_file() else None
        if there != size:
            found = "is missing" if there is None else f"has {there} bytes"
            raise ValueError(f"{folder / name} {found}, and {size} were written: prepare the folder again")
    return manifest


def open_tokens(folder: Path, verify: bool = True) -> EncodedText:
    """Memory-maps the tokens of a prepared folder. With ``verify``, compares the files' hashes with the manifest."""
    manifest = read_manifest(folder)
    for name, digest in manifest.sha256.items():
        if verify and sha256_of_file(folder / name) != digest:
            raise ValueError(f"{folder / name} is damaged: its SHA-256 is not the manifest's; prepare the folder again")
    tokens = np.memmap(folder / TOKENS, dtype=manifest.dtype, mode="r")
    return EncodedText(tokens, np.fromfile(folder / ENDS, dtype="<i8").astype(np.int64), manifest.sources)


@data_sources.register
class PreparedConfig(TokenDataConfig):
    """Folders of prepared tokens; relative paths start at the working directory."""

    name: Literal["prepared"] = "prepared"
    folders: list[str] = Field(min_length=1)
    """Folders written by `disttrain data prepare`, all with the same tokenizer."""
    weights: list[Annotated[float, Field(gt=0)]] | None = None
    """How often samples are drawn from each folder, in any unit. null: every sample once per epoch."""
    validation: str | None = None
    """A prepared folder to validate on. null: the end of each training folder, which is then not trained on."""
    validation_ratio: float = Field(0.01, gt=0, lt=1)
    """The share of each folder that is held out, if `validation` is null."""
    verify: bool = True
    """Compare the files' SHA-256 at the start, which takes about a second per GB. false: compare their sizes only."""
    tokenizer: str | None = Field(None, min_length=1)
    """The tokenizer that made the folders. Name it only to train a model that has another one. null: refuse such a model."""

    def check_settings(self) -> None:
        if self.validation is not None and self.validation_ratio != type(self).model_fields["validation_ratio"].default:
            raise ValueError("set validation_ratio or validation, not both")
        if self.weights is not None and len(self.weights) != len(self.folders):
            raise ValueError(f"weights must be one for each of folders: {len(self.folders)}, got {len(self.weights)}")
        if self.weights is not None:
            shares(self.weights)

    def for_model(self, source: str | None, revision: str | None = None) -> Self:
        if self.tokenizer is not None and not self._is_made_by(self.tokenizer, None):
            raise UserError(
                f"data.tokenizer={self.tokenizer} did not make {self.folders[0]}: remove it, or prepare the text again"
            )
        if self.tokenizer is None and source is not None and not self._is_made_by(source, revision):
            raise UserError(f"{self.folders[0]} has other tokens than the model's: prepare the text with --tokenizer {source}, "
                            f"or set data.tokenizer={self._own_tokenizer} to train on these all the same")  # fmt: skip
        return self

    def export_tokenizer(self, folder: Path) -> list[int]:
        return export_tokenizer(self.tokenizer or self._own_tokenizer, folder)

    @property
    def _own_tokenizer(self) -> str:
        """The tokenizer of all folders, as for data.name=text: each folder holds a copy."""
        return BYTES if read_manifest(Path(self.folders[0]).expanduser()).tokenizer == BYTES else self.folders[0]

    def _is_made_by(self, tokenizer: str, revision: str | None) -> bool:
        folder = Path(self.folders[0]).expanduser()
        own = read_manifest(folder).tokenizer
        if tokenizer == BYTES:
            return own == BYTES
        place = locate(tokenizer, revision)
        if own == BYTES:
            return is_bytes(place)
        if not json_file(place).is_file():
            return False
        return own == sha256_of_file(json_file(place)) or ((folder / TOKENIZER_FILE).is_file() and same_tokens(folder, place))

    def check(self) -> None:
        self._manifests()

    def _manifests(self) -> dict[str, TokenManifest]:
        """The manifest of each folder; ValueError if one is unusable, or was made with another tokenizer."""
        folders = self.folders if self.validation is None else [*self.folders, self.validation]
        manifests = {folder: read_manifest(Path(folder).expanduser()) for folder in folders}
        for folder, manifest in manifests.items():
            if manifest.tokenizer != manifests[folders[0]].tokenizer:
                raise ValueError(f"{folders[0]} and {folder} were prepared with different tokenizers")
        return manifests

    def build(self, seed: int) -> Corpus:
        manifests = self._manifests()
        train, held_out = list[TokenDataset](), list[TokenDataset]()
        for folder in self.folders:
            text, num_tokens = open_tokens(Path(folder).expanduser(), self.verify), manifests[folder].num_tokens
            cut = num_tokens
            if self.validation is None:
                cut -= max(1, round(num_tokens * self.validation_ratio))
                held_out.append(text.sequences(self.sequence_length, f"the validation data in {folder}", begin=cut))
            train.append(text.sequences(self.sequence_length, f"the training data in {folder}", end=cut))
        if self.validation is not None:
            text = open_tokens(Path(self.validation).expanduser(), self.verify)
            held_out.append(text.sequences(self.sequence_length, f"the validation data in {self.validation}"))
        first, files = manifests[self.folders[0]], [(each.sha256, each.sources) for each in manifests.values()]
        metadata = repr((files, self.weights, self.validation is None and self.validation_ratio, self.sequence_length))
        return Corpus(
            train=self._join(train),
            validation=JoinedDataset(tuple(held_out)),
            task=TokenTask(first.vocabulary_size, self.sequence_length),
            unit=first.unit,
            description=self._describe(manifests),
            fingerprint=hashlib.sha256(metadata.encode()).hexdigest(),
        )

    def _join(self, parts: list[TokenDataset]) -> Dataset:
        """Joins all parts. If there are several, the names of sources begin with their folder."""
        if len(parts) == 1:
            return parts[0]
        names = [f"{folder}/{name}" for folder, part in zip(self.folders, parts, strict=True) for name in part.source_names]
        before = accumulate((len(part.source_names) for part in parts), initial=0)
        sources = [part.sources + first for part, first in zip(parts, before, strict=False) if part.sources is not None]
        weights = None if self.weights is None else tuple(self.weights)
        return JoinedDataset(tuple(parts), torch.cat(sources), tuple(names), weights)

    def _describe(self, manifests: dict[str, TokenManifest]) -> str:
        sizes = {folder: f"{each.num_tokens:,} {each.unit}s in {folder}" for folder, each in manifests.items()}
        parts = [sizes[folder] for folder in self.folders]
        if self.weights:
            parts = [f"{weight / sum(self.weights):.1%} from {part}" for weight, part in zip(self.weights, parts, strict=True)]
        held_out = sizes[self.validation] if self.validation is not None else f"the last {self.validation_ratio:.1%} of each"
        return f"{', '.join(parts)}; validation on {held_out}"
