"""A full shard of hosts with one process each, in a single process. The product's own code compresses both directions.

Without error feedback, a receiver decodes just what the sender would. So each message here returns to its sender. A test shows
that the weights end as those of real processes under FSDP2 do.
"""

import re
from collections.abc import Iterable, Sequence
from itertools import accumulate
from types import SimpleNamespace
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from disttrain.compression.base import ceil_div
from disttrain.strategies import QuantizedConfig
from disttrain.strategies.full_shard.exchange import compression_of_gradients, compressor_of_weights
from disttrain.strategies.full_shard.gradients import GradientBucket
from disttrain.strategies.full_shard.messages import Shard, ShardRange, plan_messages
from disttrain.strategies.full_shard.weights import send_differences_
from disttrain.worlds import StackedWorld

HOSTS = 2
BLOCK_NAME = re.compile(r"\b(blocks|layers)\.\d+")
AN_OWNER: Any = SimpleNamespace(num_hosts=1, host=0, across=StackedWorld(1))
"""Stands for the ``HostGroups`` of an owner who sends differences."""
A_RECEIVER: Any = SimpleNamespace(num_hosts=HOSTS, host=0, peer_ranks=range(HOSTS), other_hosts=[1], all_to_all=lambda rows: rows)
"""Stands for those of an owner who gets the other host's gradients."""


class Block:
    """The parameters that FSDP would gather together, with their owners' float32 ``weights``, and their copy in bfloat16."""

    def __init__(self, weights: Sequence[nn.Parameter], config: QuantizedConfig) -> None:
        self._weights = weights
        shapes = [(HOSTS * ceil_div(len(each), HOSTS), *each.shape[1:]) for each in weights]
        self._sizes = [torch.Size(shape).numel() // HOSTS for shape in shapes]
        row = tuple(Shard(str(i), shapes[i], size, torch.float32) for i, size in enumerate(self._sizes))
        self._gradients = GradientBucket(
            A_RECEIVER, [row] * HOSTS, compression_of_gradients(config), plan_messages, weights[0], 0
        )
        self._compressor = compressor_of_weights(config)
        if self._compressor is not None:
            ranges = tuple(map(ShardRange.of, row, accumulate(self._sizes, initial=0)))
            self._messages = plan_messages((ranges,) * HOSTS, self._compressor)
        self._copy = self._as_rows(weights).bfloat16()

    def gathered(self) -> list[Tensor]:
        """Returns the weights with which a pass computes."""
        return self._as_parameters(self._copy)

    def reduce(self, by_host: Sequence[Sequence[Tensor]]) -> None:
        """Gives the weights the mean of both hosts' gradients. Each owner has those of its own host exactly."""
        first, second = (self._as_rows(gradients).float() / HOSTS for gradients in by_host)
        means = torch.stack([first[0], second[1]])
        for own, others in zip(means, (second[:1], first[1:]), strict=True):
            self._gradients.add_received_(own, others, None)
        for weight, mean in zip(self._weights, self._as_parameters(means), strict=True):
            weight.grad = mean

    def after_step(self) -> None:
        owned = self._as_rows(self._weights).bfloat16()
        if self._compressor is None:
            self._copy = owned
            return
        for copy, own in zip(self._copy.split(1), owned, strict=True):
            send_differences_(AN_OWNER, copy, own, self._messages, self._compressor)

    def _as_rows(self, tensors: Iterable[Tensor]) -> Tensor:
        """Lays whole tensors out as FSDP's buffer ``[HOSTS, n]``."""
        sized = zip(tensors, self._sizes, strict=True)
        return torch.cat(
            [F.pad(each.detach().flatten(), (0, HOSTS * size - each.numel())).view(HOSTS, -1) for each, size in sized], 1
        )

    def _as_parameters(self, rows: Tensor) -> list[Tensor]:
        shards = zip(rows.split(self._sizes, 1), self._weights, strict=True)
        return [each.flatten()[: weight.numel()].view_as(weight) for each, weight in shards]


class FullShardInOneProcess:
    """Serves a model whose parameters are the owners' weights. Each transformer block is one of FSDP's, and the rest another."""

    def __init__(self, model: nn.Module, config: QuantizedConfig) -> None:
        weights = dict(model.named_parameters())
        self._names: dict[str, list[str]] = {}
        for name in weights:
            found = BLOCK_NAME.search(name)
            self._names.setdefault(found[0] if found else "", []).append(name)
        self._blocks = {key: Block([weights[name] for name in names], config) for key, names in self._names.items()}

    def gathered(self) -> dict[str, Tensor]:
        by_block = (zip(self._names[key], block.gathered(), strict=True) for key, block in self._blocks.items())
        return {name: weight for pairs in by_block for name, weight in pairs}

    def reduce(self, by_host: Sequence[dict[str, Tensor]]) -> None:
        for key, block in self._blocks.items():
            block.reduce([[gradients[name] for name in self._names[key]] for gradients in by_host])

    def after_step(self) -> None:
        for block in self._blocks.values():
            block.after_step()


class Uncompressed:
    """The baselines, which have FSDP's mixed precision too."""

    def __init__(self, model: nn.Module) -> None:
        self._weights = dict(model.named_parameters())

    def gathered(self) -> dict[str, Tensor]:
        return {name: weight.detach().bfloat16() for name, weight in self._weights.items()}

    def reduce(self, by_host: Sequence[dict[str, Tensor]]) -> None:
        for name, weight in self._weights.items():
            weight.grad = sum(gradients[name].float() for gradients in by_host) / len(by_host)

    def after_step(self) -> None:
        pass
