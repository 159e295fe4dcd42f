"""Base classes of the data sources that encode text: the user's files with any tokenizer, and built-in text as bytes."""

from pathlib import Path
from typing import ClassVar, Literal, Self

from pydantic import Field

from disttrain.core.errors import UserError
from disttrain.tasks.data.base import TokenDataConfig
from disttrain.tasks.data.finding import ROW_SUFFIXES, Document, documents_at
from disttrain.tasks.data.notes import Notes
from disttrain.tasks.data.tokenizer_files import BYTES, export_tokenizer, has_template, is_bytes, locate


class FilesConfig(TokenDataConfig):
    lasting = ("tokenizer", "tokenizer_revision")  # they belong to the model, whatever the files hold
    suffixes: ClassVar[tuple[str, ...]]
    """The files to take from a folder. If it has none of these, files of rows of any format are taken."""
    paths: list[str] = Field(min_length=1)
    """Files, folders, patterns such as data/*.csv, or data sets on Hugging Face: owner/name, owner/name:split or
    owner/name:subset:split. Relative paths start at the working directory."""
    mixes_splits: bool = False
    """Whether a folder may hold files that are named like held-out data, such as test.jsonl, beside others. All are then read."""
    tokenizer: str | None = Field(BYTES, min_length=1)
    """"bytes", a tokenizer.json, a folder, or a name on Hugging Face. null: the model's own, or bytes if it has none. With a
    pretrained model, the default is null."""
    tokenizer_revision: str | None = None
    """The branch, tag or commit of a tokenizer on Hugging Face. null: the main branch, or the model's revision for its own."""

    def check_settings(self) -> None:
        if self.tokenizer_revision is not None and self.tokenizer in (None, BYTES):
            raise ValueError("tokenizer_revision needs a tokenizer that is a name on Hugging Face")

    def for_model(self, source: str | None, revision: str | None = None) -> Self:
        if self.tokenizer is not None:
            return self
        if source is None or (is_bytes(place := locate(source, revision)) and not has_template(place)):
            return self.model_copy(update={"tokenizer": BYTES})
        return self.model_copy(update={"tokenizer": source, "tokenizer_revision": revision})

    def export_tokenizer(self, folder: Path) -> list[int]:
        return export_tokenizer(self.tokenizer or BYTES, folder, self.tokenizer_revision)

    def documents(self, notes: Notes | None = None) -> list[Document]:
        return documents_at(self.paths, self.suffixes, ROW_SUFFIXES, notes, self.mixes_splits)


class BytesConfig(TokenDataConfig):
    tokenizer: Literal["bytes"] | None = None
    """The tokens are always bytes. null: refuse a model that has another tokenizer. bytes: train it on bytes all the same."""

    def for_model(self, source: str | None, revision: str | None = None) -> Self:
        if self.tokenizer is None and source is not None and not is_bytes(locate(source, revision)):
            raise UserError(f"data.name={self.name} has bytes as its tokens, and the model reads those of its tokenizer in "
                            f"{source}: give it files with data.name=text, answers or preferences, or set data.tokenizer=bytes "
                            "to train it on bytes all the same")  # fmt: skip
        return self.model_copy(update={"tokenizer": BYTES})

    def export_tokenizer(self, folder: Path) -> list[int]:
        return export_tokenizer(BYTES, folder)
