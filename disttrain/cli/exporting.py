"""``disttrain export`` writes a run's language model as a folder of Hugging Face's ``transformers``, with its tokenizer."""

import json
import shlex
import shutil
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from disttrain.cli.model_card import facts_of, write_card
from disttrain.config import load_config
from disttrain.core.errors import UserError
from disttrain.core.log import write_line
from disttrain.recording.run_folder import RunFolder, new_output, refuse_used, write_atomically
from disttrain.tasks import huggingface_files
from disttrain.tasks.data.tokenizer_files import export_tokenizer, has_template, is_bytes
from disttrain.tasks.models import HuggingFaceConfig, ModelConfig, trainers_folder
from disttrain.tasks.models.base import NO_PLM, Export
from disttrain.tasks.models.lora import ADAPTER_WEIGHTS
from disttrain.tasks.models.pretrained import ADAPTER_SETTINGS, GENERATION_SETTINGS, SETTINGS, PretrainedConfig, read_settings
from disttrain.tasks.models.transformers_layout import PLM

SPECIAL_TOKENS = ("bos_token_id", "eos_token_id", "pad_token_id")
MODEL_FILES = (*huggingface_files.DESCRIPTION, *huggingface_files.WEIGHTS, *huggingface_files.TOKENIZER, "*processor_config.json")
"""The files that are copied from a Trainer's folder. Its pickles and its training state are left out."""


class TrainedModel(NamedTuple):
    """A trained model, ready to be written."""

    home: Path
    """The folder in which the export is created, unless ``--output`` names another place."""
    model: ModelConfig
    write: Export
    write_tokenizer: Callable[[Path], list[int]]
    """Writes the tokenizer into a folder, and returns the tokens that end an answer. Raises a ValueError if there is none."""
    facts: Mapping[str, str]
    """What the model card says about the training."""


def export_run(run: Path, output: Path | None = None, adapter: bool = False, plm: bool = False) -> Path:
    """Exports a model, and returns the new folder. ``run`` is a run's folder, a weights file in one, or a Trainer's folder.

    LoRA adapters are merged into the model. With ``adapter``, the adapter alone is written. With ``plm``, a PLM is written in
    its published layout, and not as a DeepSeek-V2.
    """
    if adapter and plm:
        raise UserError("--plm writes a whole model, and --adapter only an adapter: give one of them")
    refuse_used(output)
    saved = trainers_folder.saved_model(run)
    if saved is not None and not trainers_folder.is_adapter(saved):
        if plm and not _is_plm(saved):
            raise UserError(NO_PLM)
        return _copy_model(saved, _export_parent(saved), output, adapter)
    result = _from_run(run, adapter, plm) if saved is None else _from_adapter(saved, _export_parent(saved), adapter, plm)
    folder = new_output(output, _folder_name(adapter, plm), result.home)
    result.write(folder)
    try:
        ends, missing = result.write_tokenizer(folder), ""
    except ValueError as error:
        ends, missing = [], f" without tokenizer: {error}. Copy its files there"
    if adapter:
        what = "a LoRA adapter"
        _write_generation_settings(result.model.generation_settings, ends, folder)
    else:
        settings = _complete_settings(ends, folder)
        what = f"a model of type {settings['model_type']}"
        special = {key: settings[key] for key in SPECIAL_TOKENS if settings.get(key) is not None}
        _write_generation_settings(special | result.model.generation_settings, ends, folder)
    _make_weights_readable(folder)
    write_card(folder, _base_of(result.model), adapter, result.facts)
    write_line(f"written {folder}, {what}{missing}" + f", from {saved}" * (saved is not None and not missing))
    write_line(_how_to_use(folder, result.model))
    return folder


def _folder_name(adapter: bool, plm: bool) -> str:
    if adapter:
        return "adapter"
    return "plm" if plm else "transformers"


def _is_plm(folder: Path) -> bool:
    return (folder / SETTINGS).is_file() and read_settings(folder / SETTINGS).get("model_type") == PLM


def _from_run(run: Path, adapter: bool, plm: bool) -> TrainedModel:
    source = RunFolder(run.parent if run.is_file() else run)
    if not source.config.is_file():
        raise UserError(f"{source.path} is not a run's folder: there is no {source.config}")
    config = load_config(source.config).config
    write = config.model.export_plm(run) if plm else config.model.export(run, adapter)
    facts = facts_of(config, source, has_the_last_weights=run in (source.path, source.weights))
    return TrainedModel(source.path, config.model, write, lambda folder: config.data_for_model().export_tokenizer(folder), facts)


def _base_of(model: ModelConfig) -> str | None:
    """Returns the name or folder of the pretrained model that training began with, or None if it began with random weights."""
    return model.sources[-1].name if isinstance(model, PretrainedConfig) and model.is_pretrained else None


# --- a Trainer's folder ------------------------------------------------------------------------------------------------------


def _export_parent(saved: Path) -> Path:
    """Returns the folder that gets the export. For a checkpoint this is its parent, because Trainers remove old checkpoints."""
    return saved.parent if (saved / trainers_folder.STATE).is_file() and saved.name.startswith("checkpoint-") else saved


def _from_adapter(saved: Path, home: Path, adapter: bool, plm: bool) -> TrainedModel:
    if kind := trainers_folder.non_causal_task(saved):
        raise UserError(f"{saved} holds an adapter for {kind}, and only those of causal language models can be exported. Load it "
                        "with peft's AutoPeftModel.from_pretrained(), whose merge_and_unload() gives a whole model")  # fmt: skip
    model = HuggingFaceConfig(path=str(saved.absolute()))
    write = partial(_copy_adapter, saved, model.sources[-1].name) if adapter else model.export_as_it_is(plm)
    return TrainedModel(home, model, write, partial(_copy_tokenizer, model), {})


def _copy_adapter(saved: Path, base: str, folder: Path) -> None:
    shutil.copyfile(saved / ADAPTER_WEIGHTS, folder / ADAPTER_WEIGHTS)
    found_anywhere = {"base_model_name_or_path": base if huggingface_files.is_name(base) else str(Path(base).resolve())}
    write_atomically(folder / ADAPTER_SETTINGS, json.dumps(read_settings(saved / ADAPTER_SETTINGS) | found_anywhere, indent=2))


def _copy_tokenizer(model: ModelConfig, folder: Path) -> list[int]:
    if (source := model.tokenizer_source) is None:
        raise ValueError("neither the adapter nor its base has one")
    return export_tokenizer(source.name, folder, source.revision)


def _copy_model(saved: Path, home: Path, output: Path | None, adapter: bool) -> Path:
    """Copies a whole model of any kind as it is."""
    if adapter:
        raise UserError(f"--adapter: {saved} holds a whole model, and no adapter: export it without --adapter")
    if not trainers_folder.is_trainer_folder(saved):
        raise UserError(f"{saved} needs no export: it holds a model in Hugging Face's format. Load it with from_pretrained()")
    kind, folder = trainers_folder.non_causal_task(saved), new_output(output, "transformers", home)
    for file in {file for pattern in MODEL_FILES for file in saved.glob(pattern)}:
        (folder / file.relative_to(saved)).parent.mkdir(exist_ok=True)
        shutil.copyfile(file, folder / file.relative_to(saved))
    write_card(folder, None, is_adapter=False, facts={}, generates=not kind)
    missing = "" if any(folder.glob("tokenizer*")) else " without tokenizer, for the Trainer has saved none"
    write_line(f"written {folder}, a model of type {read_settings(folder / SETTINGS)['model_type']}{missing}, from {saved}")
    write_line(f"\nLoad it with transformers.{kind}.from_pretrained({_quoted(folder)})" if kind else _how_to_use(folder))
    return folder


# --- the new folder ----------------------------------------------------------------------------------------------------------


def _how_to_use(folder: Path, model: ModelConfig | None = None) -> str:
    """Returns the last lines of the command, which say how to try the export of ``model``."""
    if _is_plm(folder):
        return _in_llama_cpp(folder)
    if not isinstance(model, HuggingFaceConfig):
        return _in_python(folder, in_4_bits=False)
    if model.is_plm and trainers_folder.is_adapter(folder):
        return "\nIts base is a PLM, for which transformers has no code. To try it, export the run without --adapter."
    return _in_python(folder, model.has_4_bits)


def _in_llama_cpp(folder: Path) -> str:
    if is_bytes(folder):
        return "\nllama.cpp's converter refuses a model of bytes. For that program, train with a published data.tokenizer."
    return (
        "\nTo try it, with llama.cpp:\n\n"
        f"    python llama.cpp/convert_hf_to_gguf.py {shlex.quote(str(folder))} --outfile plm.gguf\n"
        '    llama-completion -m plm.gguf -p "The " -n 40'
    )


def _in_python(folder: Path, in_4_bits: bool) -> str:
    """Returns a few lines of Python that generate text with the exported model."""
    path, imports, loading = _quoted(folder), ["from transformers import pipeline"], list[str]()
    arguments = path
    if trainers_folder.is_adapter(folder):
        imports = ["from peft import AutoPeftModelForCausalLM", *imports]
        loading = [f"model = AutoPeftModelForCausalLM.from_pretrained({path}{', quantization_config=nf4' * in_4_bits})"]
        arguments = f"model.get_base_model(), tokenizer={path}"
        if in_4_bits:
            imports[1] = "from transformers import BitsAndBytesConfig, pipeline"
            loading.insert(0, 'nf4 = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")  # as in training')
    prompt = '[{"role": "user", "content": "Hello!"}]' if has_template(folder) else '"The "'
    using = [
        f'write = pipeline("text-generation", {arguments})',
        f'print(write({prompt}, max_new_tokens=40)[0]["generated_text"])',
    ]
    return "\nTo try it, in Python:\n\n" + "\n".join(f"    {line}" for line in [*imports, *loading, *using])


def _quoted(folder: Path) -> str:
    return json.dumps(str(folder), ensure_ascii=False)


def _make_weights_readable(folder: Path) -> None:
    """Gives the weights the mode of the other files. safetensors writes files that only their owner can read."""
    for file in folder.glob("*.safetensors"):
        with suppress(OSError):  # some file systems have no modes
            shutil.copymode(folder / GENERATION_SETTINGS, file)


def _complete_settings(ends: list[int], folder: Path) -> dict[str, Any]:
    """Adds the tokenizer's end token to ``config.json`` if the model has none. Returns the file's settings."""
    settings = read_settings(folder / SETTINGS)
    if settings.get("eos_token_id") is None and ends:
        settings["eos_token_id"] = ends[0]
        write_atomically(folder / SETTINGS, json.dumps(settings, indent=2))
    return settings


def _write_generation_settings(settings: dict[str, Any], ends: list[int], folder: Path) -> None:
    """Writes the model's generation settings. Adds ``ends``, the tokens that ended answers in training, to the stop tokens."""
    own = settings.get("eos_token_id")
    stops = [token for token in dict.fromkeys([*(own if isinstance(own, list) else [own]), *ends]) if token is not None]
    if stops:
        settings = settings | {"eos_token_id": stops if len(stops) > 1 else stops[0]}
    settings = {key: value for key, value in settings.items() if key != "_from_model_config"}  # or config.json may overrule it
    write_atomically(folder / GENERATION_SETTINGS, json.dumps(settings, indent=2))
