"""``disttrain export`` writes a run's language model as a folder of Hugging Face's ``transformers``, with its tokenizer."""

import json
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any

from disttrain.config import RunConfig, load_config
from disttrain.errors import UserError
from disttrain.models.pretrained import ADAPTER_SETTINGS, GENERATION_SETTINGS, SETTINGS, read_settings
from disttrain.recording.output import TRAINERS_RECORDS, RunFolder, new_output, refuse_used, write_atomically

SPECIAL_TOKENS = ("bos_token_id", "eos_token_id", "pad_token_id")


def export_run(run: Path, output: Path | None = None, adapter: bool = False) -> Path:
    """Writes the model of a run's folder, or of weights in one; returns the new folder.

    LoRA's adapters are merged into the model, unless the ``adapter`` alone is asked for.
    """
    refuse_used(output)
    source = RunFolder(run.parent if run.is_file() else run)
    if source.path.name == TRAINERS_RECORDS:  # its config.yaml describes no model
        raise UserError(_why_not(source.path.parent))
    if not source.config.is_file():
        raise UserError(_why_not(source.path))
    config = load_config(source.config).config
    write = config.model.export(run, adapter)
    folder = new_output(output, "adapter" if adapter else "transformers", source.path)
    write(folder)
    ends, missing = _write_tokenizer(config, folder)
    if adapter:
        what = "a LoRA adapter"
        _write_generation_settings(config.model.generation_settings, ends, folder)
    else:
        settings = _complete_settings(ends, folder)
        what = f"a model of type {settings['model_type']}"
        special = {key: settings[key] for key in SPECIAL_TOKENS if settings.get(key) is not None}
        _write_generation_settings(special | config.model.generation_settings, ends, folder)
    _share_weights(folder)
    print(f"written {folder}, {what}" + (f" without tokenizer: {missing}" if missing else ""))
    return folder


def _why_not(folder: Path) -> str:
    """Says what a folder without a run's config is, and what to do with it."""
    if (folder / ADAPTER_SETTINGS).is_file():
        return (f"{folder} needs no export: it holds a LoRA adapter in Hugging Face's format. Load it with peft's "
                "AutoPeftModel.from_pretrained(), whose merge_and_unload() gives a whole model")  # fmt: skip
    if (folder / SETTINGS).is_file():
        return f"{folder} needs no export: it holds a model in Hugging Face's format. Load it with from_pretrained()"
    if (folder / TRAINERS_RECORDS).is_dir():
        return (f"{folder} is a Trainer's folder, and only your script can save its model: call trainer.save_model() after "
                "training, or trainer.save_checkpoint() under Lightning")  # fmt: skip
    return f"{folder} is not a run's folder: there is no {RunFolder(folder).config}"


def _share_weights(folder: Path) -> None:
    """Gives the weights the mode of the other files. safetensors writes files that only their owner can read."""
    for file in folder.glob("*.safetensors"):
        with suppress(OSError):  # some file systems have no modes
            shutil.copymode(folder / GENERATION_SETTINGS, file)


def _write_tokenizer(config: RunConfig, folder: Path) -> tuple[list[int], str]:
    """Returns the tokens that end an answer; or none, and the reason why there is no tokenizer."""
    try:
        return config.data_for_model().export_tokenizer(folder), ""
    except ValueError as error:
        return [], f"{error}. Copy its files there"


def _complete_settings(ends: list[int], folder: Path) -> dict[str, Any]:
    """Gives a model that has no end token that of its tokenizer; returns its ``config.json``."""
    settings = read_settings(folder / SETTINGS)
    if settings.get("eos_token_id") is None and ends:
        settings["eos_token_id"] = ends[0]
        write_atomically(folder / SETTINGS, json.dumps(settings, indent=2))
    return settings


def _write_generation_settings(settings: dict[str, Any], ends: list[int], folder: Path) -> None:
    """Writes the model's own settings, and lets generation also stop at the tokens with which answers were trained to end."""
    own = settings.get("eos_token_id")
    stops = [token for token in dict.fromkeys([*(own if isinstance(own, list) else [own]), *ends]) if token is not None]
    if stops:
        settings = settings | {"eos_token_id": stops if len(stops) > 1 else stops[0]}
    settings = {key: value for key, value in settings.items() if key != "_from_model_config"}  # or config.json may overrule it
    write_atomically(folder / GENERATION_SETTINGS, json.dumps(settings, indent=2))
