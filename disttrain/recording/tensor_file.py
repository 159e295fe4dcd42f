"""Writes a safetensors file tensor by tensor. The library's own writer needs all tensors in memory at once.

The bytes are the library's, except that it writes the metadata in a random order. Here equal weights are equal files on all hosts.
"""

import json
from collections.abc import Callable, Mapping
from typing import Any, BinaryIO

import torch
from torch import Tensor

from disttrain.errors import UserError
from disttrain.parameters import raw_bytes

HEADER_START = 8
"""The bytes before the header, which is padded to a multiple of them."""
DTYPES = {
    "uint64": "U64", "int64": "I64", "float64": "F64", "complex64": "C64", "float32": "F32", "uint32": "U32", "int32": "I32",
    "bfloat16": "BF16", "float16": "F16", "uint16": "U16", "int16": "I16", "float8_e5m2fnuz": "F8_E5M2FNUZ",
    "float8_e4m3fnuz": "F8_E4M3FNUZ", "float8_e8m0fnu": "F8_E8M0", "float8_e4m3fn": "F8_E4M3", "float8_e5m2": "F8_E5M2",
    "int8": "I8", "uint8": "U8", "bool": "BOOL",
}  # fmt: skip
"""The format's names of torch's dtypes, in the order in which a file has them."""


class TensorFile:
    """The places of tensors in a file. With ``floats``, all floating-point tensors are stored in that dtype."""

    def __init__(self, tensors: Mapping[str, Tensor], metadata: Mapping[str, str], floats: torch.dtype | None = None) -> None:
        self._dtypes = {name: floats if floats and each.is_floating_point() else each.dtype for name, each in tensors.items()}
        kinds = {name: str(dtype).removeprefix("torch.") for name, dtype in self._dtypes.items()}
        for name, kind in kinds.items():
            if kind not in DTYPES:
                raise UserError(
                    f"{name} is {kind}, which a file of weights cannot hold: convert it, or keep it out of state_dict"
                )
        self.names = sorted(tensors, key=lambda name: (list(DTYPES).index(kinds[name]), name))
        self._header: dict[str, Any] = {"__metadata__": dict(metadata)}
        end = 0
        for name in self.names:
            start = end
            end += tensors[name].numel() * self._dtypes[name].itemsize
            self._header[name] = {"dtype": DTYPES[kinds[name]], "shape": list(tensors[name].shape), "data_offsets": [start, end]}

    def write(self, file: BinaryIO, values_of: Callable[[str], Tensor]) -> None:
        """Asks for each tensor once, in the order of ``names``, and drops it before it asks for the next."""
        header = json.dumps(self._header, separators=(",", ":"), ensure_ascii=False).encode()
        header += b" " * (-len(header) % HEADER_START)
        file.write(len(header).to_bytes(HEADER_START, "little") + header)
        for name in self.names:
            file.write(raw_bytes(values_of(name).to(self._dtypes[name])))
