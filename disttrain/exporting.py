"""``disttrain export`` writes a run's language model as a folder of Hugging Face's ``transformers``, with its tokenizer."""

import json
from pathlib import Path

from disttrain.component import UserError
from disttrain.config import load_config
from disttrain.data.documents import export_tokenizer
from disttrain.recording.output import RunFolder, new_output, refuse_used, write_atomically
from disttrain.recording.weights import read_weights, write_weights


def export_run(run: Path, output: Path | None = None) -> Path:
    """Writes the model of a run's folder, or of weights in one; returns the new folder."""
    refuse_used(output)
    source = RunFolder(run.parent if run.is_file() else run)
    if not source.config.is_file():
        raise UserError(f"{run} is not a run's folder: there is no {source.config}")
    config = load_config(source.config).config
    settings, weights = config.model.in_transformers(read_weights(run))
    folder = new_output(output, "transformers", source.path)
    end, missing = None, f"data.name={config.data.name} has none"
    try:
        if (tokenizer := getattr(config.data, "tokenizer", None)) is not None:
            end, missing = export_tokenizer(tokenizer, folder), ""
    except ValueError as error:
        missing = f"{error}. Copy its files there"
    write_weights(weights, folder / "model.safetensors")
    write_atomically(folder / "config.json", json.dumps({"bos_token_id": None, "eos_token_id": end} | settings, indent=2))
    print(f"written {folder}, a model of type {settings['model_type']}" + (f" without tokenizer: {missing}" if missing else ""))
    return folder
