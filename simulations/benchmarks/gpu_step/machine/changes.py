"""Gives the messages of a full shard's weights their sizes, which depend on values that tensors here do not have.

A shard has changed if any kernel has written to its memory. It then needs the bits that were measured for the learning rate.
"""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

import disttrain
from simulations.benchmarks.gpu_step.machine.tensors import memory_of


def install(learning_rate: float) -> None:
    if not Path(disttrain.__file__).with_name("routes").is_dir():  # an import would find that of an editable installation
        return  # the product of this checkout rounds the weights
    from disttrain.compression.exact.sizes import bits_at
    from disttrain.routes.shard_exchange.hosts import HostGroups
    from disttrain.routes.shard_exchange.weights import WHOLE, _Vector

    sizes: list[int] = []
    measure, gather_from_all = _Vector.measure, HostGroups.gather_from_all

    def measure_and_note(vector: Any) -> list[Tensor]:
        bits = bits_at(learning_rate, vector.rows.dtype) * _changed_share(vector)
        for piece in vector.pieces:
            size = max(piece.least_size, round(bits * piece.rows.shape[1] / 32)) if bits else 0
            sizes.append(size if piece.is_filled else WHOLE)
        return measure(vector)

    def gather_the_noted(hosts: Any, values: Tensor) -> Tensor:
        if sizes:
            values = torch.tensor(sizes, dtype=values.dtype, device="cpu")
            sizes.clear()
        return gather_from_all(hosts, values)

    _Vector.measure = measure_and_note
    HostGroups.gather_from_all = gather_the_noted


def _changed_share(vector: Any) -> float:
    """Returns the share of the entries that were written since the last call. At first, that is all."""
    shards = _shards_behind(vector.read)
    writes = [memory_of(shard).contents.num_writes for shard in shards]
    before = vars(vector).get("writes", [None] * len(writes))
    vector.writes = writes
    changed = sum(shard.numel() for shard, now, then in zip(shards, writes, before, strict=True) if now != then)
    return changed / vector.rows.shape[1]


def _shards_behind(read: Callable[[], Tensor]) -> list[Tensor]:
    if not isinstance(read, partial):
        return [read()]
    _, read_one, indices, _ = read.args
    return [read_one(index) for index in indices]
