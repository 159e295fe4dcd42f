"""Steps matrices that torch's FSDP has sharded, although Muon, SOAP and COSMOS need them whole.

``MatrixOptimizer`` calls it. It works on the matrix blocks of `matrices.py`. A block's ``holders`` are the processes that have
its shards.

Each matrix has one owner among the processes that hold it, and only the owner has its state. In a step, one all-to-all brings the
gradients to their owners, and another takes the directions back (as in Dion, arXiv 2504.05295). This is done in waves of a few
matrices, so that no process holds many whole matrices at a time.

A saved state does not depend on the owners. Its tensors are DTensors, which torch's checkpoints can reshard for any number of
processes.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain, zip_longest
from math import prod
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.core.dtensors import shard_of
from disttrain.optim.matrices import MatrixBlock, assign_owners, portions, state_dtype
from disttrain.worlds.shards import Cut, ShardHolders, division_of, own_gradient

Directions = Callable[[Mapping[MatrixBlock, Tensor]], Iterable[tuple[MatrixBlock, Tensor]]]
"""Turns whole gradients ``[count, m, n]`` into the directions of the blocks that move."""


class _Ownership(NamedTuple):
    """The location of a block: the processes that hold its shards, its owner among them, and how it is cut into shards."""

    holders: ShardHolders
    owner: int
    cost: float
    cut: Cut
    rows: slice
    """The block's rows in this process's shard of the parameter."""


class Move(NamedTuple):
    """The update of this process's shard of one block."""

    block: MatrixBlock
    part: Tensor
    """This process's part of the block."""
    direction: Tensor
    moves: Tensor
    """1 if the block moves in this step, else 0. It stays a tensor, so that the host need not wait for a GPU."""


class ShardedMatrices:
    """The blocks of an optimizer that FSDP has sharded, with their owners.

    :meth:`moves`, :meth:`for_saving` and :meth:`from_saved` use collectives. All processes must make the same calls, in the same
    order.
    """

    def __init__(self) -> None:
        self._ownerships: dict[MatrixBlock, _Ownership] = {}
        self._loads: dict[ShardHolders, list[float]] = {}  # the summed cost of the blocks that each holder owns

    def add(self, costs: Mapping[MatrixBlock, float]) -> None:
        """Assigns an owner to each block of ``costs`` that is sharded, by the costs of the blocks' steps."""
        cuts_by_holders: dict[ShardHolders, dict[MatrixBlock, Cut]] = {}
        for block in costs:
            division = division_of(block.parameter)
            if division is not None:
                holders, cut = division
                cuts_by_holders.setdefault(holders, {})[block] = cut
        for holders, cuts in cuts_by_holders.items():
            loads = self._loads.setdefault(holders, [0.0] * holders.size)
            owners = assign_owners({block: costs[block] for block in cuts}, holders.size, loads)
            for block, owner in owners.items():
                cut = cuts[block].of_rows(block.start, block.stop)
                own_rows = cuts[block].rows_at(holders.rank, block.start, block.stop)
                self._ownerships[block] = _Ownership(holders, owner, costs[block], cut, own_rows)

    def __contains__(self, block: MatrixBlock) -> bool:
        return block in self._ownerships

    def __len__(self) -> int:
        return len(self._ownerships)

    @property
    def owners(self) -> dict[MatrixBlock, int]:
        """Each block's owner. ``MatrixOptimizer.owners`` needs a parameter's blocks in the order of their rows."""
        return {block: self._ownerships[block].owner for block in sorted(self._ownerships, key=lambda block: block.start)}

    def is_owned_elsewhere(self, block: MatrixBlock) -> bool:
        ownership = self._ownerships.get(block)
        return ownership is not None and ownership.owner != ownership.holders.rank

    # --- a step ------------------------------------------------------------------------------------------------------

    def moves(self, directions: Directions, most_entries: int) -> Iterator[Move]:
        """Yields a move for each block with a gradient.

        In one wave, an owner gets at most ``most_entries`` entries, or as many as the largest block has if that is more.
        """
        alike: dict[tuple[ShardHolders, torch.dtype], list[MatrixBlock]] = {}
        # Owners wait for each other in every wave, so all begin with their costliest blocks.
        for block, ownership in sorted(self._ownerships.items(), key=lambda item: -item[1].cost):
            if block.parameter.grad is not None:
                alike.setdefault((ownership.holders, block.parameter.dtype), []).append(block)
        for (holders, _), blocks in alike.items():
            max_entries = max(most_entries, *(prod(block.shape) for block in blocks))
            by_owner = ([block for block in blocks if self._ownerships[block].owner == rank] for rank in range(holders.size))
            # Wave i has each owner's i-th portion of blocks, which is empty if the owner has no more.
            for wave in zip_longest(*(portions(owned, max_entries) for owned in by_owner), fillvalue=()):
                yield from self._wave(holders, list(chain(*wave)), directions)

    def _wave(self, holders: ShardHolders, blocks: list[MatrixBlock], directions: Directions) -> Iterator[Move]:
        """Sends the gradients of ``blocks`` to their owners, which compute the directions and send their shards back."""
        ownerships = [self._ownerships[block] for block in blocks]
        cuts = [ownership.cut for ownership in ownerships]
        owners = [ownership.owner for ownership in ownerships]
        own = [block for block in blocks if not self.is_owned_elsewhere(block)]
        parts = [own_gradient(block.parameter)[ownership.rows] for block, ownership in zip(blocks, ownerships, strict=True)]
        gradients = zip(own, holders.collect(cuts, owners, parts), strict=True)
        computed = dict(directions({block: gradient.view(block.matrices) for block, gradient in gradients}))
        zero = parts[0].new_zeros((), dtype=state_dtype(blocks[0].parameter))
        wholes = [computed.get(block, zero.expand(block.matrices)) for block in own]
        # Only the owner knows whether a block moves. So the same all-to-all carries a flag for each block to each process.
        flags = [zero.new_full((holders.size,), block in computed) for block in own]
        flag_cuts = [holders.cut([holders.size])] * len(blocks)
        # This process gets its shard of each direction, and then each flag. `zero` gives the dtype and the device.
        received = holders.spread(cuts + flag_cuts, owners + owners, wholes + flags, zero)
        for number, (block, ownership) in enumerate(zip(blocks, ownerships, strict=True)):
            flag = received[len(blocks) + number]
            yield Move(block, shard_of(block.parameter)[ownership.rows], direction=received[number], moves=flag[0])

    # --- saved states ------------------------------------------------------------------------------------------------

    def for_saving(self, block: MatrixBlock, held: Tensor, shape: tuple[int, ...]) -> Tensor:
        """Scatters a state tensor of ``shape`` from its owner, and returns a DTensor. ``held`` is empty in other processes."""
        holders, owner, *_ = self._ownerships[block]
        cut = holders.cut(shape)
        [part] = holders.spread([cut], [owner], [] if self.is_owned_elsewhere(block) else [held], held)
        return holders.joined(part.clone(), cut)

    def from_saved(self, block: MatrixBlock, saved: Tensor, held: Tensor) -> Tensor:
        """Returns the new value of the state entry ``held`` in this process. ``saved`` may be a DTensor or a whole tensor."""
        division = division_of(saved)
        if division is not None:
            _, cut = division
            holders, owner, *_ = self._ownerships[block]
            wholes = holders.collect([cut], [owner], [shard_of(saved).to(held)])
            return wholes[0] if wholes else held  # only the owner receives it
        return held if self.is_owned_elsewhere(block) else shard_of(saved).to(held, copy=True)
