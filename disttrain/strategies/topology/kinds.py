"""The built-in topologies: static graphs, one-peer and random graphs that change in every round, and base-(k+1) graphs.

An undirected graph gets Metropolis–Hastings weights, w_ij = 1 / (1 + max(d_i, d_j)), where d are degrees: symmetric and doubly
stochastic on any graph. With one peer at a time, workers take the mean of two.

**Base-(k+1) graphs** reach the exact mean after finitely many rounds, for any number of workers, with up to k peers in a round.

Takezawa, Sato, Bao, Niwa and Yamada, "Beyond Exponential Graph: Communication-Efficient Topologies for Decentralized Learning via
Finite-time Convergence", arXiv 2305.11420. Three constructions build on each other:

1. *Hyper-hypercube*, if n's prime factors are all ≤ k + 1: write n = f₁ f₂ ⋯ with the fewest factors ≤ k + 1, number the
   workers in that mixed radix, and let round r take the mean of workers that differ in digit r only.
2. *Simple base graph*, for every n: write n in base k + 1, as Σ a_l (k+1)^(p_l) with digits a_l > 0 at falling positions p_l.
   Each term gives a block V_l of workers, which consists of a_l sub-blocks of (k+1)^(p_l) workers.

   - First, hyper-hypercubes inside all blocks give every worker its block's mean.
   - Then V₁, V₂, … in turn meet the R workers of all later blocks. Each of the R workers gets a peer of its own in every
     sub-block of V_l, with the weight ρ/a_l, where ρ = |V_l| / (|V_l| + R). Now the mean of each sub-block is the mean of all n,
     although its workers differ. The same holds for the R workers. The workers of V_l that met nobody average among themselves.
   - Last, hyper-hypercubes inside the sub-blocks, which a block begins as soon as it has met the others.

   For k = 1, n = 5: two rounds on {0, 1, 2, 3}; then 4 meets 3 with weight 4/5, beside the pair (0, 1); two more on {0, 1, 2, 3}.
3. *Base graph*: with n = q·r, where q holds all prime factors ≤ k + 1: simple base graphs inside q blocks of r, then
   hyper-hypercubes across the blocks. The shorter one of 2 and 3 is taken.

Blocks that finish early repeat their rounds, which changes no mean. At n = 2^p and k = 1 this is the one-peer hypercube.
"""

import math
from collections.abc import Sequence
from functools import cache
from typing import Literal, TypeAlias

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from disttrain.core import random
from disttrain.strategies.topology.base import (
    Ints,
    Links,
    Mixing,
    Periodic,
    Topology,
    TopologyConfig,
    both_ways,
    together,
    topologies,
    unreachable,
)


def metropolis(name: str, n: int, pairs: Ints) -> Topology:
    """Returns the undirected graph of ``pairs [m, 2]``, with Metropolis–Hastings weights. Drops duplicates and self-loops."""
    low = pairs.min(1, initial=n)
    high = pairs.max(1, initial=0)
    numbers = np.unique((low * n + high)[low != high])  # np.unique(pairs, axis=0) is 50 times slower
    pairs = np.stack(np.divmod(numbers, n), 1)
    degrees = np.bincount(pairs.ravel(), minlength=n)
    return Periodic(name, n, both_ways(pairs, 1 / (1 + degrees[pairs].max(1, initial=0))))


@topologies.register
class RingConfig(TopologyConfig):
    """Each worker and its two neighbours: the least traffic per link, and the slowest to mix."""

    name: Literal["ring"] = "ring"

    def build(self, size: int, seed: int = 0) -> Topology:
        workers = np.arange(size)
        return metropolis(self.name, size, np.stack([workers, np.roll(workers, -1)], 1))


@topologies.register
class TorusConfig(TopologyConfig):
    """A grid whose borders meet, as near to a square as the number of workers allows."""

    name: Literal["torus"] = "torus"

    def build(self, size: int, seed: int = 0) -> Topology:
        rows = max(side for side in range(1, math.isqrt(size) + 1) if size % side == 0)
        if rows == 1 and size > 1:
            raise ValueError(f"a torus needs two sides of at least 2, and {size} workers have none: use a ring, or base_graph")
        grid = np.arange(size).reshape(rows, -1)
        edges = [np.stack([grid, np.roll(grid, -1, axis)], -1).reshape(-1, 2) for axis in (0, 1)]
        return metropolis(self.name, size, np.concatenate(edges))


@topologies.register
class HypercubeConfig(TopologyConfig):
    """Each worker and those whose number differs in one bit, all in every round; for powers of two."""

    name: Literal["hypercube"] = "hypercube"

    def build(self, size: int, seed: int = 0) -> Topology:
        workers = np.arange(size)
        bits = (size - 1).bit_length()
        if size != 2**bits:
            raise ValueError(f"hypercube needs a power of two of workers, got {size}: use base_graph, which fits every number")
        peers = workers ^ (1 << np.arange(bits))[:, None]
        return metropolis(self.name, size, np.stack([np.tile(workers, bits), peers.ravel()], 1))


@topologies.register
class StarConfig(TopologyConfig):
    """Worker 0 linked to everybody else."""

    name: Literal["star"] = "star"

    def build(self, size: int, seed: int = 0) -> Topology:
        return metropolis(self.name, size, np.stack([np.zeros(size, np.int64), np.arange(size)], 1))


@topologies.register
class CompleteConfig(TopologyConfig):
    """Everybody linked to everybody: the mean of an all-reduce, for as many messages as there are peers."""

    name: Literal["complete"] = "complete"

    def build(self, size: int, seed: int = 0) -> Topology:
        return metropolis(self.name, size, np.stack(np.triu_indices(size, 1), 1))


@topologies.register
class ExponentialConfig(TopologyConfig):
    """Peers at distances 1, 2, 4, …, all in every round."""

    name: Literal["exponential"] = "exponential"

    def build(self, size: int, seed: int = 0) -> Topology:
        """Ying et al., "Exponential Graph is Provably Efficient for Decentralized Deep Training", arXiv 2110.13363."""
        degree = (size - 1).bit_length()
        senders = (np.arange(size)[:, None] + 2 ** np.arange(degree)) % size
        weights = np.full(senders.size, 1 / (degree + 1))
        return Periodic(self.name, size, Links(np.arange(size).repeat(degree), senders.ravel(), weights))


@topologies.register
class EdgesConfig(TopologyConfig):
    """Any connected graph, with Metropolis–Hastings weights."""

    name: Literal["edges"] = "edges"
    edges: list[list[int]]
    """Pairs of workers, numbered from 0."""

    def build(self, size: int, seed: int = 0) -> Topology:
        for pair in self.edges:
            if len(pair) != 2 or pair[0] == pair[1] or not all(0 <= end < size for end in pair):
                raise ValueError(f"an edge must be a pair of two different workers, 0 to {size - 1}, got {pair}")
        edges = np.array(self.edges, np.int64).reshape(-1, 2)
        others = unreachable(size, edges)
        if others:
            raise ValueError(f"these edges leave worker {others[0]} without any path to worker 0: join them, or use base_graph")
        return metropolis(self.name, size, edges)


@topologies.register
class OnePeerExponentialConfig(TopologyConfig):
    """Peers at distances 1, 2, 4, …, one in each round; exact for powers of two only."""

    name: Literal["one_peer_exponential"] = "one_peer_exponential"

    def build(self, size: int, seed: int = 0) -> Topology:
        """For a power of two, a period gives the exact mean. For 6, 12 or 24 workers, a fifth of the disagreement is left.

        That is ‖P − J‖₂ = 0.21, where P is the product of a period's matrices, and J the matrix that takes the mean.
        """
        workers = np.arange(size)
        halves = np.full(size, 0.5)
        rounds = (Links(workers, (workers + 2**bit) % size, halves) for bit in range((size - 1).bit_length()))
        return Periodic(self.name, size, *rounds)


@topologies.register
class RandomMatchingConfig(TopologyConfig):
    """Pairs drawn anew in each round, from the run's seed."""

    name: Literal["random_matching"] = "random_matching"

    def build(self, size: int, seed: int = 0) -> Topology:
        return RandomMatching(self.name, size, seed)


class RandomMatching(Topology):
    """Pairs that depend on seed and round alone; all matchings are equally likely. One worker is idle if their number is odd."""

    def round(self, t: int) -> Mixing:
        key = torch.tensor(random.key(self.seed, random.Stream.TOPOLOGY, t), device="cpu")
        order = random.bits(key, self.size).argsort(stable=True).numpy()
        return Mixing.of(self.size, both_ways(order[: self.size // 2 * 2].reshape(-1, 2), 0.5))


@topologies.register
class RandomPushConfig(TopologyConfig):
    """Everybody pushes to some others, drawn anew in each round, from the run's seed; for strategies that carry weights along."""

    name: Literal["random_push"] = "random_push"
    k: int = Field(3, ge=1)
    """The number of others that a worker pushes to. With 1 or 2, weights become small, and steps, which are divided by them,
    large."""

    def build(self, size: int, seed: int = 0) -> Topology:
        return RandomPush(self.name, size, self.k, seed)


class RandomPush(Topology):
    """Rounds whose matrices' columns sum to 1, but not their rows: some workers receive from many, and some from nobody.

    In each round every worker keeps 1/(k + 1) of itself, and pushes as much to each of k others that it draws.
    This needs push-sum (`strategies/gossip/gradient_push.py`). Weights here and in the config are push-sum's, not a link's.

    The draw is that of "Epidemic Learning: Boosting Decentralized Learning with Randomized Communication" (arXiv 2310.01972), in
    which receivers take the plain mean of their messages. With small k many receive nothing for some rounds, and what they keep
    dwindles: among 32 workers weights are below 1/20 in a hundredth of all rounds with k = 1, and below 1/10 with k = 2.
    """

    def __init__(self, name: str, size: int, k: int, seed: int) -> None:
        super().__init__(name, size, seed)
        self.k = min(k, size - 1)

    def round(self, t: int) -> Mixing:
        workers = torch.arange(self.size, device="cpu")
        others = drawn(random.key(self.seed, random.Stream.TOPOLOGY, t, workers), self.k, self.size - 1)
        receivers = others + (others >= workers[:, None])  # skips each worker's own number
        senders = np.arange(self.size).repeat(self.k)
        weights = np.full(self.size * self.k, 1 / (1 + self.k))
        return Mixing.of(self.size, Links(receivers.flatten().numpy(), senders, weights))


def drawn(keys: Tensor, k: int, m: int) -> Tensor:
    """Draws k different numbers below m for each of the ``keys [n]``: int64 ``[n, k]``. All sets are equally likely.

    R. W. Floyd's algorithm (Bentley, "Programming pearls: a sample of brilliance", 1987): k draws, and no list of all m.
    """
    draws = random.bits(keys, k)
    chosen = torch.empty(len(keys), k, dtype=torch.int64, device="cpu")
    for index, last in enumerate(range(m - k, m)):
        one = draws[:, index] % (last + 1)
        taken = (chosen[:, :index] == one[:, None]).any(1)
        chosen[:, index] = torch.where(taken, last, one)
    return chosen


Rounds: TypeAlias = list[Links]


def composed_rounds(workers: Ints, k: int) -> Rounds:
    """Construction 3: simple base graphs in the rows of a ``[q, r]`` grid of workers, then hyper-hypercubes in its columns."""
    blocks = workers.reshape(smooth_part(len(workers), k + 1), -1)
    inside = side_by_side([simple_base_rounds(block, k) for block in blocks])
    return inside + side_by_side([hyper_hypercube_rounds(column, k) for column in blocks.T])


def simple_base_rounds(workers: Ints, k: int) -> Rounds:
    """Construction 2 of the module's docstring: the simple base graph."""
    if smooth_part(len(workers), k + 1) == len(workers):
        return hyper_hypercube_rounds(workers, k)
    blocks = blocks_by_digit(workers, k + 1)
    first = side_by_side([hyper_hypercube_rounds(block.ravel(), k) for block in blocks])
    last = [side_by_side([hyper_hypercube_rounds(part, k) for part in block]) for block in blocks]  # by block, inside sub-blocks
    return first + [_meeting_round(blocks, last, t, k) for t in range(1 + len(last[0]))]


def _meeting_round(blocks: Sequence[Ints], last: Sequence[Rounds], t: int, k: int) -> Links:
    """Block t meets all later blocks, while blocks before it do their ``last`` rounds; the final block has nobody to meet."""
    parts = []
    for index, block in enumerate(blocks[: t + 1]):
        is_final = index == len(blocks) - 1
        if index == t and not is_final:
            parts.append(meeting(block, np.concatenate([later.ravel() for later in blocks[t + 1 :]]), k))
        elif last[index]:
            # A block begins its last rounds one round after its meeting. The final block meets nobody, so it begins at once.
            begins_at = index if is_final else index + 1
            parts.append(last[index][(t - begins_at) % len(last[index])])
    return together(parts)


def meeting(block: Ints, later: Ints, k: int) -> Links:
    """Returns the round of construction 2 in which a ``block [a, s]``, of a sub-blocks, meets the R < s ``later`` workers.

    Each later worker gets a peer of its own in every sub-block. The block's other workers average in groups of up to k + 1.
    """
    a = len(block)
    num_later = len(later)
    rho = block.size / (block.size + num_later)
    peers = block[:, -num_later:]
    rest = block[:, :-num_later].ravel()
    pairs = np.stack([np.tile(later, a), peers.ravel()], 1)
    in_full_groups = len(rest) // (k + 1) * (k + 1)
    groups = [rest[:in_full_groups].reshape(-1, k + 1), rest[None, in_full_groups:]]
    return together([both_ways(pairs, rho / a), *(means(group) for group in groups if group.size)])


def hyper_hypercube_rounds(workers: Ints, k: int) -> Rounds:
    """Construction 1 of the module's docstring: the hyper-hypercube. One worker needs no rounds."""
    factors = fewest_factors(len(workers), k + 1)
    assert factors is not None, "callers give a number whose prime factors are at most k + 1"
    grid = workers.reshape(factors)
    return [means(np.moveaxis(grid, axis, -1).reshape(-1, factors[axis])) for axis in reversed(range(len(factors)))]


def means(groups: Ints) -> Links:
    """Returns the links by which the workers in each row of ``groups [g, f]`` take their mean."""
    one, other = np.triu_indices(groups.shape[1], 1)
    pairs = np.stack([groups[:, one].ravel(), groups[:, other].ravel()], 1)
    return both_ways(pairs, 1 / groups.shape[1])


def side_by_side(sequences: Sequence[Rounds]) -> Rounds:
    """Merges the rounds of disjoint sets of workers. Shorter sequences repeat until the longest one ends."""
    longest = max(len(sequence) for sequence in sequences)
    return [together(rounds[t % len(rounds)] for rounds in sequences if rounds) for t in range(longest)]


def blocks_by_digit(workers: Ints, base: int) -> list[Ints]:
    """Cuts the workers by the digits of their number: ``[a, base^p]`` for each digit a > 0 at position p, from the left."""
    blocks = []
    start = 0
    for position in reversed(range(len(workers).bit_length())):
        digit = len(workers) // base**position % base
        if digit:
            blocks.append(workers[start : start + digit * base**position].reshape(digit, -1))
            start += digit * base**position
    return blocks


def smooth_part(n: int, most: int) -> int:
    """The largest divisor of n whose prime factors are all at most ``most``."""
    part = 1
    for factor in range(2, min(most, n) + 1):
        while n % factor == 0:
            n //= factor
            part *= factor
    return part


@cache
def fewest_factors(n: int, most: int) -> tuple[int, ...] | None:
    """The fewest factors in 2 … ``most`` whose product is n, largest first; None if there are none."""
    if n == 1:
        return ()
    best: tuple[int, ...] | None = None
    for factor in range(min(most, n), 1, -1):
        others = fewest_factors(n // factor, factor) if n % factor == 0 else None
        if others is not None and (best is None or 1 + len(others) < len(best)):
            best = (factor, *others)
    return best


@topologies.register
class BaseGraphConfig(TopologyConfig):
    """The exact mean after finitely many rounds, for every number of workers."""

    name: Literal["base_graph"] = "base_graph"
    k: int = Field(1, ge=1)
    """The largest number of peers in one round; more peers make fewer rounds."""

    def build(self, size: int, seed: int = 0) -> Topology:
        """Returns a topology whose period has at most 2 log_(k+1) n + 2 rounds."""
        workers = np.arange(size)
        rounds = min(simple_base_rounds(workers, self.k), composed_rounds(workers, self.k), key=len)
        return Periodic(self.name, size, *rounds)
