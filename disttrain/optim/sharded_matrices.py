"""Steps matrices that torch's FSDP has sharded, although Muon, SOAP and COSMOS need them whole.

``MatrixOptimizer`` calls it. It works on the matrix blocks of `matrices.py`. A block's ``holders`` are the processes that have
its shards.

Each matrix has one owner among the processes that hold it, and only the owner has its state. In a step, one all-to-all brings the
gradients to their owners, and another takes the directions back (as in Dion, arXiv 2504.05295). This is done in waves of a few
matrices, so that no process holds many whole matrices at a time.

A saved state does not depend on the owners. Its tensors are DTensors, which torch's checkpoints can reshard for any number of
processes.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from itertools import chain, zip_longest
from math import prod
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.core.dtensors import shard_of
from disttrain.optim.matrices import MatrixBlock, assign_owners, portions, state_dtype
from disttrain.worlds.shards import Cut, Holders, ShardHolders, division_of, own_gradient

Directions = Callable[[Mapping[MatrixBlock, Tensor]], Iterable[tuple[MatrixBlock, Tensor]]]
"""Turns whole gradients ``[count, m, n]`` into the directions of the blocks that move."""


class Placement(NamedTuple):
    """The processes that hold the shards of a block, and how it is cut into shards."""

    block: MatrixBlock
    holders: Holders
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
        self._placements: dict[MatrixBlock, Placement] = {}
        self._owners: dict[MatrixBlock, int] = {}
        self._costs: dict[MatrixBlock, float] = {}
        self._loads: dict[Holders, list[float]] = {}  # the summed cost of the blocks that each holder owns

    def add(self, blocks: Iterable[MatrixBlock], cost: Callable[[int, int, int], float]) -> list[MatrixBlock]:
        """Assigns an owner to each of the ``blocks`` that is sharded, by the ``cost`` of its step, and returns those."""
        placements = {each.block: each for each in map(self._placement_of, blocks) if each is not None}
        self._placements |= placements
        self._costs |= {block: cost(*block.matrices) for block in placements}
        for holders in dict.fromkeys(each.holders for each in placements.values()):
            costs = {block: self._costs[block] for block, each in placements.items() if each.holders == holders}
            self._owners |= assign_owners(costs, holders.size, self._loads.setdefault(holders, [0.0] * holders.size))
        return list(placements)

    def _placement_of(self, block: MatrixBlock) -> Placement | None:
        division = division_of(block.parameter)
        if division is None:
            return None
        holders, cut = division
        return Placement(block, holders, cut.of_rows(block.start, block.stop), cut.rows_at(holders.rank, block.start, block.stop))

    def __contains__(self, block: object) -> bool:
        return block in self._placements

    def __len__(self) -> int:
        return len(self._placements)

    def placement(self, block: MatrixBlock) -> Placement:
        return self._placements[block]

    @property
    def owners(self) -> dict[MatrixBlock, int]:
        """Each block's owner. ``MatrixOptimizer.owners`` needs a parameter's blocks in the order of their rows."""
        return {block: self._owners[block] for block in sorted(self._owners, key=lambda block: block.start)}

    def is_owned_elsewhere(self, block: MatrixBlock) -> bool:
        return block in self and self._owners[block] != self._placements[block].holders.rank

    # --- a step ------------------------------------------------------------------------------------------------------

    def moves(self, directions: Directions, most_entries: int, without: Container[MatrixBlock] = ()) -> Iterator[Move]:
        """Yields a move for each block with a gradient.

        In one wave, an owner gets at most ``most_entries`` entries, or as many as the largest block has if that is more.
        """
        alike: dict[tuple[Holders, torch.dtype], list[MatrixBlock]] = {}
        # Owners wait for each other in every wave, so all begin with their costliest blocks.
        for block in sorted(self._owners, key=lambda block: -self._costs[block]):
            if block.parameter.grad is not None and 0 not in block.shape and block not in without:
                alike.setdefault((self._placements[block].holders, block.parameter.dtype), []).append(block)
        for (holders, _), blocks in alike.items():
            max_entries = max(most_entries, *(prod(block.shape) for block in blocks))
            by_owner = ([block for block in blocks if self._owners[block] == rank] for rank in range(holders.size))
            # Wave i has each owner's i-th portion of blocks, which is empty if the owner has no more.
            for wave in zip_longest(*(portions(owned, max_entries) for owned in by_owner), fillvalue=()):
                yield from self._wave(holders, list(chain(*wave)), directions)

    def _wave(self, holders: Holders, blocks: list[MatrixBlock], directions: Directions) -> Iterator[Move]:
        """Sends the gradients of ``blocks`` to their owners, which compute the directions and send their shards back."""
        rows = [self._placements[block].rows for block in blocks]
        cuts = [self._placements[block].cut for block in blocks]
        owners = [self._owners[block] for block in blocks]
        own = [block for block in blocks if not self.is_owned_elsewhere(block)]
        parts = [own_gradient(block.parameter)[own_rows] for block, own_rows in zip(blocks, rows, strict=True)]
        gradients = zip(own, holders.collect(cuts, owners, parts), strict=True)
        computed = dict(directions({block: gradient.view(block.matrices) for block, gradient in gradients}))
        zero = parts[0].new_zeros((), dtype=state_dtype(blocks[0].parameter))
        wholes = [computed.get(block, zero.expand(block.matrices)) for block in own]
        # Only the owner knows whether a block moves. So the same all-to-all carries a flag for each block to each process.
        flags = [zero.new_full((holders.size,), block in computed) for block in own]
        flag_cuts = [holders.cut([holders.size])] * len(blocks)
        # This process gets its shard of each direction, and then each flag. `zero` gives the dtype and the device.
        received = holders.spread(cuts + flag_cuts, owners + owners, wholes + flags, zero)
        for number, block in enumerate(blocks):
            flag = received[len(blocks) + number]
            yield Move(block, shard_of(block.parameter)[rows[number]], direction=received[number], moves=flag[0])

    # --- saved states ------------------------------------------------------------------------------------------------

    def own_part(self, block: MatrixBlock, held: Tensor) -> Tensor:
        """Scatters a state tensor that is laid out as the block, as the block is sharded. Only its owner has ``held``."""
        _, holders, cut, _ = self._placements[block]
        return holders.spread([cut], [self._owners[block]], [] if self.is_owned_elsewhere(block) else [held], held)[0]

    def at_its_owner(self, block: MatrixBlock, part: Tensor) -> Tensor:
        """The reverse of :meth:`own_part`. Other processes get an empty tensor."""
        _, holders, cut, _ = self._placements[block]
        wholes = holders.collect([cut], [self._owners[block]], [part])
        return wholes[0] if wholes else part.new_empty(0)

    def for_saving(self, block: MatrixBlock, held: Tensor, shape: tuple[int, ...]) -> Tensor:
        """Scatters a state tensor of ``shape`` from its owner, and returns a DTensor. ``held`` is empty in other processes."""
        holders = self._placements[block].holders
        assert isinstance(holders, ShardHolders)
        cut = holders.cut(shape)
        [part] = holders.spread([cut], [self._owners[block]], [] if self.is_owned_elsewhere(block) else [held], held)
        return holders.joined(part.clone(), cut)

    def from_saved(self, block: MatrixBlock, saved: Tensor, held: Tensor) -> Tensor:
        """Returns the new value of the state entry ``held`` in this process. ``saved`` may be a DTensor or a whole tensor."""
        division = division_of(saved)
        if division is not None:
            _, cut = division
            wholes = self._placements[block].holders.collect([cut], [self._owners[block]], [shard_of(saved).to(held)])
            return wholes[0] if wholes else held  # only the owner receives it
        return held if self.is_owned_elsewhere(block) else shard_of(saved).to(held, copy=True)
