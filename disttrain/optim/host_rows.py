"""Lets each host step its own rows of a sharded matrix as a matrix, so that an optimizer sends nothing between hosts.

The route of a full shard asks for that before an optimizer's first step. An optimizer that has stepped whole matrices keeps them.

A saved state has the names and shapes that it has for whole matrices, because torch's checkpoints load only into those, and on
any hosts. It has the momentum, and otherwise the zeros of an optimizer that has made no step. The rest, such as a host's basis,
is an average over about 20 steps. Each process can save its own beside that, by :meth:`HostRows.own_state`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from disttrain.optim.matrices import MatrixBlock
from disttrain.optim.sharded_matrices import Placement, ShardedMatrices
from disttrain.worlds.shards import HostHolders, ShardHolders

Hosts = Mapping[tuple[int, ...], HostHolders]
"""This host's processes, by the global ranks of all processes that shard a parameter."""


class HostRows(ShardedMatrices):
    """The blocks of ``whole`` that have an owner on each host, once they are added.

    Args:
        saved_entries: the entries of a state that are laid out as the matrix is, and mean the same for any rows of it.
    """

    def __init__(self, whole: ShardedMatrices, saved_entries: Sequence[str]) -> None:
        super().__init__()
        self.hosts: Hosts = {}
        self._whole = whole
        self._saved_entries = saved_entries

    def _placement_of(self, block: MatrixBlock) -> Placement | None:
        whole = super()._placement_of(block)
        host = None if whole is None else self.hosts.get(whole.holders.ranks)
        if whole is None or host is None:
            return None
        cut = whole.cut.among(host.members)
        return Placement(replace(block, host_shape=cut.shape), host, cut, whole.rows)

    def take_over(self, block: MatrixBlock, of_the_whole: Mapping[str, Tensor], of_the_host: Mapping[str, Tensor]) -> None:
        """Copies a block's saved entries from its owner among all processes to its owner on each host."""
        for key in map(block.key, self._saved_entries):
            held = self.at_its_owner(block, self._whole.own_part(block, of_the_whole[key]))
            of_the_host[key].view(-1).copy_(held.view(-1))

    def saved(self, block: MatrixBlock, state: Mapping[str, Tensor], shapes: Mapping[str, tuple[int, ...]]) -> dict[str, Any]:
        """Returns a block's entries of a saved state. ``shapes`` are those for the whole block."""
        holders, cut = self._whole.placement(block)[1:3]
        assert isinstance(holders, ShardHolders)
        saved = {block.key("step"): torch.tensor(0.0, device="cpu")}
        for entry, shape in shapes.items():
            held = state[block.key(entry)]
            even = holders.cut(shape)
            if entry not in self._saved_entries:
                saved[block.key(entry)] = holders.joined(held.new_zeros(even.shape_at(holders.rank)), even)
            elif (cut.axis, cut.sizes) == (even.axis, even.sizes):
                part = self.own_part(block, held).reshape(even.shape_at(holders.rank))
                saved[block.key(entry)] = holders.joined(part.clone(), even)
            else:  # as for a part of a fused matrix, whose shards are uneven
                whole = self._whole.at_its_owner(block, self.own_part(block, held))
                saved[block.key(entry)] = self._whole.for_saving(block, whole, shape)
        return saved

    def own_state(self, block: MatrixBlock, state: Mapping[str, Tensor], entries: Sequence[str]) -> dict[str, Tensor]:
        """Returns what :meth:`saved` leaves out, if this process owns the block. The names fit only among the same hosts."""
        if self.is_owned_elsewhere(block):
            return {}
        host = self.placement(block).holders
        assert isinstance(host, HostHolders)
        place = f"in the processes {list(host.members)} of {self._whole.placement(block).holders.size}"
        keys = [block.key(entry) for entry in ("step", *entries) if entry not in self._saved_entries]
        return {f"{key} {place}": state[key] for key in keys}
