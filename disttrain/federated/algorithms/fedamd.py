"""FedAMD: some clients ("anchors") compute a large-batch gradient, and the others ("miners") take local steps along it.

"Anchor Sampling for Federated Learning with Partial Client Participation" (arXiv 2206.05891), algorithm 1::

    cache v_i of every client at the server, ḡ = mean of all N of them, stale ones included
    down: x, and ḡ to miners
    anchor:  up: v_i' = ∇f_i(x; large batch), which only renews the cache
    miner:   y ← x, g ← ḡ;  for k = 0 … K − 1:  g ← g + ∇f_i(y_k; ξ_k) − ∇f_i(y_{k−1}; ξ_k)     the same samples at both points
                                                y_{k+1} = y_k − η_l g                            y_{−1} = y_0: k = 0 adds nothing
             up: Δ_i = y_K − x
    server:  x ← x + η_s · mean of the miners' Δ_i, if there is any;  ḡ ← ḡ + (1/N) Σ (v_i' − v_i)

Here each v_i is kept with its client's state, and the server keeps only ḡ.

Both words are the paper's; this anchor is not the glossary's. Miners get a round's new gradients in the next round's ḡ. If all
clients anchor, x does not move. With K = 1 and all clients, alternating rounds of anchors and of miners are large-batch gradient
descent.

*Constant*: in every round, each client anchors with probability p. *Sequential* (algorithm 1 with p ∈ {0, 1}): all anchor in
every ``period``-th round, and mine in the others. p = 0 would never renew ḡ, and diverges; p = 1 never moves.

In round 0, all N clients anchor, because the paper starts from v_i = ∇f_i(x_0). It costs a large batch and d floats of each
client, which the run's totals include. In later rounds, a client that does not answer leaves its cache as it was.

``clip_norm`` clips the step, y ← y − η_l clip(g), as in SPIDER (arXiv 1807.01695), not the gradients of which g is made:
differences of clipped gradients would neither bound g nor estimate ∇f. Over noisy links the caches are what the server has
received.
"""

from dataclasses import replace
from typing import ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from disttrain.core import random
from disttrain.federated.work import AlgorithmConfig, Plan, Replies, Reply, Vectors, Work, federated_algorithms


class _AnchorsAndMiners(AlgorithmConfig):
    server_lr: float = Field(1.0, gt=0)
    """The server's learning rate."""
    client_vectors: ClassVar = ("cache",)
    server_vectors: ClassVar = ("mean_cache",)
    sent: ClassVar = ("x", "mean_cache")
    replied: ClassVar = ("change", "delta")
    meets_everybody: ClassVar = True  # round 0 asks all clients, and waits for each
    large_batches: ClassVar = True

    def anchors(self, plan: Plan, clients: Tensor) -> Tensor:
        """Returns which clients are anchors in this round: booleans ``[L]``."""
        raise NotImplementedError(f"{type(self).__name__} must define anchors()")

    def bytes_down(self, message: Vectors, plan: Plan, clients: Tensor) -> Tensor:
        return super().bytes_down(message, plan, clients) // (1 + self.anchors(plan, clients).long())  # anchors need no ḡ

    def client(self, message: Vectors, state: Vectors, work: Work) -> tuple[Reply, Vectors]:
        x, anchor = message["x"], self.anchors(work.plan, work.clients)
        cache, delta = state["cache"].clone(), torch.zeros_like(x)
        if anchor.any():
            cache[anchor] = work.among(anchor).large_gradient(x[anchor])
        if not anchor.all():
            delta[~anchor] = mine(x[~anchor], message["mean_cache"][~anchor], work.among(~anchor))
        renewed = work.send(cache, who=anchor)
        cache = torch.where(anchor[:, None], renewed.values, state["cache"])  # as the server has it
        change = replace(renewed, values=cache - state["cache"])
        return {"change": change, "delta": work.send(delta, who=~anchor)}, {"cache": cache}

    def aggregate(self, server: Vectors, replies: Replies, plan: Plan) -> Vectors:
        x, delta = server["x"], replies["delta"]
        return {
            "x": x + self.server_lr * delta.mean if delta.weight else x,  # weight 0: no miner has answered
            "mean_cache": server["mean_cache"] + replies["change"].vector / plan.num_clients,  # .vector is the replies' sum
        }


def mine(x: Tensor, direction: Tensor, work: Work) -> Tensor:
    """Makes a miner's K recursive steps from ``x [L, d]``, the first along ``direction [L, d]``. Returns y_K − x, ``[L, d]``."""
    before, y, g = x, x, direction
    for step in range(work.plan.steps):
        if step:  # at step 0 both points are x, and the difference is zero
            g = g + (work.gradient(y, step, clip=False) - work.gradient(before, step, clip=False))
        before, y = y, y - work.plan.lr * work.clipped(g)
    return y - x


@federated_algorithms.register
class FedAMD(_AnchorsAndMiners):
    """Some clients compute a large batch, the others follow the mean of these gradients in small steps. A coin decides for each
    client (arXiv 2206.05891)."""

    name: Literal["fedamd"] = "fedamd"
    probability: float = Field(0.5, gt=0, lt=1)
    """The probability that a client computes a large batch in a round."""

    def anchors(self, plan: Plan, clients: Tensor) -> Tensor:
        keys = random.key(plan.seed, random.Stream.COIN, plan.round, clients)
        return random.uniform(keys, 1)[:, 0] < (self.probability if plan.round else 1.0)


@federated_algorithms.register
class FedAMDSequential(_AnchorsAndMiners):
    """FedAMD in which all clients of a round do the same (arXiv 2206.05891)."""

    name: Literal["fedamd_sequential"] = "fedamd_sequential"
    period: int = Field(2, ge=2)
    """Every period-th round, all clients of the cohort compute a large batch."""

    def anchors(self, plan: Plan, clients: Tensor) -> Tensor:
        return torch.full(clients.shape, plan.round % self.period == 0)
