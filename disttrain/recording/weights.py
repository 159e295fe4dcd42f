"""Weights in safetensors files, and how they are loaded into a module of the same kind.

A file leaves out a frozen base, and has its hash in the metadata instead (see `disttrain/frozen.py`).
"""

import errno
import json
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import safetensors.torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from disttrain.errors import UserError
from disttrain.frozen import base_of, before_loading, left_out, plain_name, sha256_of_base, stands_for
from disttrain.recording.output import RunFolder

BASE = "base"
"""The key of the base's hash, in a file's metadata and in a checkpoint."""
HEADER_START = 8
"""The bytes before a safetensors file's header."""


def _first_names(module: nn.Module) -> dict[str, str]:
    """Maps each name of a ``state_dict`` to the first name of its tensor, which tied weights share."""
    first: dict[Any, str] = {}
    tensors = module.state_dict().items()  # empty tensors are all in one place
    return {name: first.setdefault((each.data_ptr(), each.shape) if each.numel() else name, name) for name, each in tensors}


def stored_weights(module: nn.Module, whole: bool = False) -> dict[str, Tensor]:
    """Returns a module's ``state_dict`` with tied weights once, and without a frozen base unless it is to be ``whole``."""
    kept = set(_first_names(module).values()) - (set() if whole else left_out(module))
    return {name: tensor.contiguous() for name, tensor in module.state_dict().items() if name in kept}


def export_weights(module: nn.Module, path: Path) -> None:
    """Writes :func:`stored_weights` as safetensors. Unless a base is left out, ``safetensors.torch.load_model`` reads them."""
    write_weights(stored_weights(module), path, sha256_of_base(module, left_out(module)))


def write_weights(tensors: dict[str, Tensor], path: Path, base_hash: str = "") -> None:
    """Writes tensors as safetensors; a reader sees the old file or the new one."""
    beside = path.with_name(f".{path.name}")
    beside.unlink(missing_ok=True)
    beside.touch()
    mode = beside.stat().st_mode  # by the umask: safetensors makes a file that only its owner can read
    try:
        metadata = {"format": "pt"} | ({BASE: base_hash} if base_hash else {})
        safetensors.torch.save_file(tensors, beside, metadata)
        _put_in_order(metadata, beside)
        with suppress(OSError):  # some file systems have no modes
            beside.chmod(mode)
        with beside.open("rb") as file:
            os.fsync(file.fileno())
    except SafetensorError as error:
        beside.unlink(missing_ok=True)
        raise OSError(errno.ENOSPC, str(error), str(path)) from None
    beside.replace(path)


def _put_in_order(metadata: dict[str, str], path: Path) -> None:
    """safetensors writes the metadata in a random order. With a fixed one, equal weights are equal files on all hosts."""
    wanted = json.dumps({"__metadata__": metadata}, separators=(",", ":")).encode()[:-1]
    with path.open("r+b") as file:
        file.seek(HEADER_START)
        if sorted(file.read(len(wanted))) == sorted(wanted):
            file.seek(HEADER_START)
            file.write(wanted)


def _file_of(path: Path) -> Path:
    file = RunFolder(path).weights if path.is_dir() else path
    if not file.is_file():
        raise UserError(f"{path} has no {file.name} (a run writes it when it ends)" if path.is_dir() else f"there is no {file}")
    return file


def read_weights(path: Path) -> dict[str, Tensor]:
    file = _file_of(path)
    try:
        return safetensors.torch.load_file(file)
    except (SafetensorError, OSError) as error:
        raise UserError(f"{file} is unreadable: {error}") from None


def read_base_hash(path: Path) -> str:
    """Returns the hash of what a file of weights leaves out; empty if it is whole."""
    file = _file_of(path)
    try:
        with safe_open(file, "pt") as opened:
            return str((opened.metadata() or {}).get(BASE, ""))
    except (SafetensorError, OSError) as error:
        raise UserError(f"{file} is unreadable: {error}") from None


def load_weights(module: nn.Module, path: Path) -> None:
    """Loads the weights that :func:`export_weights` wrote into a module of the same kind, tied weights too."""
    try:
        load_tensors(module, read_weights(path), read_base_hash(path))
    except UserError as error:
        if (path / "config.json").is_file() or (path / "adapter_config.json").is_file():
            raise UserError(f"{error}. To begin with a folder of transformers or peft, give it as model.path") from None
        raise


def load_tensors(module: nn.Module, found: Mapping[str, Tensor], base_hash: str = "") -> None:
    """Loads weights, or changes nothing. Those of a model without adapters also fit the same model with adapters."""
    own, first, adapter = module.state_dict(), _first_names(module), base_of(module).adapter
    may_lack = set() if adapter & found.keys() else adapter
    unknown = found.keys() - (map(plain_name, own) if may_lack else own.keys())
    if may_lack:
        found = {name: found[plain_name(name)] for name in own if plain_name(name) in found}
    if any(".lora_" in name for name in unknown):
        raise UserError("they have other LoRA adapters than this model: give it the same model.lora, or export their run "
                        "and give the new folder as model.path")  # fmt: skip
    stored = {first[name]: tensor for name, tensor in found.items() if name in own}  # for tied weights, one name is enough
    covered = stored.keys() | may_lack | (base_of(module).pretrained if base_hash else set())
    missing = [name for name in own if first[name] not in covered]
    for names, what in ((missing, "it lacks"), (list(unknown), "this model has no")):
        if names:
            more = f" and {len(names) - 1} more" if len(names) > 1 else ""
            raise UserError(f"they are of another model: {what} {min(names)}{more}")
    for name, tensor in stored.items():
        if tensor.shape != own[name].shape:
            raise UserError(f"they are of another model: {name} is {list(tensor.shape)}, and {list(own[name].shape)} here")
    stands_for(module, stored, base_hash)
    before_loading(module, stored)
    module.load_state_dict(stored, strict=False)
