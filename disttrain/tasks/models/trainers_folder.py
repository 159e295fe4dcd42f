"""Finds the model that a Trainer of transformers or TRL has saved. Only JSON and safetensors are read: the rest is pickled."""

import re
from pathlib import Path

from disttrain.core.errors import UserError
from disttrain.recording.run_folder import TRAINERS_RECORDS
from disttrain.tasks import huggingface_files
from disttrain.tasks.models.lora import ADAPTER_WEIGHTS
from disttrain.tasks.models.pretrained import ADAPTER_SETTINGS, SETTINGS, read_settings

STATE = "trainer_state.json"
"""A checkpoint's file that is written after the weights."""
TRAINER_FILES = (TRAINERS_RECORDS, STATE, "training_args.bin")


def saved_model(path: Path) -> Path | None:
    """Returns the folder of a saved model or adapter: ``path`` itself, or else the newest checkpoint in it.

    Returns None if neither a Trainer nor transformers has written ``path``. Raises a UserError if there are no readable weights.
    """
    folder = path.parent if path.is_file() else path
    folder = folder.parent if folder.name == TRAINERS_RECORDS else folder
    found = folder if _is_described(folder) else _newest_checkpoint(folder)
    if found is None and is_trainer_folder(folder):
        raise UserError(f"{folder} is a Trainer's folder without a model of transformers: call trainer.save_model() after "
                        "training. Under Lightning, call the model's save_pretrained(): its checkpoints are pickled")  # fmt: skip
    if found is not None and not _has_weights(found):
        raise UserError(f"{found} has no weights as safetensors, and pickled or sharded ones are not loaded: call "
                        "trainer.save_model() after training, with save_safetensors=True if there is that argument")  # fmt: skip
    return found


def is_trainer_folder(folder: Path) -> bool:
    """Whether a Trainer has written into ``folder``."""
    return any((folder / name).exists() for name in TRAINER_FILES)


def is_adapter(folder: Path) -> bool:
    return (folder / ADAPTER_SETTINGS).is_file()


def non_causal_task(folder: Path) -> str:
    """Returns the class or task of a saved model that is no causal language model; else an empty text."""
    if is_adapter(folder):
        settings = read_settings(folder / ADAPTER_SETTINGS)
        mapping = settings.get("auto_mapping")
        kind = settings.get("task_type") or (mapping.get("base_model_class") if isinstance(mapping, dict) else None)
    else:
        classes = read_settings(folder / SETTINGS).get("architectures")
        kind = classes[0] if isinstance(classes, list) and classes else None
    if not kind or str(kind).endswith(("CAUSAL_LM", "ForCausalLM")):
        return ""
    names = huggingface_files.import_extra("transformers.models.auto.modeling_auto", f"the model in {folder}")
    return "" if kind in names.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.values() else str(kind)


def _is_described(folder: Path) -> bool:
    """Whether a folder has the config of an adapter or of a model of transformers. Other programs have a config.json too."""
    return is_adapter(folder) or ((folder / SETTINGS).is_file() and "model_type" in read_settings(folder / SETTINGS))


def _has_weights(folder: Path) -> bool:
    if is_adapter(folder):
        return (folder / ADAPTER_WEIGHTS).is_file()
    return any(folder.glob("model*.safetensors"))


def _newest_checkpoint(folder: Path) -> Path | None:
    steps = {int(found[1]): each for each in folder.glob("checkpoint-*") if (found := re.fullmatch(r"\w+-(\d+)", each.name))}
    whole = [step for step, each in steps.items() if (each / STATE).is_file() and _is_described(each)]
    return steps[max(whole)] if whole else None
