"""Makes the workers of ``auto`` equal, as they must be to average gradients.

That sends whole weights and optimizer states. They travel in chunks, and a broadcast reaches each host only once.
"""

from collections.abc import Sequence
from functools import cached_property

import torch
from torch import Tensor
from torch.optim import Optimizer

from disttrain.strategies.auto import optimizers
from disttrain.strategies.roles import Shards
from disttrain.strategies.thin_link.strategy import ThinLink
from disttrain.worlds.group_lanes import GroupLanes, lanes_across, lanes_inside
from disttrain.worlds.world import Lane

CHUNK_ENTRIES = 2**24
"""The most entries of a message. That bounds its copies on a GPU, and the pinned buffer that a lane keeps for gloo."""


class ReplicaPeers:
    """The processes whose weights and optimizer states correspond to this one's. All of them must make the same calls.

    Attributes:
        shards: among sharded hosts with equally many processes, the vector, layout and world of this process's FSDP shards.
            Otherwise it is None, and the peers are the workers of the ``rounds``.
        optimizers: those of this process's workers.
    """

    def __init__(self, rounds: ThinLink) -> None:
        self._rounds = rounds
        self.shards: Shards | None = None
        self.optimizers: list[Optimizer] = []

    @property
    def lane(self) -> Lane:
        return self._rounds.lane if self.shards is None else self._lane_of_shards

    @cached_property
    def _lane_of_shards(self) -> Lane:
        """Created at first use, which all processes reach in the same step. A run that makes only rounds saves its memory."""
        assert self.shards is not None
        return self.shards.world.lane("changes", in_step=True)

    def average_weights(self) -> None:
        for chunk in _chunks_of(self._rounds.x):
            chunk.copy_(self.lane.mean(chunk))

    def broadcast_weights(self) -> None:
        """Gives all workers worker 0's weights. Different processors round differently, so even replicas drift apart."""
        self._broadcast_(self._rounds.x)

    def broadcast_optimizer_state(self) -> None:
        optimizers.copy_first_state(self.optimizers, self.lane, self._broadcast_)

    def _broadcast_(self, x: Tensor) -> None:
        for chunk in _chunks_of(x):
            chunk.copy_(self._of_worker_0(chunk))

    def _of_worker_0(self, chunk: Tensor) -> Tensor:
        world = self._rounds.world
        if self.shards is not None:  # each process sends its own shard, to one peer in each host
            return self.lane.broadcast(chunk)
        if world.has_nccl and world.device.type == "cuda":  # its chain enters each host once, and DDP has connected it already
            return world.broadcast(chunk.to(world.device))
        if 1 < world.hosts.group_size_in_turn <= chunk.shape[1]:
            return self._broadcast_by_parts(chunk)
        return self.lane.broadcast(chunk)

    def _broadcast_by_parts(self, chunk: Tensor) -> Tensor:
        """Lets each worker of the first host send a part. gloo's own tree would cross the link once for each worker."""
        group_lanes = self._group_lanes
        (inside,) = group_lanes.inside
        ((local_rank, across),) = group_lanes.across.items()
        if across.rank == 0:
            chunk = inside.broadcast(chunk)
        entries = chunk.shape[1]
        parts = torch.nn.functional.pad(chunk, (0, -entries % group_lanes.size)).chunk(group_lanes.size, dim=1)
        return inside.gather(across.broadcast(parts[local_rank])).flatten(1)[:, :entries]

    @cached_property
    def _group_lanes(self) -> GroupLanes:
        """Created at first use, which all workers reach in the same step."""
        world = self._rounds.world
        size = world.hosts.group_size_in_turn
        order = world.hosts.ranks_in_turn(size)
        inside = lanes_inside(world, size, "changes", in_step=False, order=order)
        across = lanes_across(world, size, "changes", in_step=False, order=order)
        return GroupLanes(inside, across, size, order)

    @property
    def optimizers_fingerprint(self) -> int:
        """A hash that must be equal on all workers for :meth:`broadcast_optimizer_state`."""
        return optimizers.fingerprint(self.optimizers[0]) if self.optimizers else 0


def _chunks_of(x: Tensor) -> Sequence[Tensor]:
    return x.split(CHUNK_ENTRIES, dim=1)
