"""Divides the matrices of Muon, SOAP and COSMOS among the workers of a host: the setting ``optimizer.sharding``.

Under data parallelism every worker has the same gradients, and would do the same work. So each ``MatrixBlock`` gets an owner in
each host: the worker that keeps its state and computes its direction. Every host repeats that work, because the directions would
cost the slow link many times what compressed gradients do. The owners depend only on the blocks' order and costs, and on the
host's size.

The host gathers the directions in waves of a few blocks from each worker, so that nobody holds them all. They are rounded to the
dtype in which they are sent. The owner applies the rounded values too, even if it is alone in its host. So all replicas stay
equal.

``MatrixOptimizer.shard`` sets this up. Parameters that FSDP has sharded are another case: see ``sharded_matrices.py``.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import zip_longest
from math import prod
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.optim.matrices import MatrixBlock, WireDtype, assign_owners, portions
from disttrain.worlds.stacked_world import StackedWorld
from disttrain.worlds.world import World

WAVE_ENTRIES = 2**24
"""The maximum number of entries that a worker sends in one wave, unless the largest block has more."""
LEAST_SAVED_COST = 1e12
"""Dividing pays only if it saves a worker this much of ``MatrixOptimizer.cost``. For Newton–Schulz, that is 10 TFLOP a step."""
LEAST_COST_PER_ENTRY = 2500
"""Below this cost, an entry is computed about as fast as it is sent. Newton–Schulz has it if the shorter side is some 1,000."""

Wave = Sequence[Sequence[MatrixBlock]]
"""The blocks that each worker of a host sends in one message."""


class Gathered(NamedTuple):
    """The directions of one wave."""

    directions: list[tuple[MatrixBlock, Tensor, int]]
    """Each block, its flat direction, and its index in ``flags``."""
    flags: Tensor
    """1 where a block moves in this step, else 0. They stay a tensor, so that the host need not wait for a GPU."""


class OwnDirections:
    """Hands out a worker's directions block by block, and computes them only when a wave needs them, to save memory.

    ``stepped`` are its blocks that have a gradient. ``moves`` lazily yields their directions, maybe in another order.
    """

    def __init__(self, stepped: Iterable[MatrixBlock], moves: Iterator[tuple[MatrixBlock, Tensor]]) -> None:
        self._stepped = set(stepped)
        self._moves = moves
        self._ready: dict[MatrixBlock, Tensor] = {}

    def pop(self, block: MatrixBlock) -> Tensor | None:
        """Returns a block's direction; None if it does not move."""
        if block in self._stepped and block not in self._ready:
            for computed, direction in self._moves:  # goes on where the last call has stopped
                self._ready[computed] = direction
                if block in self._ready:
                    break
        return self._ready.pop(block, None)


class HostSharding:
    """Gives each block an owner in each host of ``world``, by the ``costs`` of the blocks' steps. All workers must create it.

    With ``across_hosts``, all workers of ``world`` count as one host.

    Attributes:
        host: the workers among which this one's blocks are divided.
        owners: the owner of each block, by its rank in ``host``.
        own: this worker's blocks, in the order in which the waves need their directions.
        has_peers: whether other hosts have owners of the same blocks.
        may_stack: whether blocks may be computed together. The last bits of a product depend on the size of its stack, and
            unequal hosts would have other stacks.
    """

    def __init__(self, world: World, costs: Mapping[MatrixBlock, float], dtype: WireDtype, across_hosts: bool = False) -> None:
        hosts = [list(range(world.size))] if across_hosts else _ranks_by_host(world)
        self.host = _own_host(world, hosts)
        self.has_peers = len(hosts) > 1
        self.may_stack = len({len(ranks) for ranks in hosts}) == 1
        self._dtype = getattr(torch, dtype)
        assigned = assign_owners(costs, self.host.size)
        self.owners = {block: assigned[block] for block in costs}
        # Workers wait for each other in every wave, so all begin with their largest matrices.
        by_size = sorted(costs, key=lambda block: (-prod(block.matrix_shape), block.matrix_shape[0]))
        by_owner = [[block for block in by_size if assigned[block] == rank] for rank in range(self.host.size)]
        self.own = by_owner[self.host.rank]
        max_entries = max(WAVE_ENTRIES, *(prod(block.shape) for block in costs))
        # Wave i has each worker's i-th portion of blocks, which is empty if the worker has no more.
        self.waves: list[Wave] = list(zip_longest(*(portions(owned, max_entries) for owned in by_owner), fillvalue=()))

    @property
    def description(self) -> str:
        """Says how the matrices are divided, for the lines at a run's start."""
        if self.host.size == 1:
            return "this worker has no other in its host, and so computes all of the optimizer's matrices"
        inside = " of this host; no update leaves it" if self.has_peers else ""
        return f"the optimizer's matrices are divided among {self.host.size} workers{inside}"

    def owns(self, block: MatrixBlock) -> bool:
        return self.owners[block] == self.host.rank

    def gather(self, wave: Wave, own: OwnDirections) -> Gathered:
        """Returns all directions of a wave. That of a block that does not move is zero; its owner decides for all workers."""
        num_flags = max(map(len, wave))
        rows = self.host.gather(self._row(wave, num_flags, own)[None])[0]
        directions = []
        for rank, blocks in enumerate(wave):
            for number, (block, direction) in enumerate(_views_in(rows[rank, num_flags:], blocks)):
                directions.append((block, direction, rank * num_flags + number))
        return Gathered(directions, rows[:, :num_flags].flatten())

    def _row(self, wave: Wave, num_flags: int, own: OwnDirections) -> Tensor:
        """Returns this worker's message: a flag for each of its blocks, and then their directions."""
        num_entries = max(sum(prod(block.shape) for block in blocks) for blocks in wave)
        device = next(iter(self.owners)).parameter.device
        row = torch.zeros(num_flags + num_entries, dtype=self._dtype, device=device)
        row[:num_flags].fill_(1)  # `= 1` would copy the number from the host, and wait
        for number, (block, view) in enumerate(_views_in(row[num_flags:], wave[self.host.rank])):
            direction = own.pop(block)
            if direction is None:
                row[number].fill_(0)
            else:
                view.view(block.matrices).copy_(direction)
        return row


def _views_in(row: Tensor, blocks: Sequence[MatrixBlock]) -> Iterator[tuple[MatrixBlock, Tensor]]:
    """Yields each block with the view of a message's ``row`` that holds its direction."""
    start = 0
    for block in blocks:
        stop = start + prod(block.shape)
        yield block, row[start:stop]
        start = stop


def _ranks_by_host(world: World) -> list[list[int]]:
    numbers = world.hosts.numbers or (0,) * world.size  # each worker's host; unknown hosts count as one
    return [[rank for rank, number in enumerate(numbers) if number == host] for host in dict.fromkeys(numbers)]


def _own_host(world: World, hosts: Sequence[Sequence[int]]) -> World:
    """Creates a lane (a process group) for each host of several workers, and returns the world of this worker's host."""
    if len(hosts) == 1:
        return world
    own: World = StackedWorld(1)  # a world of one, if this worker is alone in its host
    for ranks in hosts:
        if len(ranks) > 1:
            lane = world.lane(f"matrices inside {ranks[0]}", ranks, in_step=True)
            if world.rank in ranks:
                own = lane
    return own


def would_pay(world: World, costs: Mapping[MatrixBlock, float]) -> bool:
    """Returns whether dividing these blocks would clearly shorten a step on GPUs. All hosts wait for the smallest one."""
    if not costs:
        return False
    loads = [0.0] * min(map(len, _ranks_by_host(world)))
    assign_owners(costs, len(loads), loads)  # fills in `loads`
    num_entries = sum(prod(block.shape) for block in costs)
    saved_cost = sum(loads) - max(loads)
    return saved_cost >= LEAST_SAVED_COST and sum(loads) >= LEAST_COST_PER_ENTRY * num_entries
