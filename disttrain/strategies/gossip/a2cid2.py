"""A²CiD²: pairs of neighbours average their models, with a momentum that carries agreement across a badly connected graph.

"A²CiD²: Accelerating Asynchronous Communication in Decentralized Deep Learning" (arXiv 2306.08289). Every worker has two copies
of its parameters, x and x̃. Both take the optimizer's step. In between they approach each other, x' = η (x̃ − x) and
x̃' = η (x − x̃). When i meets j, both copies move along x_j − x_i, x by 1/2 and x̃ by α̃. We store v = x̃ − x instead of x̃. The
optimizer's step then cancels out, and a round is

    x_i ← x_i + (1 − e^(−2η)) v_i / 2     v_i ← e^(−2η) v_i                           the copies approach each other
    x_i ← x_i + (x_j − x_i) / 2           v_i ← v_i + (α̃ − 1/2) (x_j − x_i)           if i meets j

The sum of all v is 0, so the mean over workers is preserved. With λ_ij the probability that i and j meet in a round, e_i the unit
vectors, and Λ = Σ λ_ij (e_i − e_j)(e_i − e_j)ᵀ, the paper's constants are

    χ₁ = 1 / λ₂(Λ)    χ₂ = max (e_i − e_j)ᵀ Λ⁺ (e_i − e_j) / 2    η = 1 / (2 √(χ₁ χ₂))    α̃ = √(χ₁ / χ₂) / 2

Workers agree after some √(χ₁ χ₂) rounds, instead of χ₁. If everybody is linked to everybody, χ₁ = χ₂, and v stays 0.

One deviation from the paper: pairs do not meet at random times, but in rounds, and the pairs of a round are drawn from the run's
seed. So nobody has to arrange them, and a run can be repeated.
"""

import math
from typing import ClassVar, Literal

import numpy as np
import torch
from torch import Tensor

from disttrain.core import random
from disttrain.core.parameters import Layout
from disttrain.strategies.base import strategies
from disttrain.strategies.gossip.communication import pair_numbers
from disttrain.strategies.gossip.engine import Gossip, GossipConfig
from disttrain.strategies.topology import Mixing, RingConfig, Topology, TopologyConfig
from disttrain.strategies.topology.base import Floats
from disttrain.worlds.world import World


class Meetings(Topology):
    """Pairs of neighbours in a graph, drawn anew in each round.

    Every link draws a number, and every worker picks its link with the smallest. Two workers that pick each other meet.
    """

    symmetric = True

    def __init__(self, graph: Topology, seed: int) -> None:
        super().__init__(graph.name, graph.size)
        self.graph = graph.round(0)
        self.seed = seed

    def round(self, t: int) -> Mixing:
        themselves = torch.arange(self.size, device="cpu")[:, None]
        senders = self.graph.senders
        draws = random.uniform(random.key(self.seed, random.Stream.TOPOLOGY, t, pair_numbers(self.graph)), 1)[..., 0]
        indices = draws.where(senders != themselves, 1.0).argmin(1, keepdim=True)  # rows are padded with the worker itself
        picked = senders.gather(1, indices)
        mutual = (picked[picked[:, 0]] == themselves) & (picked != themselves)
        return Mixing(torch.where(mutual, picked, themselves), mutual.double() / 2)


def chances(graph: Mixing) -> Floats:
    """Returns the probabilities ``[n, n]`` that two workers meet in a round.

    Two workers meet if their link has the smallest draw of all m links at its two ends. That has the probability 1 / m.
    """
    linked = graph.matrix() > 0
    np.fill_diagonal(linked, False)
    degrees = linked.sum(1)
    return linked / np.maximum(1, degrees[:, None] + degrees - 1)


def chis(rates: Floats) -> tuple[float, float]:
    """Returns χ₁ and χ₂ if workers i and j meet ``rates[i, j]`` times in a unit of time."""
    if len(rates) == 1:
        return 1.0, 1.0
    values, vectors = np.linalg.eigh(np.diag(rates.sum(1)) - rates)
    points = vectors[:, 1:] / np.sqrt(values[1:])  # their squared distances are (e_i − e_j)ᵀ Λ⁺ (e_i − e_j)
    one, other = np.nonzero(np.triu(rates))
    return float(1 / values[1]), float(np.square(points[one] - points[other]).sum(1).max() / 2)


class A2CiD2(Gossip):
    """The strategy ``a2cid2``. The base class's ``after_step`` calls :meth:`combine` in the rounds in which pairs meet."""

    states = ("momentum",)

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self._momentum = torch.zeros_like(x)  # v
        graph = self.config.topology.build(world.size).round(0)
        chi1, chi2 = chis(chances(graph))
        self.eta = 1 / (2 * math.sqrt(chi1 * chi2))
        self.alpha = math.sqrt(chi1 / chi2) / 2  # α̃

    def build_topology(self, size: int) -> Topology:
        graph = super().build_topology(size)
        return graph if size == 1 else Meetings(graph, self.seed)

    def after_step(self) -> None:
        """Lets x and x̃ approach each other for a round's time, which is shorter if pairs meet more rarely. Then pairs meet."""
        ended = self.steps + 1
        if ended % self.period == 0:
            decay = math.exp(-2 * self.eta * self._schedule.rate(ended))
            with self.world.part.live():
                self.x += self._momentum * ((1 - decay) / 2)
            self._momentum *= decay
        super().after_step()

    def combine(self, mixing: Mixing) -> None:
        flow = self.land(self.start(mixing, self.x))  # exchanges x, and waits for (x_j − x_i) / 2
        self.x += flow
        self._momentum += flow.mul_(2 * self.alpha - 1)

    @property
    def description(self) -> str:
        return f"{super().description}; pairs are drawn, and agree {2 * self.alpha:.3g} times as fast as without momentum"


@strategies.register
class A2CiD2Config(GossipConfig):
    """Gossip on a badly connected graph: pairs of neighbours average their models, with momentum (arXiv 2306.08289)."""

    name: Literal["a2cid2"] = "a2cid2"
    runs: ClassVar = A2CiD2
    fixed_peers: ClassVar[bool] = True
    supports_sharding: ClassVar[bool] = True
    why_not_elastic: ClassVar[str] = "the workers' momenta must add up to zero"
    topology: TopologyConfig = RingConfig()
    """The graph whose neighbours may meet. A worker meets one of them in a round, or nobody."""

    def check_world(self, world_size: int) -> None:
        super().check_world(world_size)
        if not self.topology.build(world_size).symmetric:
            raise ValueError(f"a2cid2 needs links in both directions, and {self.topology.name} is one-way: use a ring")
