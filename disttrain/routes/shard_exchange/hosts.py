"""The collectives of a full shard: inside a host, and between the processes that have the same local rank on all hosts.

There are H hosts of G processes, and N = H · G. A library's buffer ``[N, n]`` has a row of n entries for each process. The
process with local rank g handles the H rows of the processes with local rank g, one on each host, in the order of their
ranks. If the ranks of a host are not consecutive, that order may differ between local ranks, and so may the number of a host.
"""

from collections.abc import Iterator

import torch
from torch import Tensor

from disttrain.worlds.group_lanes import in_groups
from disttrain.worlds.torch_world import NcclLane, TorchLane
from disttrain.worlds.world import World

STAGED_BYTES = 2**28
"""Inside a host, one collective takes the rows of as many hosts as fit into so many bytes. A temporary buffer needs as many."""
PIECE_BYTES = 2**27
"""The limit for a piece, over the rows of all hosts. It bounds the temporary memory for sending."""


class HostGroups:
    """Divides a ``world`` into hosts of ``per_host`` processes. All processes must make the same calls.

    Attributes:
        inside: the communicator of this host's processes.
        across: the communicator of the processes with this local rank, one on each host.
        host: the number of this host.
        ranks: the rank of each host's process with each local rank, ``[H, G]``.
        peer_ranks: the ranks of the processes whose rows this process handles.
    """

    def __init__(self, world: World, per_host: int) -> None:
        order = world.hosts.ranks_by_host(per_host)
        group_lanes = in_groups(world, per_host, in_step=True, order=order)  # used in every step, so by nccl
        [inside] = group_lanes.inside
        [across] = group_lanes.across.values()
        assert isinstance(inside, TorchLane)
        assert isinstance(across, TorchLane)
        for lane in (inside, across):
            if isinstance(lane, NcclLane):  # the library alone has one communicator, and sends from as many streams as it likes
                lane.takes_turns = per_host > 1
        self.inside = inside
        self.across = across
        self.per_host = per_host
        self.num_hosts = world.size // per_host
        self.host, self.local_rank = across.rank, inside.rank
        self.ranks = torch.tensor(order or range(world.size), device="cpu").view(-1, per_host).sort(0).values
        self.peer_ranks: list[int] = self.ranks[:, self.local_rank].tolist()
        self._scattered = self.ranks.to(world.device) if order else None  # the ranks, if no view can select a host's rows

    @property
    def are_consecutive(self) -> bool:
        return self._scattered is None

    def rows_of_peers(self, buffer: Tensor) -> Tensor:
        """Returns the rows ``[H, n]`` of a ``buffer [N, n]`` that this process handles: a view, if the ranks are consecutive."""
        if self._scattered is None:
            return buffer[self.local_rank :: self.per_host]
        return buffer[self._scattered[:, self.local_rank].to(buffer.device)]

    @property
    def other_hosts(self) -> list[int]:
        return [host for host in range(self.num_hosts) if host != self.host]

    def sum_inside_(self, own: Tensor, buffer: Tensor, factor: float) -> Tensor:
        """Adds the ``buffer [N, n]`` of this host's processes, and multiplies the sums by ``factor``.

        This process's own row is written to ``own [n]``. Returns the rows ``[H - 1, n]`` for the other hosts, in the buffer's
        memory if the ranks are consecutive. Allocating them would fragment a GPU's memory.
        """
        if buffer.dtype == torch.float16 and factor < 1:  # the sum may overflow where the mean does not
            buffer.mul_(factor)
            factor = 1.0
        if self._scattered is not None:
            buffer = buffer[self._scattered.flatten().to(buffer.device)]
        others = buffer[: self.num_hosts - 1]
        for hosts, by_local_rank in self._in_batches(buffer):
            staged = by_local_rank if len(hosts) == 1 else by_local_rank.clone(memory_format=torch.contiguous_format)
            sums = staged[self.local_rank]
            if self.per_host > 1:
                self.inside.scatter_sum_into_(sums.view(-1), staged.view(self.per_host, -1))
            before = others[hosts.start : min(hosts.stop, self.host)]
            after = others[max(hosts.start - 1, self.host) : hosts.stop - 1]
            totals = [before, own[None][: self.host in hosts], after]
            for total, part in zip(totals, sums.split([len(each) for each in totals]), strict=True):
                if len(total):
                    torch.mul(part.view(-1), factor, out=total.view(-1))  # they may be the same memory
        return others

    def gather_inside_(self, buffer: Tensor, rows: Tensor) -> None:
        """Fills ``buffer [N, n]`` with the ``rows [H, n]`` of this host's processes."""
        if self.per_host == 1:
            buffer.copy_(rows)
            return
        for hosts, by_local_rank in self._in_batches(buffer):
            staged = by_local_rank if len(hosts) == 1 and self.are_consecutive else by_local_rank.new_empty(by_local_rank.shape)
            self.inside.gather_into_(staged.view(self.per_host, -1), rows[hosts.start : hosts.stop].contiguous().view(-1))
            if self._scattered is not None:
                buffer[self._scattered[hosts.start : hosts.stop].T.to(buffer.device)] = staged
            elif staged is not by_local_rank:
                by_local_rank.copy_(staged)

    def _in_batches(self, buffer: Tensor) -> Iterator[tuple[range, Tensor]]:
        """Yields k hosts at a time, and a view ``[G, k, n]`` of their rows. A collective can use that only if k is 1.

        So the launches follow the bytes of a buffer, and not the number of hosts.
        """
        by_host = buffer.unflatten(0, (self.num_hosts, self.per_host))
        size = max(1, STAGED_BYTES * self.num_hosts // max(1, buffer.nbytes))
        for first in range(0, self.num_hosts, size):
            hosts = range(first, min(first + size, self.num_hosts))
            yield hosts, by_host[hosts.start : hosts.stop].transpose(0, 1)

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

    def gather_from_all(self, values: Tensor) -> Tensor:
        """Returns a few ``values [k]`` of all processes, as ``[H, G, k]``."""
        of_the_peers = self.across.gather(values[None])
        everybodys = self.inside.gather(of_the_peers)[0] if self.per_host > 1 else of_the_peers
        return everybodys.transpose(0, 1)

    def in_any_process(self, is_true: bool) -> bool:
        return bool(self.gather_from_all(torch.tensor([is_true], dtype=torch.uint8, device="cpu")).any())


def piece_entries(num_hosts: int, dtype: torch.dtype) -> int:
    """Returns the length of a piece's rows."""
    return max(1, PIECE_BYTES // (num_hosts * dtype.itemsize))


def gather_whole(hosts: HostGroups, own: Tensor) -> Tensor:
    """Returns all hosts' ``own [n]`` as rows ``[H, n]``, where no copy is kept."""
    rows = own.new_empty(hosts.num_hosts, len(own))
    length = piece_entries(hosts.num_hosts, own.dtype)
    for columns, part in zip(rows.split(length, dim=1), own.split(length), strict=True):
        columns.copy_(hosts.across.gather(part[None])[0])
    return rows
