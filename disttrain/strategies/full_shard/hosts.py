"""The collectives of a full shard: inside a host, and between the processes that have the same local rank on all hosts.

There are H hosts of G processes, and N = H · G. A library's buffer ``[N, n]`` has a row of n entries for each process. The
process with local rank g handles the H rows of the processes with local rank g, one on each host.
"""

import torch
from torch import Tensor

from disttrain.worlds.group_lanes import in_groups
from disttrain.worlds.torch_world import TorchLane
from disttrain.worlds.world import World


class HostGroups:
    """Divides a ``world`` into hosts of ``per_host`` consecutive processes. All processes must make the same calls.

    Attributes:
        inside: the communicator of this host's processes.
        across: the communicator of the processes with this local rank, one on each host.
        host: the number of this host.
    """

    def __init__(self, world: World, per_host: int) -> None:
        group_lanes = in_groups(world, per_host, num_parts=per_host, in_step=True)  # used in every step, so by nccl
        [inside] = group_lanes.inside
        assert isinstance(inside, TorchLane)
        self.inside = inside
        [self.across] = group_lanes.across.values()
        self.per_host = per_host
        self.num_hosts = world.size // per_host
        self.host, self.local_rank = divmod(world.rank, per_host)

    @property
    def peer_ranks(self) -> range:
        """The ranks of the processes whose rows this process handles."""
        return range(self.local_rank, self.num_hosts * self.per_host, self.per_host)

    @property
    def other_hosts(self) -> list[int]:
        return [host for host in range(self.num_hosts) if host != self.host]

    def sum_inside_(self, own: Tensor, buffer: Tensor, factor: float) -> Tensor:
        """Adds the ``buffer [N, n]`` of this host's processes, and multiplies the sums by ``factor``.

        This process's own row is written to ``own [n]``. Returns the rows ``[H - 1, n]`` for the other hosts, in the buffer's
        memory. Allocating them would fragment a GPU's memory.
        """
        if buffer.dtype == torch.float16 and factor < 1:  # the sum may overflow where the mean does not
            buffer.mul_(factor)
            factor = 1.0
        others = buffer[: self.num_hosts - 1]
        sums = [*others[: self.host], own, *others[self.host :]]
        for total, rows in zip(sums, buffer.split(self.per_host), strict=True):
            if self.per_host > 1:
                self.inside.scatter_sum_into_(rows[self.local_rank], rows)
            torch.mul(rows[self.local_rank], factor, out=total)
        return others

    def gather_inside_(self, buffer: Tensor, rows: Tensor) -> None:
        """Fills ``buffer [N, n]`` with the ``rows [H, n]`` of this host's processes."""
        if self.per_host == 1:
            buffer.copy_(rows)
            return
        for of_a_host, row in zip(buffer.split(self.per_host), rows, strict=True):
            self.inside.gather_into_(of_a_host, row)

    def all_to_all(self, rows: Tensor) -> Tensor:
        """Sends each other host its row of ``rows [H - 1, b]``, and returns the rows that they have for this process."""
        with_own = torch.cat([rows[: self.host], rows[:1], rows[self.host :]])  # a placeholder for this host, which is not sent
        return self.without_own(self.across.transpose(with_own[None])[0])

    def without_own(self, rows: Tensor) -> Tensor:
        """Returns ``rows [H, b]`` without this host's."""
        if self.host == 0:
            return rows[1:]
        if self.host == self.num_hosts - 1:
            return rows[:-1]
        return torch.cat([rows[: self.host], rows[self.host + 1 :]])

    def largest(self, values: Tensor) -> Tensor:
        """Returns the maximum of a few ``values [k]`` over all processes."""
        for lane in (self.inside, self.across):
            if lane.size > 1:
                values = lane.gather(values[None])[0].amax(0)
        return values

    def in_any_process(self, is_true: bool) -> bool:
        return bool(self.largest(torch.tensor([is_true], dtype=torch.uint8, device="cpu")))
