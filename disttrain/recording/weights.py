"""Saves a module's weights as a safetensors file, and loads them into a module of the same kind.

A file leaves out a frozen base, such as the pretrained model under LoRA, and has the base's hash in its metadata instead. See
``disttrain/core/frozen_base.py``.

The safetensors library needs all tensors in memory at once. This module writes the same bytes tensor by tensor, so a sharded
model is never gathered as a whole.
"""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from disttrain.core.dtensors import gathered, in_any_process, is_sharded
from disttrain.core.errors import UserError
from disttrain.core.frozen_base import (
    base_of,
    before_loading,
    left_out,
    name_without_peft,
    remove_changed_from_base,
    sha256_of_base,
    verify_base_hash,
)
from disttrain.core.hashes import bytes_of, has_inner_tensors
from disttrain.recording.run_folder import RunFolder
from disttrain.worlds.shards import placed_like

DTYPES = {
    torch.uint64: "U64", torch.int64: "I64", torch.float64: "F64", torch.complex64: "C64", torch.float32: "F32",
    torch.uint32: "U32", torch.int32: "I32", torch.bfloat16: "BF16", torch.float16: "F16", torch.uint16: "U16",
    torch.int16: "I16", torch.float8_e4m3fn: "F8_E4M3", torch.float8_e5m2: "F8_E5M2", torch.int8: "I8", torch.uint8: "U8",
    torch.bool: "BOOL",
}  # fmt: skip
"""The safetensors name of each dtype. A file stores its tensors in this order, which keeps every tensor aligned."""
HEADER_START = 8
"""The bytes before a file's header, which hold its length."""


def write_tensors(
    tensors: Mapping[str, Tensor], path: Path, metadata: Mapping[str, str], writes: bool = True, floats: torch.dtype | None = None
) -> None:
    """Writes a safetensors file atomically. If ``floats`` is given, all floating-point tensors are converted to that dtype.

    Sharded tensors are gathered one at a time. All of their processes must then call this function, and only one of them
    ``writes``.
    """
    pieces, temporary = _pieces(tensors, metadata, floats), path.with_name(f".{path.name}")
    try:
        if writes:
            temporary.unlink(missing_ok=True)
            with temporary.open("wb") as file:
                file.writelines(pieces)
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(path)
    except OSError as error:
        with suppress(OSError):
            temporary.unlink()
        raise OSError(error.errno, error.strerror, str(path)) from None
    finally:
        for _ in pieces:  # a process that does not write, or has failed to, must still join every gather
            pass


def _pieces(
    tensors: Mapping[str, Tensor], metadata: Mapping[str, str], floats: torch.dtype | None
) -> Iterator[bytes | memoryview]:
    """Yields the bytes of the file: the header, then each tensor. Advancing it gathers a sharded tensor."""
    dtypes = {name: floats if floats and each.is_floating_point() else each.dtype for name, each in tensors.items()}
    if unknown := [name for name, each in tensors.items() if each.dtype not in DTYPES]:
        raise UserError(f"{unknown[0]} has {tensors[unknown[0]].dtype}, which a file of weights cannot hold: use another dtype")
    names = sorted(tensors, key=lambda name: (list(DTYPES).index(dtypes[name]), name))
    header, end = dict[str, object](__metadata__=metadata), 0
    for name in names:
        each = tensors[name]
        start, end = end, end + each.numel() * dtypes[name].itemsize
        header[name] = {"dtype": DTYPES[dtypes[name]], "shape": list(each.shape), "data_offsets": [start, end]}
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % HEADER_START)
    yield len(text).to_bytes(HEADER_START, "little") + text
    for name in names:
        whole = gathered(tensors[name].detach())
        values = whole.dequantize() if has_inner_tensors(whole) else whole  # the format has only plain tensors
        yield from bytes_of(values.to("cpu", dtypes[name]))


BASE = "base"
"""The key of the base's hash, in a file's metadata and in a checkpoint."""


def _first_names(module: nn.Module) -> dict[str, str]:
    """Maps each name of a ``state_dict`` to the first name of its tensor, which tied weights share."""
    first: dict[Any, str] = {}
    return {name: first.setdefault(_memory_key(each) or name, name) for name, each in module.state_dict(keep_vars=True).items()}


def _memory_key(tensor: Tensor) -> Any:
    """Returns a key that is equal for tensors with the same memory; None for an empty tensor."""
    if is_sharded(tensor):
        return id(tensor)
    return (tensor.untyped_storage()._cdata, tensor.storage_offset(), tensor.shape) if tensor.numel() else None


def stored_weights(module: nn.Module, whole: bool = False) -> dict[str, Tensor]:
    """Returns a module's ``state_dict`` with tied weights once, and without a frozen base unless it is to be ``whole``."""
    kept = set(_first_names(module).values()) - (set() if whole else left_out(module))
    return {name: tensor.contiguous() for name, tensor in module.state_dict().items() if name in kept}


def export_weights(module: nn.Module, path: Path) -> None:
    """Writes :func:`stored_weights` as safetensors. Unless a base is left out, ``safetensors.torch.load_model`` reads them.

    All processes of a sharded module must call it, and rank 0 of its device mesh writes.
    """
    write_weights(stored_weights(module), path, sha256_of_base(module, left_out(module)))


def write_weights(tensors: dict[str, Tensor], path: Path, base_hash: str = "", floats: torch.dtype | None = None) -> None:
    """Writes weights and their base's hash by :func:`write_tensors`. All processes of sharded tensors must call this."""
    sharded: list[Any] = [each for each in tensors.values() if is_sharded(each)]
    writes = not sharded or sharded[0].device_mesh.get_local_rank() == 0
    try:
        write_tensors(tensors, path, {"format": "pt"} | ({BASE: base_hash} if base_hash else {}), writes, floats)
    finally:
        in_any_process(False, sharded)  # a barrier: no process goes on before the file exists


def _file_of(path: Path) -> Path:
    file = RunFolder(path).weights if path.is_dir() else path
    if not file.is_file():
        raise UserError(f"{path} has no {file.name} (a run writes it when it ends)" if path.is_dir() else f"there is no {file}")
    return file


def read_weights(path: Path) -> dict[str, Tensor]:
    """Maps a file into memory. Only the entries that are used are read, and the system can drop them again."""
    file = _file_of(path)
    try:
        return safetensors.torch.load_file(file)
    except (SafetensorError, OSError) as error:
        raise UserError(f"{file} is unreadable: {error}") from None


def read_base_hash(path: Path) -> str:
    """Returns the hash of the frozen base that a file of weights leaves out; empty if the file has all weights."""
    file = _file_of(path)
    try:
        with safe_open(file, "pt") as opened:
            return str((opened.metadata() or {}).get(BASE, ""))
    except (SafetensorError, OSError) as error:
        raise UserError(f"{file} is unreadable: {error}") from None


def load_weights(module: nn.Module, path: Path) -> None:
    """Loads the weights that :func:`export_weights` wrote into a module of the same kind, tied weights too.

    All processes of a sharded module must call it.
    """
    try:
        load_tensors(module, *_read_by_all(path, list(module.state_dict().values())))
    except UserError as error:
        if (path / "config.json").is_file() or (path / "adapter_config.json").is_file():
            raise UserError(f"{error}. To begin with a folder of transformers or peft, give it as model.path") from None
        raise


def _read_by_all(path: Path, own: list[Tensor]) -> tuple[dict[str, Tensor], str]:
    """Returns a file's weights and its base's hash. Raises a UserError in all processes if one of them cannot read it."""
    try:
        found = read_weights(path), read_base_hash(path)
    except UserError:
        in_any_process(True, own)
        raise
    if in_any_process(False, own):
        raise UserError(f"another process of this worker cannot read {path}: copy it to all hosts")
    return found


def load_tensors(module: nn.Module, found: Mapping[str, Tensor], base_hash: str = "") -> None:
    """Loads weights, or raises and changes nothing. Weights without adapters also fit the same model with adapters."""
    own, stored = module.state_dict(), _fitting(module, found, base_hash)
    before_loading(module, stored)
    module.load_state_dict({name: placed_like(each, own[name]) for name, each in stored.items()}, strict=False)


def adopt_tensors(module: nn.Module, found: Mapping[str, Tensor], base_hash: str = "") -> None:
    """Loads like :func:`load_tensors`, but without a copy: the module takes the tensors themselves, with their dtypes.

    The module may be on the meta device.
    """
    own, stored = module.state_dict(keep_vars=True), _fitting(module, found, base_hash)
    remove_changed_from_base(module, stored)
    for name, tensor in stored.items():
        if own[name].is_meta:
            new = nn.Parameter(tensor, own[name].requires_grad) if isinstance(own[name], nn.Parameter) else tensor.detach()
            torch.utils.swap_tensors(own[name], new)
        else:
            own[name].data = tensor


def _fitting(module: nn.Module, found: Mapping[str, Tensor], base_hash: str) -> dict[str, Tensor]:
    """Returns the weights under the module's names, tied ones once. Raises a UserError if they are of another model."""
    own, first, adapter = module.state_dict(), _first_names(module), base_of(module).adapter
    may_lack = set() if adapter & found.keys() else adapter
    unknown = found.keys() - (map(name_without_peft, own) if may_lack else own.keys())
    if may_lack:
        found = {name: found[name_without_peft(name)] for name in own if name_without_peft(name) in found}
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
    verify_base_hash(module, stored, base_hash)
    return stored
