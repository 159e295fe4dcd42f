"""The common part of models that can begin with published weights: finds their files, and pins them to a commit."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated, Any, Self

from pydantic import Field
from safetensors import SafetensorError, safe_open

from disttrain.core.component import PathText
from disttrain.core.errors import UserError
from disttrain.tasks import huggingface_files
from disttrain.tasks.models.base import ModelConfig
from disttrain.worlds.process.shutdown import lacks_memory

SETTINGS, ADAPTER_SETTINGS, GENERATION_SETTINGS = "config.json", "adapter_config.json", "generation_config.json"
TOKENIZER_FILES = ("tokenizer.json", "tokenizer.model", "spiece.model", "vocab.json", "vocab.txt")
POSITION_KEYS = ("max_position_embeddings", "n_positions", "max_seq_len", "max_target_positions")
Revision = Annotated[str, Field(pattern=r"^\w[\w./-]*$")]


class PretrainedConfig(ModelConfig):
    path: PathText | None = None
    """A pretrained model: its name on Hugging Face, or a folder in the format of transformers, such as one that
    `disttrain export` has written."""
    revision: Revision | None = None
    """The branch, tag or commit of a name on Hugging Face. null: main. A run records the commit, and keeps it on resuming."""

    def check_settings(self) -> None:
        if self.path is None:
            if self.revision is not None:
                raise ValueError("revision belongs to a name on Hugging Face: give that as path")
        elif not huggingface_files.is_name(self.path):
            _check_folder(Path(self.path))

    def pinned(self, earlier: ModelConfig | None = None) -> Self:
        if self.path is None or not huggingface_files.is_name(self.path):
            return self
        revision = self.revision
        if isinstance(earlier, PretrainedConfig) and earlier.path == self.path and not huggingface_files.is_commit(revision):
            revision = earlier.revision
        with blamed_on("path"):
            return self.model_copy(update={"revision": huggingface_files.tokenizer_files(self.path, revision).revision})

    def check(self) -> None:
        if self.path is not None and self.revision is not None and not huggingface_files.is_name(self.path):
            raise UserError(
                f"model.revision belongs to a name on Hugging Face, and model.path={self.path} is a folder: remove it"
            )

    def check_bytes(self) -> None:
        if not self.is_pretrained or self.tokenizer_source is not None:
            return
        if self.base_settings.get("vocab_size") != 256:
            raise UserError(f"model.path={self.path} has no tokenizer, and was not pretrained on bytes: name its tokenizer as "
                            "data.tokenizer, or set that to bytes to train on them all the same")  # fmt: skip

    @property
    def sources(self) -> list[huggingface_files.Source]:
        """The locations of the model's files. An adapter comes before its base."""
        return [] if self.path is None else [huggingface_files.Source(self.path, self.revision)]

    @property
    def base_settings(self) -> dict[str, Any]:
        """The ``config.json`` of the model at ``path``, or of an adapter's base. It is empty without a path."""
        sources = self.sources
        return read_settings(config_folder(sources[-1]) / SETTINGS) if sources else {}

    @property
    def most_tokens(self) -> int | None:
        return positions_in(self.base_settings)

    @property
    def length_setting(self) -> None:
        return None

    @property
    def tokenizer_source(self) -> huggingface_files.Source | None:
        for source in self.sources:
            if any((config_folder(source) / name).is_file() for name in TOKENIZER_FILES):
                return source
        return None

    @property
    def generation_settings(self) -> dict[str, Any]:
        files = [config_folder(source) / GENERATION_SETTINGS for source in self.sources]
        return next((read_settings(file) for file in files if file.is_file()), {})


def positions_in(settings: dict[str, Any]) -> int | None:
    """Returns the number of positions that a ``config.json`` gives a model's text; None if it names none."""
    text = settings.get("text_config")
    sizes = map((text if isinstance(text, dict) else settings).get, POSITION_KEYS)
    return next((size for size in sizes if isinstance(size, int) and size > 0), None)


def _check_folder(folder: Path) -> None:
    if (folder / SETTINGS).is_file() or (folder / ADAPTER_SETTINGS).is_file():
        return
    if (folder / "config.yaml").is_file():
        raise ValueError(f"path={folder} is a run's folder: give the folder that `disttrain export {folder}` writes")
    raise ValueError(
        f"path={str(folder)!r} is neither a folder with a config.json nor a name on Hugging Face, such as owner/model"
    )


def config_folder(source: huggingface_files.Source) -> Path:
    """Returns a folder with the source's settings and tokenizer."""
    with blamed_on("path"):
        return huggingface_files.tokenizer_files(*source).folder


def weights_folder(source: huggingface_files.Source) -> Path:
    """Returns a folder with all files of the source. Its weights may have to be fetched."""
    with blamed_on("path"):
        return huggingface_files.model_files(*source).folder


def named(source: huggingface_files.Source) -> str:
    return source.name + (
        f" (commit {source.revision[:8]})" if source.revision and huggingface_files.is_commit(source.revision) else ""
    )


def read_settings(file: Path) -> dict[str, Any]:
    try:
        settings = json.loads(file.read_bytes())
    except (OSError, ValueError) as error:
        raise UserError(f"model.path: {file} is unreadable: {error}") from None
    if not isinstance(settings, dict):
        raise UserError(f"model.path: {file} does not hold a JSON object")
    return settings


def weight_files(folder: Path) -> list[Path]:
    """Returns the files of a model's weights; none if the folder only describes it. Pickled weights are refused."""
    whole = folder / "model.safetensors"
    files = [whole] if whole.is_file() else sorted(folder.glob("model*.safetensors"))
    if not files and any(folder.glob("pytorch_model*.bin")):
        raise UserError(f"model.path={str(folder)!r} has pickled weights, which are not loaded: save them as safetensors")
    return files


def stored_dtypes(folder: Path) -> set[str]:
    """Returns the floating-point types of the weights, such as "BF16". The one that config.json names may be another."""
    found = set()
    for path in weight_files(folder):
        try:
            with safe_open(path, "pt") as file:
                found |= {file.get_slice(name).get_dtype() for name in file.keys()}  # noqa: SIM118 - it is no dict
        except (SafetensorError, OSError) as error:
            if lacks_memory(error):
                raise
            raise UserError(f"model.path: {path} is unreadable ({error}): fetch it again") from None
    return {dtype for dtype in found if "F" in dtype}


@contextmanager
def blamed_on(setting: str) -> Iterator[None]:
    """Context for a library call on the user's files or values: reports any error as a UserError about ``model.<setting>``."""
    try:
        yield
    except Exception as error:
        if lacks_memory(error):  # no setting is at fault
            raise
        raise UserError(f"model.{setting}: {error}") from error
