"""The interface of models: a config that builds a module for a task, and exports its trained weights."""

import inspect
import json
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, Self, TypeAlias

import torch
from pydantic import Field
from torch import nn

from disttrain.core.component import ComponentConfig, Imported, Registry
from disttrain.core.errors import UserError
from disttrain.core.import_path import resolve
from disttrain.recording.run_folder import write_atomically
from disttrain.recording.weights import read_base_hash, read_weights, write_weights
from disttrain.tasks.data.base import ClassificationTask, Task, TokenTask
from disttrain.tasks.huggingface_files import Source
from disttrain.tasks.models.transformers_layout import Layout, Weights

Size = Annotated[int, Field(gt=0)]
Export: TypeAlias = Callable[[Path], None]
"""Writes a model into a folder."""
NO_PLM = (
    "--plm: this model is no PLM: export it without --plm. A PLM that was trained on as a DeepSeek-V2 is none any more; to keep "
    "one, give a folder in the published layout as model.path"
)


class ModelConfig(ComponentConfig):
    @property
    def description(self) -> str:
        return self.name

    @property
    def tokenizer_source(self) -> Source | None:
        """The location of the model's own tokenizer; None if it has none."""
        return None

    @property
    def published_vocabulary(self) -> int | None:
        """The number of tokens that the model's files give it. Its own tokenizer may have a few more, such as one for images."""
        return None

    @property
    def most_tokens(self) -> int | None:
        """The length of the longest sequence that the model can take; None if it has no limit, or none is known."""
        return None

    @property
    def length_setting(self) -> tuple[str, str] | None:
        """The setting that must be known before the model is built, because its shapes follow from the length of sequences."""
        return "data", "sequence_length"

    @property
    def is_pretrained(self) -> bool:
        return False

    @property
    def generation_settings(self) -> dict[str, Any]:
        """The ``generation_config.json`` that came with the model."""
        return {}

    def pinned(self, earlier: "ModelConfig | None" = None) -> Self:
        """Returns the config with each branch on Hugging Face resolved to a commit.

        ``earlier`` is the stored config of a run that is being continued. Its commits are kept. Otherwise the newest are taken.
        """
        return self

    def check(self) -> None:
        """Fetches the model's files, and raises a UserError for mistakes that can be found without building it."""

    def check_bytes(self) -> None:
        """Raises a UserError if the model was pretrained on other tokens than bytes.

        It is called when text is read as one token for each byte, because no tokenizer is named.
        """

    def build(self, task: Task) -> nn.Module:
        """Makes the module, which maps samples to logits; UserError if the model cannot do this task.

        For a `TokenTask`, int64 ``[batch, time]`` becomes ``[batch, time, vocabulary]``, with at least the task's vocabulary and
        sequence length. For a `ClassificationTask`, float32 ``[batch, *input_shape]`` becomes ``[batch, num_classes]``.
        """
        raise NotImplementedError

    def build_for(self, task: Task, device: torch.device) -> nn.Module:
        """Like :meth:`build`, with the defaults for a worker that will move the module to ``device``."""
        return self.build(task)

    def outline(self, task: Callable[[], Task]) -> nn.Module:
        """Returns the module on the meta device, without fetching weights. An override need not call ``task``, which is lazy."""
        sizes = task()
        with torch.device("meta"):
            return self.build(sizes)

    def outline_for(self, task: Callable[[], Task], device: torch.device) -> nn.Module:
        """Like :meth:`outline`, with the defaults for a worker on ``device``. This host need not have such a device."""
        return self.outline(task)

    def choices_made(self, module: nn.Module) -> dict[str, str]:
        """Returns lines for the start of a run, by label (such as ``lora``). They say how automatic settings were resolved."""
        return {}

    def export(self, weights: Path, adapter: bool = False) -> Export:
        """Reads a run's weights, and returns a function that writes them into a folder.

        The function writes the model for ``transformers`` or, with ``adapter``, only its LoRA adapter for ``peft``.
        """
        if adapter:
            raise UserError("--adapter: the run has trained no adapter (model.lora): export it without --adapter")
        return self._export_as(self.in_transformers, weights)

    def export_plm(self, weights: Path) -> Export:
        """Like :meth:`export`, in the layout in which PLM is published. Raises a UserError for other models."""
        raise UserError(NO_PLM)

    def _export_as(self, convert: Callable[[Weights], Layout], weights: Path) -> Export:
        # With a hash, the file leaves out frozen weights. Their own files may have 16 bits, so all are written in one dtype.
        floats = torch.float32 if read_base_hash(weights) else None
        return partial(write_layout, convert(self.whole_weights(weights)), floats=floats)

    def whole_weights(self, weights: Path) -> Weights:
        """Reads a run's weights, and adds the frozen pretrained weights that the file leaves out."""
        return read_weights(weights)

    def in_transformers(self, weights: Weights) -> Layout:
        """The ``config.json`` and the weights with which ``transformers`` computes the same; UserError if it cannot."""
        raise UserError(f"transformers has no counterpart of model.name={self.name}; plm, gpt and huggingface can be exported")


models = Registry(ModelConfig, "model")


def write_layout(layout: Layout, folder: Path, floats: torch.dtype | None = None) -> None:
    """Writes a model for ``transformers``. ``floats`` is a dtype to which floating-point weights are converted."""
    settings, weights = layout
    write_weights(weights, folder / "model.safetensors", floats=floats)
    write_atomically(folder / "config.json", json.dumps({"bos_token_id": None, "eos_token_id": None} | settings, indent=2))


def num_trainable(module: nn.Module) -> int:
    return sum(parameter.numel() for parameter in module.parameters() if parameter.requires_grad)


def at_least(setting: str, own: int | None, needed: int) -> int:
    """The model's ``own`` size, or the data's if it has none; UserError if it is too small for the data."""
    if not own:
        return needed
    if own < needed:
        raise UserError(f"model.{setting}={own} is too small for the data, which needs at least {needed}")
    return own


def token_task(model: str, task: Task) -> TokenTask:
    if isinstance(task, TokenTask):
        return task
    shape, classes = list(task.input_shape), task.num_classes
    raise UserError(f"model.name={model} reads tokens, not shape {shape} in {classes} classes: use model.name=mlp or cnn")


def classification_task(model: str, task: Task) -> ClassificationTask:
    if isinstance(task, ClassificationTask):
        return task
    raise UserError(f"model.name={model} does not read tokens, which the data has: use model.name=plm, gpt or huggingface")


_ANY_TASK = asdict(TokenTask(1, 1)) | asdict(ClassificationTask((1,), 1))
"""Every size that a task may have; values to try a signature with, before the data is known."""


@models.register
class ImportedConfig(Imported, ModelConfig):
    """The module that ``target`` returns, called with ``arguments``.

    Parameters of the target named ``vocabulary_size`` and ``sequence_length`` (where the data is tokens) or ``input_shape``
    and ``num_classes`` (where its samples have classes) are filled in from the data unless ``arguments`` gives them.
    """

    name: Literal["import"] = "import"

    def check_settings(self) -> None:
        self.check_call(_ANY_TASK, "a class or function that makes a model")

    def outline(self, task: Callable[[], Task]) -> nn.Module:
        try:
            return super().outline(task)
        except RuntimeError:  # its constructor reads a tensor's values
            return self.build(task())

    def build(self, task: Task) -> nn.Module:
        make, sizes = resolve(self.target), asdict(task)
        arguments = self.all_arguments(sizes)
        required = [each.name for each in inspect.signature(make).parameters.values() if each.default is each.empty]
        if missing := [name for name in required if name in _ANY_TASK.keys() - arguments.keys()]:
            raise UserError(
                f"model.target={self.target} needs {', '.join(missing)}, and the data provides {', '.join(sizes)} only"
            )
        module = make(**arguments)
        if not isinstance(module, nn.Module):
            raise UserError(f"model.target={self.target} returned a {type(module).__name__}, not a torch.nn.Module")
        return module
