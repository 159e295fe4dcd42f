"""Keeps a host's copy of some weights near the true shards, and bitwise equal to the other hosts' copies.

After an optimizer's step, each process compresses ``shard − copy``. All hosts add the result to their copies, its own host too.
What compression has left out stays in the difference, and is sent after the next step. So there is no other state.

Any other change of a shard is sent exactly, and so is the first state after a save: a resumed run begins with an exact copy too.
"""

from collections.abc import Callable, Collection, Sequence
from enum import IntEnum
from itertools import accumulate

import torch
from torch import Tensor

from disttrain.compression.base import Compressor, ceil_div, is_finite
from disttrain.compression.row_column import on_gpu
from disttrain.core.batching import in_batches
from disttrain.core.tensors import copy_each_, joined
from disttrain.strategies.full_shard.hosts import HostGroups
from disttrain.strategies.full_shard.messages import Message, Planner, RowOfShards, ShardRange, ShardRanges
from disttrain.strategies.full_shard.writes import WriteWatch

CHUNK_BYTES = 2**26
"""An exact transfer takes about so much of a copy at a time. It needs that much temporary memory."""
ROW_ALIGNMENT = 16
"""Rows of bytes are padded to a multiple of this, so that they can be viewed in any dtype."""


class Refresh(IntEnum):
    """The transfer that a shard needs before its next use. If processes differ, the largest value counts."""

    NONE = 0
    DIFFERENCE = 1
    EXACT = 2


def send_exactly_(hosts: HostGroups, copy: Tensor, own: Tensor, ranges: Sequence[slice]) -> None:
    """Overwrites some ``ranges`` of ``copy [H, n]`` with each host's ``own [n]``."""
    most = max(1, CHUNK_BYTES // (hosts.num_hosts * own.element_size()))
    cut = [slice(start, min(start + most, each.stop)) for each in ranges for start in range(each.start, each.stop, most)]
    for batch in in_batches(cut, lambda each: each.stop - each.start, most // 2):
        gathered = hosts.across.gather(joined([own[None, each] for each in batch]))[0]
        copy_each_([copy[:, each] for each in batch], gathered.split([each.stop - each.start for each in batch], dim=1))


def send_differences_(
    hosts: HostGroups, copy: Tensor, own: Tensor, messages: Sequence[Message], compressor: Compressor
) -> list[Tensor]:
    """Brings ``copy [H, n]`` near each host's ``own [n]``. Returns booleans that say whether the differences were finite."""
    on_gpu.prepare(copy.device, [each for message in messages for stack in message for each in stack.geometries], copy.dtype)
    everybody = range(hosts.num_hosts)
    wide = torch.promote_types(copy.dtype, torch.float32)
    are_finite = []
    for message in messages:
        olds = [stack.read(copy, everybody).to(wide) for stack in message]
        payloads = [
            compressor.for_shape(stack.shape).encode(stack.read(own[None], [hosts.host]) - old[hosts.host])
            for stack, old in zip(message, olds, strict=True)
        ]
        gathered = hosts.across.gather(joined(payloads))[0].split([payload.shape[1] for payload in payloads], dim=1)
        for stack, old, received in zip(message, olds, gathered, strict=True):
            compressor.for_shape(stack.shape).add_decoded_(old, received)
            stack.write(copy, everybody, old)
            are_finite.append(is_finite(received))
    return are_finite


class WeightCopy:
    """This process's part of its host's copy of some parameters, and what it still lacks. All processes must make the same calls.

    Args:
        rows: the shards of each process that ``hosts.peer_ranks`` lists, in the dtypes in which passes compute. A shard has the
            same size in all rows.
        read: returns this process's own shards as the library stores them, to notice writes.
        compressor: for the differences; None sends every change exactly.

    Attributes:
        copy: the bytes ``[H, nbytes]`` of the rows; None before :meth:`refresh`.
        num_changes: how often the shards have changed between two passes.
        num_forced: how many of those changes have forced an exact transfer.
        forced_bytes: the bytes of one row in all those transfers.
    """

    def __init__(
        self,
        hosts: HostGroups,
        rows: Sequence[RowOfShards],
        read: Callable[[], Sequence[Tensor]],
        compressor: Compressor | None,
        plan: Planner,
    ) -> None:
        self._hosts = hosts
        self._rows = rows
        self._read = read
        self._compressor = compressor
        self._plan = plan
        self.shards = rows[hosts.host]
        *self.offsets, self.nbytes = accumulate((shard.nbytes for shard in self.shards), initial=0)
        self.copy: Tensor | None = None
        self._checksums: WriteWatch | None = None
        self._needed = [Refresh.EXACT] * len(self.shards)  # equal in all processes, as is `_inexact`
        self._inexact: set[int] = set()  # the shards that have got a difference since their last exact transfer
        self._stepped: set[int] = set()  # only this process knows of these, and of `_was_saved`, until all agree
        self._was_saved = False
        self._are_finite: list[Tensor] = []
        self.num_changes = 0
        self.num_forced = 0
        self.forced_bytes = 0

    # --- what the program does; one process may do it alone ------------------------------------------------------------

    def before_step(self, indices: Sequence[int]) -> None:
        """Notices writes to the shards that an optimizer is about to change."""
        if self._checksums is not None and self._compressor is not None:
            self._checksums.compare(indices)

    def after_step(self, indices: Sequence[int]) -> None:
        if self._checksums is not None and self._compressor is not None:
            self._checksums.note(indices)
        self._stepped.update(indices)

    def note_a_save(self) -> None:
        self._was_saved = True

    # --- the agreement -------------------------------------------------------------------------------------------------

    def find_writes(self) -> Tensor:
        """Returns a boolean for each shard: whether something other than a step has changed it, or has spoiled its copy."""
        assert self._checksums is not None
        self._checksums.compare()
        written = self._checksums.have_changed.clone()
        self._checksums.have_changed.zero_()
        if self._are_finite:  # one weight that is not finite spoils its message, and then all shards are sent exactly
            written |= ~torch.cat(self._are_finite).all().to(written.device)
            self._are_finite = []
        return written

    def needs(self, written: Sequence[bool]) -> list[int]:
        """Returns this process's ``Refresh`` for each shard, and last whether it has saved. :meth:`agree` takes the maxima."""
        stepped = [Refresh.DIFFERENCE if index in self._stepped else Refresh.NONE for index in range(len(self.shards))]
        transfers = [Refresh.EXACT if is_written else usual for is_written, usual in zip(written, stepped, strict=True)]
        return [*transfers, self._was_saved]

    def agree(self, needs: Sequence[int]) -> None:
        *transfers, was_saved = needs
        self._stepped.clear()
        self._was_saved = False
        forced_bytes = 0
        for index, transfer in enumerate(transfers):
            needed = max(self._needed[index], Refresh(transfer))
            is_inexact = needed is Refresh.DIFFERENCE or index in self._inexact
            if transfer == Refresh.EXACT or (was_saved and is_inexact):
                needed = Refresh.EXACT
                forced_bytes += self.shards[index].nbytes
            self._needed[index] = needed
        if any(transfers) and self._compressor is not None:
            self.num_changes += 1
            self.num_forced += bool(forced_bytes)
            self.forced_bytes += forced_bytes

    # --- the transfer --------------------------------------------------------------------------------------------------

    @property
    def is_stale(self) -> bool:
        return any(self._needed)

    def allocate(self, device: torch.device, watches: bool = True) -> None:
        """Makes room for the copy, and begins to watch the shards, unless that has been done."""
        if self.copy is not None:
            return
        with torch.inference_mode(False):  # an evaluation may come first
            padded = ceil_div(self.nbytes, ROW_ALIGNMENT) * ROW_ALIGNMENT
            self.copy = torch.empty(len(self._rows), padded, dtype=torch.uint8, device=device)[:, : self.nbytes]
            self._checksums = WriteWatch(self._read) if watches else None

    def release(self) -> None:
        """Frees the copy."""
        self.copy = None
        self._checksums = None
        self._needed = [Refresh.EXACT] * len(self.shards)

    def refresh(self, own: Tensor) -> None:
        """Sends what the copy lacks. ``own`` has the bytes of this process's row."""
        assert self.copy is not None
        changed = [index for index, needed in enumerate(self._needed) if needed]
        differing = [index for index in changed if self._needed[index] is Refresh.DIFFERENCE and self._takes_differences(index)]
        exact = sorted(set(changed) - set(differing))
        send_exactly_(self._hosts, self.copy, own, self._byte_ranges(exact))
        for dtype in dict.fromkeys(self.shards[index].dtype for index in differing):
            self._send_differences(own, dtype, [index for index in differing if self.shards[index].dtype == dtype])
        self._inexact = self._inexact.difference(exact).union(differing)
        self._needed = [Refresh.NONE] * len(self.shards)

    def _takes_differences(self, index: int) -> bool:
        """A shard after one with a narrower dtype may lie at an address where its own dtype cannot."""
        dtype = self.shards[index].dtype
        is_float = dtype.is_floating_point and dtype.itemsize > 1
        return self._compressor is not None and is_float and self.offsets[index] % dtype.itemsize == 0

    def _byte_ranges(self, indices: Collection[int]) -> list[slice]:
        """Returns the bytes of some shards, and joins neighbours."""
        ranges: list[slice] = []
        for index in indices:
            start = self.offsets[index]
            stop = start + self.shards[index].nbytes
            if ranges and ranges[-1].stop == start:
                start = ranges.pop().start
            ranges.append(slice(start, stop))
        return ranges

    def _send_differences(self, own: Tensor, dtype: torch.dtype, indices: Sequence[int]) -> None:
        assert self.copy is not None
        assert self._compressor is not None
        size = dtype.itemsize
        end = self.nbytes // size * size
        own = own[:end] if own.storage_offset() % size == 0 else own[:end].clone()
        ranges: list[ShardRanges] = [tuple(ShardRange.of(row[i], self.offsets[i] // size) for i in indices) for row in self._rows]
        messages = self._plan(tuple(ranges), self._compressor)
        copy = self.copy[:, :end].view(dtype)
        self._are_finite += send_differences_(self._hosts, copy, own.view(dtype), messages, self._compressor)
