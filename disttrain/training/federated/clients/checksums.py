"""Notices which tensors have changed, without a copy of them. A frozen base may fill most of its device.

Torch's version counters would miss a write through ``.data``, which is how most moving averages are written.
"""

from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor, nn

from disttrain.core.complex_pairs import as_reals
from disttrain.core.dtensors import shard_of

CHUNK = 2**20
"""The entries that are summed at a time. It bounds the temporary memory."""
WORDS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}
NEXT_CHUNK = 0x2545F4914F6CDD1D
"""An odd factor, which makes the sum depend on the order of the chunks."""


class TensorMark(NamedTuple):
    """A description of a tensor that changes with any of its bits. A sharded tensor's checksum covers this process's shard."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    checksum: int


def is_plain(tensor: Tensor) -> bool:
    """Returns whether a tensor is a dense array of its values. Sparse tensors and the weights of quantized layers are not."""
    is_packed = isinstance(tensor, nn.Parameter) and type(tensor).__name__ in ("Params4bit", "Int8Params")
    if is_packed or tensor.layout != torch.strided or tensor.is_quantized or tensor.is_nested or tensor.is_meta:
        return False
    return not hasattr(shard_of(tensor), "__tensor_flatten__")


class Checksums:
    """Computes sums of a tensor's words times fixed random factors, modulo 2⁶⁴, on the tensor's device."""

    def __init__(self) -> None:
        factors = torch.randint(2**62, (CHUNK,), generator=torch.Generator().manual_seed(0), device="cpu")
        self._factors = {factors.device: factors.bitwise_or_(1)}

    def marks(self, tensors: Mapping[str, Tensor]) -> dict[str, TensorMark]:
        """Returns a mark for each tensor, except for those of lazy modules that have no values yet."""
        made = {name: each for name, each in tensors.items() if not nn.parameter.is_lazy(each)}
        sums = {name: self._sum(each) for name, each in made.items()}  # all are launched before the first is read
        return {name: TensorMark(tuple(each.shape), each.dtype, int(sums[name])) for name, each in made.items()}

    def _sum(self, tensor: Tensor) -> Tensor | int:
        if tensor.is_sparse:
            tensor = tensor.detach().coalesce().values()
        if not is_plain(tensor):
            return 0
        values = as_reals(shard_of(tensor).resolve_conj())
        if values.device not in self._factors:
            self._factors[values.device] = self._factors[torch.device("cpu")].to(values.device)
        factors = self._factors[values.device]
        total: Tensor | int = 0
        for chunk in values.reshape(-1).view(WORDS[values.element_size()]).split(CHUNK):
            total = total * NEXT_CHUNK + (chunk * factors[: len(chunk)]).sum()
        return total
