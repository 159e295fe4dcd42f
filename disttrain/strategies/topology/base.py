"""The interface of a topology: a pure function from a round's number to its mixing, the same on every worker.

**A mixing round** says who receives from whom, and with what weight. Worker i moves towards what its k peers sent,

    x_i ← x_i + Σ_k w_ik (x_k − x_i),

which is row i of ``x ← W x``, where W_ij = w_ij and W_ii = 1 − Σ_k w_ik. If W is symmetric, both ends of a link add opposite
amounts, so the sum over all workers is kept even if one end adds its amount later than the other. Training uses arrays with one
entry per link. The dense W, ``[n, n]``, is for inspection only.

**A topology** needs no process group and keeps no state, so it can be drawn, checked and simulated anywhere. A subclass defines
:meth:`Topology.round`; everything else is derived from it.

Every round's matrix W is doubly stochastic: nonnegative, with rows that sum to 1 (equal models stay equal) and columns that sum
to 1 (the mean over the workers is kept). One-way topologies may have only the columns, see :attr:`Topology.doubly_stochastic`.

With J = 11ᵀ/n, which takes the mean, one round leaves ‖Wx − x̄‖ ≤ ‖W − J‖₂ ‖x − x̄‖ of the distance to consensus. The spectral gap
is 1 − ‖W − J‖₂: at 1 a single round gives the mean, at 0 some x makes no progress.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple, Self, TypeAlias

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from disttrain.core.component import ComponentConfig, Registry
from disttrain.worlds.world import MixingRound

Ints: TypeAlias = NDArray[np.int64]
Floats: TypeAlias = NDArray[np.float64]


class Links(NamedTuple):
    """One-way links, with an entry for each in all three arrays: ``receivers`` give ``weights`` to what ``senders`` sent."""

    receivers: Ints
    senders: Ints
    weights: Floats


def both_ways(pairs: Ints, weights: float | Floats) -> Links:
    """Returns links in both directions for ``pairs [m, 2]``, each given once; ``weights`` is ``[m]``, or one number for all."""
    forth = pairs[:, 0]
    back = pairs[:, 1]
    once = np.broadcast_to(np.asarray(weights, dtype=np.float64), len(pairs))
    return Links(np.concatenate([forth, back]), np.concatenate([back, forth]), np.concatenate([once, once]))


def unreachable(size: int, pairs: Ints) -> list[int]:
    """Returns the workers without a path to worker 0 in the undirected graph of ``pairs [m, 2]``, in ascending order."""
    neighbours: list[set[int]] = [set() for _ in range(size)]
    for one, other in pairs.tolist():
        neighbours[one].add(other)
        neighbours[other].add(one)
    reached = {0}
    to_visit = [0]
    while to_visit:
        new = neighbours[to_visit.pop()] - reached
        reached.update(new)
        to_visit.extend(new)
    return [worker for worker in range(size) if worker not in reached]


def together(parts: Iterable[Links]) -> Links:
    """Concatenates sets of links. There may be none."""
    none = Links(np.empty(0, np.int64), np.empty(0, np.int64), np.empty(0))
    receivers, senders, weights = zip(none, *parts, strict=True)
    return Links(np.concatenate(receivers), np.concatenate(senders), np.concatenate(weights))


@dataclass(frozen=True, eq=False)
class Mixing(MixingRound):
    """A round for ``World.exchange``, with the weight that each worker gives to each message that it receives."""

    weights: Tensor
    """float64 ``[size, k]``: the weight that worker i gives to each of its ``senders``; 0 for itself."""

    @classmethod
    def of(cls, size: int, links: Links) -> Self:
        """Builds the round of ``size`` workers from different links; a worker's senders are in ascending order."""
        order = np.lexsort((links.senders, links.receivers))
        receivers = links.receivers[order]
        sent_by = links.senders[order]
        link_weights = links.weights[order]
        num_senders = np.bincount(receivers, minlength=size)
        k = int(np.max(num_senders))
        first_links = np.cumsum(num_senders) - num_senders  # where each receiver's links begin
        columns = np.arange(len(receivers)) - np.repeat(first_links, num_senders)
        # A worker with fewer than k senders fills its row with itself, at weight 0.
        senders = np.arange(size).repeat(k).reshape(size, k)
        weights = np.zeros((size, k))
        senders[receivers, columns] = sent_by
        weights[receivers, columns] = link_weights
        return cls(torch.from_numpy(senders), torch.from_numpy(weights))

    @property
    def size(self) -> int:
        return len(self.senders)

    @property
    def links(self) -> Links:
        senders = self.senders.numpy()
        receivers = np.arange(self.size).repeat(senders.shape[1]).reshape(senders.shape)
        real = senders != receivers
        return Links(receivers[real], senders[real], self.weights.numpy()[real])

    @property
    def degree(self) -> int:
        """The largest number of peers that a worker receives from."""
        return int(np.max(np.bincount(self.links.receivers, minlength=self.size)))

    @property
    def is_symmetric(self) -> bool:
        """Whether both ends of every link give each other bitwise the same weight."""
        receivers, senders, weights = self.links
        # Compares the sorted list of links with the sorted list of the reversed links.
        forth = np.lexsort((senders, receivers))
        back = np.lexsort((receivers, senders))
        pairs = (receivers, senders), (senders, receivers), (weights, weights)
        return all(np.array_equal(one[forth], other[back]) for one, other in pairs)

    @property
    def kept(self) -> Floats:
        """The share that worker j keeps if weights are what senders give away: 1 − Σ_i w_ij, float64 ``[size]``."""
        _, senders, weights = self.links
        given: Floats = np.bincount(senders, weights, minlength=self.size).astype(np.float64)
        return 1 - given

    @property
    def is_doubly_stochastic(self) -> bool:
        """Whether W's columns sum to 1 like its rows, so that the mean over workers does not change."""
        received = self.weights.numpy().sum(1)
        return bool(np.abs(1 - received - self.kept).max(initial=0) <= 1e-12)

    def only(self, kept: Tensor) -> "Mixing":
        """Returns the round with only the links in ``kept [size, k]``. The weight of a cut link returns to whoever gave it."""
        themselves = torch.arange(self.size, device="cpu")[:, None]
        return Mixing(torch.where(kept, self.senders, themselves), torch.where(kept, self.weights, 0.0))

    def matrix(self) -> Floats:
        """Returns W, float64 ``[size, size]``, whose columns sum to 1. Row i has the weights that worker i gives to all."""
        receivers, senders, weights = self.links
        W = np.diag(self.kept)
        W[receivers, senders] = weights
        return W


class Topology:
    """A sequence of mixing rounds for ``size`` workers. A subclass defines :meth:`round`."""

    period: int | None = None
    """The number of rounds after which they repeat; None: every round is drawn."""

    def __init__(self, name: str, size: int, seed: int = 0) -> None:
        self.name = name
        self.size = size
        self.seed = seed

    def round(self, t: int) -> Mixing:
        raise NotImplementedError(f"{type(self).__name__} must define round()")

    @property
    def fan_out(self) -> int:
        """The largest number of peers that a worker sends to in one round."""
        return max(int(np.max(np.bincount(mixing.links.senders, minlength=self.size))) for mixing in self._typical)

    @cached_property
    def symmetric(self) -> bool:
        """Whether in every round a worker sends to the peers that it receives from, with the same weights."""
        return all(mixing.is_symmetric for mixing in self._typical)

    @property
    def doubly_stochastic(self) -> bool:
        """Whether in every round both rows and columns sum to 1."""
        return all(mixing.is_doubly_stochastic for mixing in self._typical)

    @property
    def _typical(self) -> list[Mixing]:
        """The rounds by which a topology is judged: one period, or 16 random ones, which are hardly all symmetric by chance."""
        return [self.round(t) for t in range(self.period or 16)]


class Periodic(Topology):
    """A topology whose rounds are given, and repeat; without any rounds, no worker ever sends."""

    def __init__(self, name: str, size: int, *rounds: Links) -> None:
        super().__init__(name, size)
        if not rounds:
            rounds = (together([]),)  # one round without links
        self.rounds = [Mixing.of(size, links) for links in rounds]
        self.period = len(self.rounds)

    def round(self, t: int) -> Mixing:
        return self.rounds[t % len(self.rounds)]


def check_keeps_mean(topology: Topology) -> None:
    if not topology.doubly_stochastic:
        raise ValueError(f"{topology.name} loses the workers' mean: use base_graph, or strategy.name=stochastic_gradient_push")


class TopologyConfig(ComponentConfig):
    def build(self, size: int, seed: int = 0) -> Topology:
        """Returns the topology, or raises ValueError if there is none for this number of workers.

        Args:
            size: the number of workers.
            seed: the run's seed, for topologies that draw their rounds at random.
        """
        raise NotImplementedError(f"{type(self).__name__} must define build()")


topologies = Registry(TopologyConfig, "topology")
