"""Gradient tracking: every worker steps by an estimate of the mean gradient, so that different data do not pull workers apart.

"Harnessing Smoothness to Accelerate Distributed Optimization" (arXiv 1605.07112), in the order "adapt, then combine" of "NEXT:
In-Network Nonconvex Optimization" (arXiv 1602.00591). With g_i a worker's own gradient at x_i and u the optimizer's update for y:

    y_i ← Σ_j W_ij y_j + g_i − g_i of the step before,      x_i ← Σ_j W_ij (x_j − u_j(y_j))

The mean of all y always equals that of the last gradients. Parameters and y are sent together: twice the bytes of D-PSGD.
"""

from collections.abc import Sequence
from typing import ClassVar, Literal

import torch
from torch import Tensor

from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.strategies.base import strategies
from disttrain.strategies.gossip.engine import Gossip, GossipConfig
from disttrain.strategies.topology import Mixing
from disttrain.worlds.world import World


class GradientTracking(Gossip):
    """Steps by the tracked mean gradient y, then combines. In a round without an exchange, each worker updates its y alone.

    Under DDP, :meth:`reduce` writes y on the gradient lane, during backward. :meth:`combine` mixes y in the training loop's
    thread, after the step. So the two never overlap.
    """

    vectors_sent = 2  # the parameters and the estimates
    states = ("tracked", "last")

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self._tracked = torch.zeros_like(x)  # y
        self._last = torch.zeros_like(x)  # g of the step before

    def reduce(self, units: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> list[Tensor]:
        """Updates the estimates with the worker's own gradients; a non-finite step leaves them as they are."""
        estimates = []
        for param, gradient in zip(units, gradients, strict=True):
            tracked = param.flat(self._tracked)
            last = param.flat(self._last)
            finite = gradient.isfinite().all(1, keepdim=True)
            tracked += torch.where(finite, gradient - last, 0.0)
            last.copy_(torch.where(finite, gradient, last))
            estimates.append(torch.where(finite, tracked, gradient))
        return estimates

    def combine(self, mixing: Mixing) -> None:
        """Exchanges x and y in one message, waits for Σ_j W_ij (v_j − v_i) of both, and adds that."""
        message = torch.cat([self.x, self._tracked], dim=1)
        to_x, to_tracked = self.land(self.start(mixing, message)).chunk(2, dim=1)
        self.x += to_x
        self._tracked += to_tracked

    @property
    def warning(self) -> str:
        measured = "a small CNN with AdamW was 0.25 nats behind ddp after 200 steps"  # by simulations/benchmarks/first_steps.py
        return f"gradient_tracking steps by noisy estimates: {measured}; if workers have the same kind of data, use dpsgd"


@strategies.register
class GradientTrackingConfig(GossipConfig):
    """D-PSGD for workers with different data: it follows an estimate of everybody's mean gradient (arXiv 1605.07112)."""

    adds_flows: ClassVar[bool] = True
    name: Literal["gradient_tracking"] = "gradient_tracking"
    runs: ClassVar = GradientTracking
    supports_sharding: ClassVar[bool] = True
    why_not_elastic: ClassVar[str] = "its estimates add up over all workers, and a lost one takes its own with it"
