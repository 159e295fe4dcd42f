"""Writes safetensors files tensor by tensor, byte for byte as that library does, which needs all of them at once."""

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path

import torch
from torch import Tensor

from disttrain.errors import UserError
from disttrain.parameters import gathered

DTYPES = {
    torch.uint64: "U64", torch.int64: "I64", torch.float64: "F64", torch.complex64: "C64", torch.float32: "F32",
    torch.uint32: "U32", torch.int32: "I32", torch.bfloat16: "BF16", torch.float16: "F16", torch.uint16: "U16",
    torch.int16: "I16", torch.float8_e4m3fn: "F8_E4M3", torch.float8_e5m2: "F8_E5M2", torch.int8: "I8", torch.uint8: "U8",
    torch.bool: "BOOL",
}  # fmt: skip
"""The format's names, in the order in which a file has them. So every tensor is aligned."""
HEADER_START = 8
"""The bytes before a file's header, which hold its length."""


def write_tensors(
    tensors: Mapping[str, Tensor], path: Path, metadata: Mapping[str, str], writes: bool = True, floats: torch.dtype | None = None
) -> None:
    """Writes a file, with all ``floats`` in one dtype if that is given; a reader sees the old file or the new one.

    Sharded tensors are gathered one at a time. All of their processes must call this then, and one of them ``writes``.
    """
    pieces, beside = _pieces(tensors, metadata, floats), path.with_name(f".{path.name}")
    try:
        if writes:
            beside.unlink(missing_ok=True)
            with beside.open("wb") as file:
                file.writelines(pieces)
                file.flush()
                os.fsync(file.fileno())
            beside.replace(path)
    except OSError as error:
        with suppress(OSError):
            beside.unlink()
        raise OSError(error.errno, error.strerror, str(path)) from None
    finally:
        for _ in pieces:  # the others gather to the end
            pass


def _pieces(
    tensors: Mapping[str, Tensor], metadata: Mapping[str, str], floats: torch.dtype | None
) -> Iterator[bytes | memoryview]:
    dtypes = {name: floats if floats and each.is_floating_point() else each.dtype for name, each in tensors.items()}
    if unknown := [name for name, each in tensors.items() if each.dtype not in DTYPES]:
        raise UserError(f"{unknown[0]} has {tensors[unknown[0]].dtype}, which a file of weights cannot hold: take another dtype")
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
        yield gathered(tensors[name].detach()).to("cpu", dtypes[name]).contiguous().reshape(-1).view(torch.uint8).numpy().data
