"""NoLoCo: DiLoCo's outer momentum without an all-reduce; each worker uses the anchors and deltas of the round's peers instead.

"NoLoCo: No-all-reduce Low Communication Training Method for Large Models" (arXiv 2506.10911). After H local steps from its anchor
φ to x, with the mixing W[v] = Σ_j W_ij v_j (in the paper the mean with one random peer, so take ``random_matching``):

    d ← α d + β W[x − φ] + γ (W[φ] − φ)        φ ← φ + d        x ← φ

α, β, γ are ``outer_momentum``, ``outer_lr`` and ``pull``. The last term keeps the anchors together. In a round without a
peer W is the identity.
"""

from typing import ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from disttrain.core.parameters import Layout
from disttrain.strategies.base import strategies
from disttrain.strategies.gossip.engine import Gossip, GossipConfig
from disttrain.strategies.topology import RandomMatchingConfig, TopologyConfig
from disttrain.worlds.world import World


class NoLoCo(Gossip):
    config: "NoLoCoConfig"
    vectors_sent = 2  # the anchor and the delta
    states = ("anchor", "momentum")

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self._anchor = x.clone()  # φ; unlike DiLoCo's, each worker has its own
        self._momentum = torch.zeros_like(x)  # d

    def open(self) -> None:
        self._anchor.copy_(self.x)

    def restart(self, origin: Tensor) -> None:
        super().restart(origin)
        self._momentum.zero_()

    def after_step(self) -> None:
        """Replaces the base class's method, because the outer step is also due in a round without an exchange."""
        self._steps += 1
        if self.steps % self.period == 0:
            with self.world.part.live():
                self._close_round()

    def _close_round(self) -> None:
        message = torch.cat([self._anchor, self.x - self._anchor], dim=1)
        mixing = self.round_due()
        delta = message.chunk(2, dim=1)[1]
        self._momentum *= self.config.outer_momentum
        if mixing is not None:
            # The exchange returns W[v] − v for both halves of the message.
            to_anchors, to_deltas = self.land(self.start(mixing, message)).chunk(2, dim=1)
            delta += to_deltas
            self._momentum += to_anchors.mul_(self.config.pull)
        self._momentum += delta.mul_(self.config.outer_lr)
        self._anchor += self._momentum
        self.x.copy_(self._anchor)


@strategies.register
class NoLoCoConfig(GossipConfig):
    """DiLoCo with one random peer instead of an all-reduce (arXiv 2506.10911)."""

    name: Literal["noloco"] = "noloco"
    runs: ClassVar = NoLoCo
    supports_sharding: ClassVar[bool] = True
    why_not_elastic: ClassVar[str] = ""
    period: int = Field(50, ge=1)
    topology: TopologyConfig = RandomMatchingConfig()
    outer_lr: float = Field(1.4, gt=0)
    """The outer learning rate. The paper has 0.7 with a momentum of 0.5, which can end behind one worker in a short run."""
    outer_momentum: float = Field(0.2, ge=0, lt=1)
    """The outer momentum."""
    pull: float = Field(0.7, gt=0)
    """How strongly workers are pulled towards their peers' models."""
