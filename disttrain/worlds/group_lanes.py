"""The lanes on which each process of a host exchanges its own part of a vector with the same local rank on the other hosts.

    inside   [0, 1] [2, 3] [4, 5]     fast links inside a group of workers, usually those of a host
    across   [0, 2, 4] [1, 3, 5]      slow links between the processes at the same local rank in their groups

Between GPUs, nccl carries all gradients. Workers with whole models get their parts by a reduce-scatter, and all-gather the
results. In a sharded host, FSDP has made the parts already. `host_world.py` uses such lanes for rounds.

``L`` is the number of workers in this process: one in a real run, and all in a simulation. ``lane.rows`` lists those of them that
are its members, so it is empty for the lanes of other processes. In shapes, b and c are lengths of parts.
"""

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from disttrain.core.tensors import joined
from disttrain.worlds.world import Lane, World

ByLocalRank = Mapping[int, Tensor]


class GroupLanes:
    """The lanes inside groups and across them. A real process has one local rank in its group, and a simulation has all.

    The methods block, so call them in a job of another lane. All processes must make the same calls.

    Attributes:
        size: the number of processes in a group.
        num_groups: the number of groups.
        num_parts: the number of parts into which a process cuts its gradients: ``size``, or 1 if FSDP has cut them already.
        inside: for each group in this process, the lane of its members. It is empty if every worker sends alone.
        across: for each local rank in this process, the lane to the other groups.
        order: the ranks, group after group; None if each group's are consecutive.
    """

    def __init__(
        self, inside: Sequence[Lane], across: Sequence[Lane], num_parts: int, order: Sequence[int] | None = None
    ) -> None:
        self.order = order
        self.inside = [lane for lane in inside if len(lane.rows)]
        self.across = {local_rank: lane for local_rank, lane in enumerate(across) if len(lane.rows)}
        self.size = inside[0].size if inside else 1
        self.num_groups = across[0].size
        self.num_parts = num_parts

    def scatter_mean(self, tensors: Sequence[Tensor]) -> Mapping[int, Sequence[Tensor]]:
        """Averages ``tensors [L, num_parts, b]`` inside each group. Returns each local rank's means ``[groups here, b]``."""
        if self.num_parts == 1:
            return {local_rank: [tensor[:, 0] for tensor in tensors] for local_rank in self.across}
        parts = joined(tensors)  # so that all tensors share one collective
        sizes = [tensor.shape[-1] for tensor in tensors]
        if len(parts) == 1:  # a real process, which has one group and one local rank
            means = self.inside[0].scatter_mean(parts)
            return dict.fromkeys(self.across, means.split(sizes, dim=-1))
        groups = zip(self.inside, parts.split(self.size), strict=True)
        means = torch.stack([lane.scatter_mean(rows) for lane, rows in groups])
        return {local_rank: means[:, local_rank].split(sizes, dim=-1) for local_rank in self.across}

    def gather(self, results: Mapping[int, Sequence[Tensor]]) -> Sequence[Tensor]:
        """Joins the local ranks' ``results [1, c]``, which are equal in all groups, to tensors ``[1, num_parts, c]``."""
        first, *_ = results.values()
        if self.num_parts == 1:
            return [tensor[None] for tensor in first]
        gathered = self._gather_inside({local_rank: joined(own) for local_rank, own in results.items()})
        return gathered.split([tensor.shape[-1] for tensor in first], dim=-1)

    def all_true(self, flags: ByLocalRank) -> Tensor:
        """Returns whether a boolean is true at all local ranks. The result is a tensor, which avoids a GPU sync."""
        return self._gather_inside({local_rank: flag.view(1, 1) for local_rank, flag in flags.items()}).all()

    def _gather_inside(self, results: ByLocalRank) -> Tensor:
        """All-gathers in this process's first group. A simulation's other groups have the same results, and need not gather."""
        first, *others = results.values()
        return self.inside[0].gather(torch.cat([first, *others]) if others else first)


def group_lanes_for(world: World, group_size: int, order: Sequence[int] | None = None) -> GroupLanes | None:
    """Creates the lanes for a world's sharded hosts, or for its groups, as :func:`in_groups` does.

    Returns None if every worker sends its whole gradient. All processes must call it.
    """
    is_sharded_in_the_host = not world.part.has_all_rows
    if is_sharded_in_the_host:  # FSDP's shards are the parts already
        inside = world.lane_inside("steps inside")
        across = world.lane("steps across", in_step=True)
        return GroupLanes([inside], [across], num_parts=1)
    if group_size == 1:
        return None
    return in_groups(world, group_size, in_step=True, order=order)


def sends_directly(world: World) -> bool:
    """Returns whether a worker without a group reaches the others itself, and not through a hub or a sharded worker's leader."""
    sends_through_a_leader = world.part.is_joined or world.shard_group.size > 1
    return not world.elastic and not sends_through_a_leader


def lanes_without_groups(world: World) -> GroupLanes:
    """Creates the lane for workers without groups, each of which sends its whole gradient."""
    return GroupLanes([], [world.lane("steps across", in_step=True)], num_parts=1)


def in_groups(world: World, group_size: int, in_step: bool, order: Sequence[int] | None = None) -> GroupLanes:
    """Creates the lanes of groups of workers that are consecutive in an ``order``, by default that of their ranks.

    ``in_step`` says that the groups exchange in every step, and so by nccl between GPUs. Otherwise gloo carries what leaves a
    group.
    """
    check_division(world.size, group_size)
    inside = lanes_inside(world, group_size, "steps", True, order)
    across = lanes_across(world, group_size, "steps" if in_step else "rounds", in_step, order)
    return GroupLanes(inside, across, group_size, order)


def lanes_across(world: World, group_size: int, name: str, in_step: bool, order: Sequence[int] | None = None) -> list[Lane]:
    """Creates a lane for each local rank in the groups. Like any lane, it numbers its members by their ranks."""
    ranks = order or range(world.size)
    return [
        world.lane(f"{name} across local rank {each}", sorted(ranks[each::group_size]), in_step) for each in range(group_size)
    ]


def lanes_inside(world: World, group_size: int, name: str, in_step: bool, order: Sequence[int] | None = None) -> list[Lane]:
    """Creates a lane for each group."""
    ranks = order or range(world.size)
    firsts = range(0, world.size, group_size)
    return [world.lane(f"{name} inside {first}", ranks[first : first + group_size], in_step) for first in firsts]


def check_division(num_workers: int, size: int) -> None:
    if num_workers % size:
        raise ValueError(f"group_size={size} does not divide {num_workers} workers into equal groups")
