"""Stochastic gradient push: gossip over one-way links, where a worker need not receive from the workers that it sends to.

"Stochastic Gradient Push for Distributed Deep Learning" (arXiv 1811.10792). P is a matrix whose columns sum to 1: a worker keeps
the share that it does not push. With x a worker's numerator and w its weight, 1 at first, the model that it trains is z = x / w:

    x_i ← Σ_j P_ij (x_j − u_j(z_j))      w_i ← Σ_j P_ij w_j      z_i = x_i / w_i

Σ x and Σ w are preserved, however many receivers each worker has, and z converges to the mean of all. We store z itself, and w. A
local step then moves z by u / w. A push mixes z with weights a_ij = P_ij w_j / Σ_k P_ik w_k, which sum to 1, so equal models stay
bitwise identical. If P is doubly stochastic, w stays 1 and this is D-PSGD with the order "adapt, then combine".

One deviation from the paper: w is sent as float64 at the end of the message, whatever the parameters' dtype.
"""

from typing import ClassVar, Literal, NamedTuple

import torch
from torch import Tensor

from disttrain.compression.base import from_bytes
from disttrain.core.parameters import Layout
from disttrain.strategies.base import strategies
from disttrain.strategies.gossip.engine import Gossip, GossipConfig
from disttrain.strategies.topology import Mixing, RandomPushConfig, TopologyConfig
from disttrain.worlds.messages import Header, Vectors
from disttrain.worlds.world import World

WEIGHT_BYTES = 8
"""The size of w in a message."""


class _Push(NamedTuple):
    """The result of a push, with a row for each worker."""

    flow: Tensor  # the amount to add to z
    distance: Tensor  # the mean squared distance to the peers
    weight: Tensor  # the new w


class StochasticGradientPush(Gossip):
    """Push-sum gossip. :meth:`_pushed`, :meth:`_received` and :meth:`_merged` run on the lane, while the training loop waits."""

    temporary_copies = 7.0
    states = ("weight",)

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self._weight = torch.ones(len(x), 1, dtype=torch.float64, device=x.device)
        self._before = torch.empty_like(x)

    def before_step(self) -> bool:
        """Copies z, which is ``self.x``, so that :meth:`after_step` can find the optimizer's update u."""
        with self.world.part.live():
            self._before.copy_(self.x)
        return True

    def after_step(self) -> None:
        """Scales the step to u / w; pushes after a round's last step."""
        with self.world.part.live():
            update = self._before.sub_(self.x)  # u, which the optimizer has subtracted in full
            self.x += update.mul_((1 - 1 / self._weight).to(self.x))  # nothing, where w is 1
            super().after_step()

    def combine(self, mixing: Mixing) -> None:
        """Pushes z and w to this round's receivers, waits, and mixes in what has arrived."""
        self.count(mixing)
        # The message is only copied from here on, so the float64 bits survive.
        message = torch.cat([self.x, self._weight.view(self.x.dtype)], dim=1)
        flow, distance, weight = self.lane.start(self._pushed, message, mixing).take()
        self.measured(distance)
        self.x += flow
        self._weight.copy_(weight)

    def _pushed(self, message: Tensor, mixing: Mixing) -> _Push:
        """Runs on the lane: exchanges the messages, and mixes them for this process's workers."""
        d = self.layout.d
        parts = self.lane.exchange_by_rows(message, mixing, Vectors(tail=message.shape[1] - d))
        results = [self._received(message[rows], received, self.world.positions[rows], mixing) for rows, received in parts]
        flow, distance, weight = map(torch.cat, zip(*results, strict=True))
        return _Push(flow, distance, weight)

    def _received(self, message: Tensor, received: Tensor, own: Tensor, mixing: Mixing) -> _Push:
        """Returns the results of :meth:`_pushed` for some rows, from their own ``message`` and the ``received`` ones.

        ``own`` has these workers' ranks. The new w_i is the kept P_ii w_i plus the P_ij w_j that arrive from up to k senders.
        """
        d = self.layout.d
        weight = torch.from_numpy(mixing.kept)[own, None].to(message.device) * from_bytes(message[:, d:], torch.float64)
        arrived = mixing.weights[own].to(message.device) * from_bytes(received[..., d:], torch.float64)[..., 0]  # [L, k]
        for index in range(arrived.shape[1]):
            weight += arrived[:, index : index + 1]
        flow, distance = self.flows(message[:, :d], [(slice(None), received[..., :d])], arrived / weight)
        return _Push(flow, distance, weight)

    def _merged(self, x: Tensor, header: Header) -> Tensor:
        """Weights each model by its w in the final merge, which gives Σ x / Σ w."""
        return self._peers.merge(x, header, self._weight)

    @property
    def metrics(self) -> dict[str, float]:
        return super().metrics | {"push_weight": float(self._weight[0])}

    @property
    def message_bytes(self) -> int:
        return super().message_bytes + WEIGHT_BYTES


@strategies.register
class StochasticGradientPushConfig(GossipConfig):
    """Gossip for links that work in one direction only (arXiv 1811.10792)."""

    name: Literal["stochastic_gradient_push"] = "stochastic_gradient_push"
    runs: ClassVar = StochasticGradientPush
    push_sum: ClassVar[bool] = True
    supports_sharding: ClassVar[bool] = True
    why_not_elastic: ClassVar[str] = "the workers' weights must add up to their number"
    topology: TopologyConfig = RandomPushConfig()
    """The topology: which workers send to which in a round."""
