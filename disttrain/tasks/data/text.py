"""Text to train on: the user's own files, or the standard library of the running Python.

The standard library is the default: some 8 MB of real text that every machine has. Other versions of Python have other sources,
which gives the corpus another fingerprint. Workers compare their fingerprints before they start.

A partition decides which worker or client gets which samples. It can go by a document's source, such as its top folder.
"""

import platform
import sysconfig
from itertools import accumulate
from pathlib import Path
from typing import Annotated, ClassVar, Literal

from pydantic import Field

from disttrain.core.quantities import Size
from disttrain.tasks.data.base import Corpus, data_sources
from disttrain.tasks.data.configs import BytesConfig, FilesConfig
from disttrain.tasks.data.documents import corpus_of
from disttrain.tasks.data.encoders import ByteEncoder, Encoder, load_encoder
from disttrain.tasks.data.finding import TEXT_SUFFIXES, Document, find_documents
from disttrain.tasks.data.notes import Notes
from disttrain.tasks.data.tokenizer_files import BYTES


@data_sources.register
class TextConfig(FilesConfig):
    """Text files, which every worker reads and encodes when it starts. For more text, `disttrain data prepare` does it once.
    From a folder, the .md, .rst and .txt files are read. If it has none, files of rows such as .jsonl or .csv are read.

    A partition can divide the text by its sources: the folders and files directly below each of the paths, or the path itself
    if it is a file.
    """

    name: Literal["text"] = "text"
    suffixes: ClassVar = TEXT_SUFFIXES
    field: str = "text"
    """The column with the text, in files of rows. "": read JSON and CSV as plain text."""

    def check(self) -> None:
        self.documents()
        self._encoder()

    def build(self, seed: int) -> Corpus:
        notes = Notes()  # counts the files and rows that are left out, for the user
        documents, encoder = self.documents(notes), self._encoder()
        files = "1 file" if len(documents) == 1 else f"{len(documents)} files"
        encoding = "" if encoder.unit == "byte" else f", encoded by {self.tokenizer}"
        description = f"{files} in {', '.join(self.paths)}{encoding}"
        return corpus_of(documents, encoder, self.sequence_length, self.validation_ratio, description, self.field, notes)

    def _encoder(self) -> Encoder:
        return load_encoder(self.tokenizer or BYTES, revision=self.tokenizer_revision)


SKIPPED_FOLDERS = {
    *("site-packages", "dist-packages"),  # third-party code
    *("test", "tests"),  # three quarters of all bytes, much of it data
    *("encodings", "pydoc_data"),  # generated tables
    *("distutils", "ensurepip", "idlelib", "lib2to3", "tkinter", "turtledemo"),  # absent from some distributions
}
SKIPPED_PREFIXES = ("_sysconfig", "config-", "sitecustomize", "usercustomize")  # differ between builds of one version


@data_sources.register
class PythonSourceConfig(BytesConfig):
    """The source code of Python's standard library, as bytes. Its sources, for a partition, are the top-level modules."""

    name: Literal["python_source"] = "python_source"
    max_bytes: Annotated[Size, Field(gt=0)] | None = None
    """A limit for the amount of text, such as 2MB. Whole files are taken in the order of their names. null: no limit."""

    def check(self) -> None:
        self.documents()

    def build(self, seed: int) -> Corpus:
        documents = self.documents()
        description = f"the standard library of Python {platform.python_version()}, {len(documents)} files"
        return corpus_of(documents, ByteEncoder(), self.sequence_length, self.validation_ratio, description)

    def documents(self) -> list[Document]:
        folder = Path(sysconfig.get_path("stdlib"))
        documents = find_documents(folder, [".py"], lambda name: name in SKIPPED_FOLDERS or name.startswith(SKIPPED_PREFIXES))
        if len(documents) < 2:
            raise ValueError(f"data.name=python_source: {folder} has no .py files; use data.name=text with files of yours")
        if self.max_bytes is None:
            return documents
        totals = accumulate(document.path.stat().st_size for document in documents)
        taken = [document for document, total in zip(documents, totals, strict=True) if total <= self.max_bytes]
        if len(taken) < 2:
            raise ValueError(f"data.max_bytes={self.max_bytes} leaves {len(taken)} of {len(documents)} files; need 2")
        return taken
