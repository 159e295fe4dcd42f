"""Writes the ``README.md`` of an exported model, which Hugging Face shows as its model card.

A card is published, so it has no path of this machine: a base model or data set is named only if Hugging Face has it.
"""

import json
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from disttrain import __version__
from disttrain.config import RunConfig
from disttrain.config.load import read_file
from disttrain.recording.run_folder import RunFolder, read_object, write_atomically
from disttrain.tasks import huggingface_files
from disttrain.tasks.models import HuggingFaceConfig
from disttrain.tasks.objectives.preference import Preference

CARD = "README.md"


def write_card(folder: Path, base: str | None, is_adapter: bool, facts: Mapping[str, str], generates: bool = True) -> None:
    """Writes the card into the export's ``folder``. ``base`` is the name or folder of the model that training began with."""
    name = base if base is not None and huggingface_files.is_name(base) else None
    metadata = {
        "library_name": "peft" if is_adapter else "transformers",
        "base_model": name,
        "pipeline_tag": "text-generation" if generates else None,
        "tags": ["disttrain", *["lora"] * is_adapter],
    }
    origin = f"`{name}`" if name else "a model that is not on Hugging Face"
    if is_adapter:
        what = f"A LoRA adapter for {origin}"
    else:
        what = "A model" if base is None else f"A model that is fine-tuned from {origin}"
    lines = ["---", *(f"{key}: {json.dumps(value)}" for key, value in metadata.items() if value), "---", ""]
    lines += ["# Model card", "", f"{what}, exported by disttrain {__version__}."]
    if facts:
        lines += ["", "| training | |", "| --- | --- |", *(f"| {key} | {_as_text(value)} |" for key, value in facts.items())]
    write_atomically(folder / CARD, "\n".join(lines) + "\n")


def facts_of(config: RunConfig, run: RunFolder, has_the_last_weights: bool) -> dict[str, str]:
    """Returns the rows that describe a run. Its last figures are left out for other weights, such as the best ones."""
    facts = {"objective": _objective(config)}
    if (origin := config.training.initial_weights) is not None:
        facts["began with"] = _earlier_training(Path(origin))
    if isinstance(config.model, HuggingFaceConfig) and (lora := config.model.lora) is not None:
        facts["trained weights"] = f"LoRA adapters of rank {lora.rank}" + "".join(f", {name}" for name in lora.whole)
    if (section := config.federated) is not None:
        facts["federated algorithm"] = section.description
    else:
        rate = getattr(config.optimizer, "lr", None)
        facts["optimizer"] = config.optimizer.name + ("" if rate is None else f", at a learning rate of {rate:g}")
        facts |= {"schedule": config.schedule.name, "strategy": config.strategy.name}
        facts["batch size"] = f"{config.training.batch_size:,}"
    summary = read_object(run.summary) if has_the_last_weights else {}
    return facts | _figures(summary, "steps" if section is None else "rounds")


def _objective(config: RunConfig) -> str:
    """Names the objective, and the loss of pairs with its numbers. Other settings may be paths."""
    if not isinstance(objective := config.objective, Preference):
        return objective.name
    numbers = [f"{key} {value:g}" for key, value in objective.loss if type(value) in (int, float)]
    return ", ".join([f"{objective.name} by {objective.loss.name}", *numbers])


def _earlier_training(weights: Path) -> str:
    """Describes the run that ``training.initial_weights`` names, as far as its folder is still there."""
    run = RunFolder(weights.parent if weights.suffix == ".safetensors" else weights)
    objective = read_file(run.config).get(("objective", "name"))
    if not isinstance(objective, str):
        return "the weights of an earlier training"
    steps = _figures(read_object(run.summary), "steps").get("steps") if weights in (run.path, run.weights) else None
    return f"the weights of a run with the objective {objective}" + (f", after {steps} steps" if steps else "")


def _figures(summary: Mapping[str, Any], steps: str) -> dict[str, str]:
    formats = {
        "workers": ("workers", ","),
        "steps": (steps, ","),
        "tokens": ("tokens", ","),
        "validation_loss": ("validation loss", ".4f"),
    }
    known = {key: value for key, value in summary.items() if type(value) in (int, float) and value}
    return {label: format(known[key], style) for key, (label, style) in formats.items() if key in known}


def _as_text(value: str) -> str:
    """Escapes what Markdown would interpret in a table's cell. A user's own component may have any name."""
    return re.sub(r"[\\`*<>\[\]|&]", r"\\\g<0>", " ".join(value.split()))
