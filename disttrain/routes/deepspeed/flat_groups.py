"""The layout of ZeRO-1 and 2. The parameters of one of the optimizer's groups are views of a flat vector, a *flat group*.

Each of the N processes owns an equal range of that vector, its partition. So the vector is a buffer ``[N, width]``, whose rows
have different parameters. As in any full shard, a process handles the H rows of the processes with its own local rank.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

from torch import Tensor

from disttrain.compression.messages.shards import RowOfShards, Shard
from disttrain.routes.shard_exchange.hosts import HostGroups


class FlatSlice(NamedTuple):
    """The ``entries`` of a flattened parameter that lie in some ``columns`` of the row that this process handles for a host."""

    parameter: Tensor
    entries: slice
    host: int
    columns: slice


class FlatGroup:
    """Describes the group with this ``index`` of DeepSpeed's ``optimizer``.

    Attributes:
        slices: for each parameter, its slices in the rows that this process handles. Most have none.
    """

    def __init__(self, optimizer: Any, index: int, hosts: HostGroups) -> None:
        self.index = index
        self._optimizer = optimizer
        self._hosts = hosts
        self.width = self.buffer.shape[1]
        first = self.buffer.storage_offset()
        self._offsets: dict[Tensor, int] = {each: each.storage_offset() - first for each in optimizer.bit16_groups[index]}
        self.slices = {each: list(self._slices_of(each)) for each in sorted(self._offsets, key=self._offsets.__getitem__)}

    # --- the weights. DeepSpeed may move their memory, so no view is kept ----------------------------------------------

    @property
    def buffer(self) -> Tensor:
        """The rows of all processes, ``[N, width]``."""
        return self._optimizer.bit16_groups_flat[self.index].detach().view(self._hosts.num_hosts * self._hosts.per_host, -1)

    @property
    def copy(self) -> Tensor:
        """The rows that this process handles, ``[H, width]``. They need not be a view."""
        return self._hosts.rows_of_peers(self.buffer)

    @property
    def own(self) -> Tensor:
        return self.buffer[self._hosts.peer_ranks[self._hosts.host]]

    def vectors(self) -> list[Tensor]:
        """Returns the entries of each parameter, in the order of ``slices``."""
        flat = self.buffer.view(-1)
        return [flat[self._offsets[each] : self._offsets[each] + each.numel()] for each in self.slices]

    # --- the layout ----------------------------------------------------------------------------------------------------

    def _slices_of(self, parameter: Tensor) -> Iterator[FlatSlice]:
        for host, owner in enumerate(self._hosts.peer_ranks):
            offset = self._offsets[parameter] - owner * self.width
            columns = slice(max(offset, 0), min(offset + parameter.numel(), self.width))
            if columns.start < columns.stop:
                yield FlatSlice(parameter, slice(columns.start - offset, columns.stop - offset), host, columns)

    def slices_for(self, host: int) -> list[FlatSlice]:
        return [flat_slice for slices in self.slices.values() for flat_slice in slices if flat_slice.host == host]

    def rows(self) -> list[RowOfShards]:
        return [tuple(self._shards_for(host)) for host in range(self._hosts.num_hosts)]

    def _shards_for(self, host: int) -> Iterator[Shard]:
        """Yields shards that cover a row. DeepSpeed's padding becomes shards too."""
        end = 0
        for parameter, entries, _, columns in self.slices_for(host):
            if columns.start > end:
                yield self._shard(slice(end, columns.start), (columns.start - end,), 0)
            yield self._shard(columns, tuple(parameter.shape), entries.start)
            end = columns.stop
        if end < self.width:
            yield self._shard(slice(end, self.width), (self.width - end,), 0)

    def _shard(self, columns: slice, shape: tuple[int, ...], start: int) -> Shard:
        name = f"column {columns.start} of group {self.index}"
        return Shard(name, shape, columns.stop - columns.start, self.buffer.dtype, start)

    def is_as_deepspeed_has_it(self) -> bool:
        """Returns whether the parameters are the views that we take them for, and whether the same are this process's."""
        pairs = zip(self.slices, self.vectors(), strict=True)
        are_views = all(each.is_contiguous() and each.data_ptr() == vector.data_ptr() for each, vector in pairs)
        ours = {flat_slice.parameter for flat_slice in self.slices_for(self._hosts.host)}
        return are_views and ours == {each for each in self._optimizer.params_in_partition[self.index] if each.numel()}
