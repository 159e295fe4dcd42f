"""A full shard of two hosts, in a single process. The product's own code compresses the gradients.

Without error feedback, a receiver decodes just what the sender would. So each message here returns to its sender. A test shows
that the weights end as those of real processes under FSDP2 do.
"""

import re
from collections.abc import Iterable, Sequence
from itertools import accumulate

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from disttrain.compression.base import ceil_div
from disttrain.compression.messages.shards import ShardRange, plan_messages
from disttrain.routes.shard_exchange.exchange import compression_of_gradients
from disttrain.strategies import QuantizedConfig

HOSTS = 2
BLOCK_NAME = re.compile(r"\b(blocks|layers)\.\d+")


class Block:
    """The ``weights`` that FSDP would reduce together. They are the first ``num_shards`` of the shards of all ``processes``."""

    def __init__(self, weights: Sequence[Tensor], num_shards: int, processes: int) -> None:
        self._weights = weights
        self._num_shards = num_shards
        shapes = [(processes * ceil_div(len(each), num_shards), *each.shape[1:]) for each in weights]
        self._sizes = [torch.Size(shape).numel() // processes for shape in shapes]
        offsets = accumulate(self._sizes, initial=0)
        row = tuple(ShardRange(*each, head=0) for each in zip(offsets, self._sizes, shapes, strict=False))
        self._compressor = compression_of_gradients(QuantizedConfig()).compressor
        self._stacks = [stack for message in plan_messages((row,) * HOSTS, self._compressor) for stack in message]
        self.row_bytes = sum(self._compressor.bytes_for(stack.shape) for stack in self._stacks)

    def reduce(self, by_host: Sequence[Sequence[Tensor]]) -> None:
        """Gives the weights the mean of both hosts' gradients. Each owner has those of its own host exactly."""
        first, second = ((self.as_rows(gradients).float() / HOSTS).chunk(HOSTS) for gradients in by_host)
        means = torch.cat([first[0], second[1]]) + self.rounded_(torch.cat([second[0], first[1]]))
        for weight, mean in zip(self._weights, self.as_parameters(means), strict=True):
            weight.grad = mean

    def rounded_(self, rows: Tensor) -> Tensor:
        """Overwrites rows with what their receivers decode."""
        any_host = [0] * len(rows)
        for stack in self._stacks:
            compressor = self._compressor.for_shape(stack.shape)
            entries = stack.read(rows, any_host)
            stack.write(rows, any_host, compressor.decode(compressor.encode(entries), entries.shape[1]))
        return rows

    def as_rows(self, tensors: Iterable[Tensor]) -> Tensor:
        """Lays whole tensors out as FSDP's buffer, with a row for each shard."""
        count = self._num_shards
        sized = zip(tensors, self._sizes, strict=True)
        return torch.cat([F.pad(x.detach().flatten(), (0, count * size - x.numel())).view(count, -1) for x, size in sized], 1)

    def as_parameters(self, rows: Tensor) -> list[Tensor]:
        shards = zip(rows.split(self._sizes, 1), self._weights, strict=True)
        return [each.flatten()[: weight.numel()].view_as(weight) for each, weight in shards]


class FullShardInOneProcess:
    """Serves a model whose parameters are the owners' weights. Each transformer block is one of FSDP's, and the rest another."""

    def __init__(self, model: nn.Module, processes: int = HOSTS) -> None:
        weights = dict(model.named_parameters())
        self._names: dict[str, list[str]] = {}
        for name in weights:
            found = BLOCK_NAME.search(name)
            self._names.setdefault(found[0] if found else "", []).append(name)
        self._blocks = {key: Block([weights[name] for name in names], processes, processes) for key, names in self._names.items()}

    def reduce(self, by_host: Sequence[dict[str, Tensor]]) -> None:
        for key, block in self._blocks.items():
            block.reduce([[gradients[name] for name in self._names[key]] for gradients in by_host])


class Uncompressed:
    """The baselines, which have FSDP's mixed precision too."""

    def __init__(self, model: nn.Module) -> None:
        self._weights = dict(model.named_parameters())

    def reduce(self, by_host: Sequence[dict[str, Tensor]]) -> None:
        for name, weight in self._weights.items():
            weight.grad = sum(gradients[name].float() for gradients in by_host) / len(by_host)
