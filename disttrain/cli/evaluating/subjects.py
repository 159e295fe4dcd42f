"""Finds the model to evaluate: the result of a run with a config, or a model or adapter in Hugging Face's format."""

import json
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from torch import nn

from disttrain.cli.evaluating.samples import tokenizer_of
from disttrain.config import RunConfig, load_config
from disttrain.config.load import SCRIPT_MARKER
from disttrain.core.errors import UserError
from disttrain.recording.run_folder import RunFolder
from disttrain.recording.weights import load_weights, read_base_hash
from disttrain.tasks import huggingface_files
from disttrain.tasks.data.finding import TEXT_SUFFIXES
from disttrain.tasks.data.prepared import MANIFEST, PreparedConfig
from disttrain.tasks.models import trainers_folder
from disttrain.tasks.models.lora import adapter_settings, switch_adapters
from disttrain.tasks.models.pretrained import config_folder, named
from disttrain.tasks.objectives import Preference

LONGEST_SEQUENCE = 1024
"""The default for text, with a model without a run's config. TRL's trainers have it too."""
USED = (
    "model", "data", "objective", "imports", "launch.device", "launch.threads",
    *(f"training.{key}" for key in ("precision", "batch_size", "validation_batches", "initial_weights", "seed")),
)  # fmt: skip
"""The settings that decide an evaluation."""
OBJECTIVES = {"text": "next_token", "answers": "next_token", "preferences": "preference"}
"""The objective that evaluates a model on each kind of data (``data.name``)."""
Change = Callable[[nn.Module], None]


class EvaluatedModel(NamedTuple):
    """A model to evaluate.

    Attributes:
        config: Builds the module, the data and the objective.
        stages: Functions that turn the module into each stage, such as "base" and "trained". They are applied in order.
        lines: The output lines that name the stages' weights.
    """

    config: RunConfig
    stages: dict[str, Change]
    lines: dict[str, str]


def subject_of(run: str, file: str | None, overrides: Sequence[str]) -> EvaluatedModel:
    path = Path(run).expanduser()
    if path.is_file() and file is not None and Path(file).is_dir() and path.suffix != ".safetensors":
        raise UserError(f"{run} holds no weights: give the run's folder first, and then the data")
    if (saved := trainers_folder.saved_model(path)) is not None:
        if kind := trainers_folder.non_causal_task(saved):
            raise UserError(f"{saved} holds a model for {kind}, and only causal language models can be evaluated without their "
                            "script: call trainer.evaluate() there")  # fmt: skip
        return _from_transformers(str(saved.absolute()), file, overrides)
    if path.exists():
        return _from_run(path, file, overrides)
    if huggingface_files.is_name(run) and not path.parent.is_dir() and file is not None:
        return _from_transformers(run, file, overrides)
    raise UserError(f"{run} does not exist: give a run's folder, or a model's folder or owner/name together with a file")


def _from_run(path: Path, file: str | None, overrides: Sequence[str]) -> EvaluatedModel:
    folder = RunFolder(path.parent if path.is_file() else path)
    if not folder.config.is_file():
        raise UserError(f"{folder.path} is not a run's folder: there is no {folder.config}")
    if folder.config.read_bytes().startswith(SCRIPT_MARKER.encode()):
        raise UserError(f"{folder.path} is the run of a script, which alone knows its model and its loss: load {folder.weights} "
                        "there, with safetensors.torch.load_model(), and compute the loss")  # fmt: skip
    config = _loaded(folder.config, [*overrides, *_overrides_for_data_kind(folder.config, file, overrides)])
    if config.launch.emulated_step_time is not None:
        raise UserError(f"{folder.path} learned nothing, for its compute was emulated (launch.emulated_step_time)")
    read_base_hash(path)  # a missing file is reported before the base is measured
    initial, model = config.training.initial_weights, config.model
    has_base = initial is not None or model.is_pretrained
    stages: dict[str, Change] = {"base" if has_base else "untrained": config.initialise, "trained": partial(_load, path)}
    lines = {"trained": str(path if path.is_file() else folder.weights), "base": (initial or model.description) * has_base}
    return EvaluatedModel(config, stages, lines)


def _overrides_for_data_kind(stored: Path, file: str | None, overrides: Sequence[str]) -> list[str]:
    """Returns the overrides that go with a new ``data.name``: the file, its objective, and the run's tokenizer and length."""
    given = dict(each.partition("=")[::2] for each in overrides)
    if file is None or (kind := given.get("data.name", "")) not in OBJECTIVES:
        return []
    data = load_config(stored).config.data
    kept = {f"data.{key}": value for key, value in data if key in ("tokenizer", "tokenizer_revision", "sequence_length")}
    if kept.get("data.sequence_length", 0) is None:  # the new kind has a default of its own
        del kept["data.sequence_length"]
    if isinstance(data, PreparedConfig):
        kept["data.tokenizer"] = tokenizer_of(data)
    settings = kept | {"data.paths": [file]} | ({} if "objective" in given else {"objective.name": OBJECTIVES[kind]})
    return [f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in settings.items() if key not in given]


def _load(path: Path, module: nn.Module) -> None:
    try:
        load_weights(module, path)
    except UserError as error:
        raise UserError(f"the weights in {path} do not fit the model that its config.yaml describes: {error}") from None


def _from_transformers(path: str, file: str | None, overrides: Sequence[str]) -> EvaluatedModel:
    """Describes a model or adapter in Hugging Face's format.

    Such a model does not name its data. The file's suffix decides between text and answers, unless ``overrides`` set the kind.
    """
    if file is None:
        raise UserError(f"{path} does not say which data it was trained on: give a file to evaluate it on")
    is_text = not set(TEXT_SUFFIXES).isdisjoint(Path(file.lower()).suffixes) or (Path(file) / MANIFEST).is_file()
    given = dict(each.partition("=")[::2] for each in overrides)
    kind = given.get("data.name", "text" if is_text else "answers")
    tree = {
        "model": {"name": "huggingface", "path": path},
        "data": {"name": kind, "paths": [file]},
        "objective": {"name": OBJECTIVES.get(kind, "next_token")},
    }
    with TemporaryDirectory() as folder:
        (Path(folder) / "model.yaml").write_text(json.dumps(tree))
        config = _loaded(Path(folder) / "model.yaml", overrides).pinned()
    model: Any = config.model
    sources = model.sources
    if "sequence_length" not in config.data.model_fields_set and not config.fits_the_length:
        data = config.data.model_copy(update={"sequence_length": min(model.most_tokens or LONGEST_SEQUENCE, LONGEST_SEQUENCE)})
        config = config.model_copy(update={"data": data})
    if len(sources) > 1:
        stages: dict[str, Change] = {"base": partial(switch_adapters, on=False), "trained": partial(switch_adapters, on=True)}
        qlora = f"model.lora.base_bits=4 model.lora.rank={adapter_settings(config_folder(sources[0]), None).get('r')}"
        bits = ", in 4 bits" if model.has_4_bits else f"; if the adapter was trained by QLoRA, add {qlora}"
        return EvaluatedModel(config, stages, {"trained": named(sources[0]), "base": named(sources[1]) + bits})
    if isinstance(config.objective, Preference):
        raise UserError(f"a preference loss compares a model with its base, which {path} does not name: measure its chosen "
                        "answers instead, with data.name=answers data.answer=chosen")  # fmt: skip
    base = "a whole model names none: to compare, give this command the base's name or folder"
    return EvaluatedModel(config, {"model": config.initialise}, {"model": named(sources[0]), "base": base})


def _loaded(file: Path, overrides: Sequence[str]) -> RunConfig:
    """Loads a config, and refuses overrides that an evaluation would ignore."""
    for key in (each.partition("=")[0] for each in overrides if "=" in each):
        if not any(f"{key}.".startswith(f"{each}.") for each in USED):
            raise UserError(f"{key} has no effect on an evaluation: remove it. These have: {', '.join(USED)}")
    return load_config(file, overrides).config
