"""The base of ``ddp_cast`` and ``compressed``, which can send gradients once for each host instead of once for each worker.

A *group* is usually the workers of one host. It first averages its gradients exactly, over its fast link.
Each member then averages one part of that mean with the members that have its local rank in the other groups.
"""

from collections.abc import Iterator, Mapping, Sequence

from torch import Tensor

from disttrain.core.parameters import Layout
from disttrain.strategies.base import Strategy
from disttrain.strategies.needs import Capability, Need
from disttrain.strategies.roles import HasArrangement, ReducesInPlace
from disttrain.worlds.group_lanes import GroupLanes, group_lanes_for
from disttrain.worlds.hosts import order_in, stored_order
from disttrain.worlds.world import World

KEEPS_ITS_RANKS = "note: the groups keep the checkpoint's ranks, and now span hosts; a new run groups the ranks of each host"


class InGroups(ReducesInPlace, HasArrangement, Strategy):
    """Divides the workers into groups of the config's ``group_size``, or else by their hosts. A sharded host is one worker.

    Attributes:
        group_lanes: the processes that each send a part of the gradients; None if every worker sends all of its own.
    """

    replicated = True
    lockstep = True
    group_lanes: GroupLanes | None = None

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        if self.group_lanes is not None:  # widen() begins again, with the same groups
            self.arrange(self.group_size, self._order)
            return
        size = self.config.group_size or world.hosts.group_size_in_any_order
        self.arrange(size, world.hosts.ranks_by_host(size))

    def arrange(self, group_size: int, order: Sequence[int] | None) -> None:
        """Creates the lanes of groups that are consecutive in an ``order`` of the ranks. A subclass then lays out its state."""
        self.group_lanes = group_lanes_for(self.world, group_size, order)

    @property
    def group_size(self) -> int:
        return 1 if self.group_lanes is None else self.group_lanes.num_parts

    @property
    def _order(self) -> Sequence[int] | None:
        return None if self.group_lanes is None else self.group_lanes.order

    @property
    def arrangement(self) -> dict[str, int]:
        return {"group_size": self.group_size} | stored_order(self._order if self.local else None)

    def rearrange(self, saved: Mapping[str, int]) -> None:
        """Goes back to the groups of a checkpoint, unless the user has set ``group_size``. Earlier releases had no groups.

        The saved size must divide the number of workers. If that number has changed, no group may span two hosts either.
        Otherwise each worker gets its earlier place in its group, because its errors are those of that place's part.
        """
        size = saved.get("group_size", 1)
        world = self.world
        has_same_workers = saved.get("workers", world.size) == world.size
        if has_same_workers or not world.hosts.are_several:
            fits = world.size % size == 0
        else:
            fits = world.hosts.group_size_in_any_order % size == 0
        order = order_in(saved) if has_same_workers and self.local else world.hosts.ranks_by_host(size)
        if size != self.group_size and self.config.group_size is None and fits:
            self.context.notify(f"note: strategy.group_size stays {size}, as in the checkpoint; a new run uses {self.group_size}")
            self.arrange(size, order)
        elif size == self.group_size > 1 and order != self._order:
            self.context.notify(KEEPS_ITS_RANKS)
            self.arrange(size, order)

    @property
    def groups_text(self) -> str:
        """The beginning of a description; empty without groups."""
        if self.group_size == 1:
            return ""
        is_a_host = self.world.hosts.are_several and self.world.hosts.workers_here == self.group_size
        return f"averaged inside each {'host' if is_a_host else 'group'} of {self.group_size} workers, and between them "


def needs_of_groups(size: int, inner: str = "ddp") -> Iterator[Need]:
    """Yields the capabilities that groups need of a world. ``inner`` is ``strategy.inner``, and only changes the advice."""
    if size > 1:
        instead = ", and training.sharding=fsdp in place of inner" if inner == "fsdp" else ""
        setting = f"group_size={size}"
        why = "a group averages gradients in every step"
        yield Need(Capability.FIXED_MEMBERS, setting, why, f"set group_size=1{instead}")
        why = "the processes of a sharded model are one worker already"
        yield Need(Capability.WHOLE_MODEL, setting, why, "remove strategy.group_size and strategy.inner")
