"""FedAMD: some clients ("anchors") compute a large-batch gradient, which steers the local steps of the others ("miners").

"Anchor Sampling for Federated Learning with Partial Client Participation" (arXiv 2206.05891). Every client has a cache v_i, and
the server keeps ḡ, the mean of all N caches. Here each v_i is kept with its client's state. Both words are the paper's; this
anchor is not that of `docs/concepts.md`.

``variant=paper`` is algorithm 1::

    round 0: all N clients anchor
    down: x, and ḡ to miners
    anchor:  up: v_i' = ∇f_i(x; large batch), which only renews the cache
    miner:   y ← x, g ← ḡ;  for k = 0 … K − 1:  g ← g + ∇f_i(y_k; ξ_k) − ∇f_i(y_{k−1}; ξ_k)     the same samples at both points
                                                y_{k+1} = y_k − η_l g                            y_{−1} = y_0: k = 0 adds nothing
             up: Δ_i = y_K − x
    server:  x ← x + η_s · mean of the miners' Δ_i, if there is any;  ḡ ← ḡ + (1/N) Σ (v_i' − v_i)

A miner takes ḡ for the gradient at x. But with cohorts of S clients, of which a share p anchors, a cache is N / (p S) rounds old
on average. So the model follows a delayed gradient, and swings ever wider unless a round goes a small part of the way to a
minimum.

``variant=corrected`` takes the paper's two ideas apart. A large batch removes noise while it is fresh, that is, from its anchor's
own steps. The caches only tell how a client differs from the others, so their age mostly cancels::

    down: x, ḡ
    all:     y ← x;  K times  y ← y − η_l (g + ḡ − v_i);  up: Δ_i = y − x                      with the old v_i, as in SAGA
    miner:   g = ∇f_i(y; ξ)
    anchor:  G = ∇f_i(x; large batch);   u = ∇f_i(x; ξ) − G;   g = ∇f_i(y; ξ) − c u            the same samples at both points
             up: v_i' = v_i + α (G − v_i)                                                      caches begin at zero
    server:  as above

u is the noise of the batch at x, and c = ⟨∇f_i(y; ξ) − G, u⟩ / ‖u‖², limited to [0, 1], is how much of it is still there at y.
With c = 1 that is SVRG, which adds noise once y is far from x. The correction ḡ − v_i is SCAFFOLD's option I. The caches are
gradients, and not sums of steps, so any optimizer may make the local steps.

*Constant*: in every round, each client anchors with probability p. *Sequential*: all anchor in every ``period``-th round.
Between sites, the change of ḡ would reveal the gradients of a round's few anchors. So there, the corrected variant has one coin
for the whole round.

Clipping applies to the step, y ← y − η_l clip(g), as in SPIDER (arXiv 1807.01695), and not to the gradients of which g is made:
differences of clipped gradients would neither bound g nor estimate ∇f. Over noisy links the caches are what the server has
received. A client that does not answer leaves its cache as it was.
"""

from dataclasses import replace
from typing import Annotated, ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from disttrain.core import random
from disttrain.federated.work import (
    AlgorithmConfig,
    Count,
    LocalSteps,
    Plan,
    Replies,
    Reply,
    RoundsConfig,
    Vectors,
    Work,
    federated_algorithms,
)

LARGE_BATCH_FACTOR = 3
"""By default, a large batch has this multiple of the samples in all local steps of a round."""


class _AnchorsAndMiners(AlgorithmConfig):
    variant: Literal["corrected", "paper"] = "corrected"
    """corrected: all clients take local steps, which the caches correct, and an anchor's large batch removes noise from its own.
    paper: anchors take none, and miners follow the mean of the caches, which needs a far smaller learning rate."""
    large_batch: Count | Literal["auto", "all"] = "auto"
    """The samples of an anchor's gradient. auto: three times as many as all local steps of a round have. all: the client's whole
    data."""
    cache_rate: float = Field(0.25, gt=0, le=1)
    """The weight of an anchor's new gradient in its cache. The paper's variant always uses 1."""
    step_norm: Annotated[float, Field(gt=0)] | None = 1.0
    """The norm to which a local step's direction is clipped, unless federated.clip_norm gives one. null: none."""
    server_lr: float = Field(1.0, gt=0)
    """The server's learning rate."""
    client_vectors: ClassVar = ("cache",)
    server_vectors: ClassVar = ("mean_cache",)
    sent: ClassVar = ("x", "mean_cache")
    replied: ClassVar = ("change", "delta")
    large_batches: ClassVar = True

    @property
    def is_the_papers(self) -> bool:
        return self.variant == "paper"

    @property
    def meets_everybody(self) -> bool:  # type: ignore[override]
        return self.is_the_papers

    @property
    def plain_steps(self) -> bool:  # type: ignore[override]
        return self.is_the_papers

    @property
    def takes_differences(self) -> bool:  # type: ignore[override]
        return self.is_the_papers

    def anchors(self, plan: Plan, clients: Tensor) -> Tensor:
        """Returns which clients are anchors in this round: booleans ``[L]``."""
        raise NotImplementedError(f"{type(self).__name__} must define anchors()")

    def bytes_down(self, message: Vectors, plan: Plan, clients: Tensor) -> Tensor:
        needs_no_mean = self.anchors(plan, clients) & self.is_the_papers
        return super().bytes_down(message, plan, clients) // (1 + needs_no_mean.long())  # x alone is half of the message

    def client(self, message: Vectors, state: Vectors, work: Work) -> tuple[Reply, Vectors]:
        """Makes one round for L clients at once. Vectors are ``[L, d]``, and masks ``[L]``."""
        x = message["x"]
        mean = message["mean_cache"]
        old = state["cache"]
        anchor = self.anchors(work.plan, work.clients)
        moves = ~(anchor & self.is_the_papers)  # the paper's anchors make no local steps
        if anchor.any():
            large = work.among(anchor).large_gradient(x[anchor], self.anchor_samples(work.plan.config))
        else:
            large = x[:0]  # no rows
        cache = old.clone()
        delta = torch.zeros_like(x)
        if self.is_the_papers:
            cache[anchor] = large
            if moves.any():
                delta[moves] = self._recursive_steps(x[moves], mean[moves], work.among(moves))
        else:
            cache[anchor] = old[anchor] + self.cache_rate * (large - old[anchor])
            delta = self._corrected_steps(x, mean - old, anchor, large, work)
        renewed = work.send(cache, who=anchor)
        cache = torch.where(anchor[:, None], renewed.values, old)  # as the server has it
        # A corrected anchor sends two vectors. Another number gives the second its own noise on a noisy link.
        moved = work.send(delta, who=moves, number=0 if self.is_the_papers else 1)
        return {"change": replace(renewed, values=cache - old), "delta": moved}, {"cache": cache}

    def anchor_samples(self, config: RoundsConfig) -> int | None:
        """Returns the size of a large batch; None for all of a client's data."""
        if self.large_batch == "auto":
            return LARGE_BATCH_FACTOR * config.local_steps * config.batch_size
        return None if self.large_batch == "all" else self.large_batch

    def _corrected_steps(self, x: Tensor, correction: Tensor, anchor: Tensor, large: Tensor, work: Work) -> Tensor:
        """Makes K steps from ``x [L, d]``, and returns y_K − x. ``large`` has the gradients of the rows that ``anchor`` marks."""
        steps = LocalSteps(work.plan, x)
        anchors = work.among(anchor)
        miners = work.among(~anchor)
        for step in range(work.plan.steps):
            g = torch.empty_like(x)
            if len(miners):
                g[~anchor] = miners.gradient(steps.y[~anchor], step, clip=False)
            if len(anchors) and step == 0:  # y is still x, so the batch's noise would cancel exactly
                g[anchor] = large
            elif len(anchors):
                g[anchor] = _with_less_noise(steps.y[anchor], x[anchor], large, anchors, step)
            steps.step(work.clipped(g + correction, self.step_norm), may_overwrite=True)
        return steps.y - x

    def _recursive_steps(self, x: Tensor, direction: Tensor, work: Work) -> Tensor:
        """Makes the paper's K steps from ``x [L, d]``, the first along ``direction [L, d]``. Returns y_K − x."""
        before = x
        y = x
        g = direction
        for step in range(work.plan.steps):
            if step:  # at step 0 both points are x, and the difference is zero
                g = g + (work.gradient(y, step, clip=False) - work.gradient(before, step, clip=False))
            before = y
            y = y - work.plan.lr * work.clipped(g, self.step_norm)
        return y - x

    def aggregate(self, server: Vectors, replies: Replies, plan: Plan) -> Vectors:
        x = server["x"]
        delta = replies["delta"]
        return {
            "x": x + self.server_lr * delta.mean if delta.weight else x,  # weight 0: no miner has answered
            "mean_cache": server["mean_cache"] + replies["change"].vector / plan.num_clients,  # .vector is the replies' sum
        }


def _with_less_noise(y: Tensor, x: Tensor, large: Tensor, work: Work, step: int) -> Tensor:
    """Returns a step's gradients at ``y [L, d]``, less the noise that they share with the same batch at ``x``."""
    g = work.gradient(y, step, clip=False)
    noise = work.gradient(x, step, clip=False) - large
    share = ((g - large) * noise).sum(-1, keepdim=True) / noise.square().sum(-1, keepdim=True)
    return g - share.nan_to_num(0.0).clamp(0, 1) * noise


@federated_algorithms.register
class FedAMD(_AnchorsAndMiners):
    """Some clients compute a large batch, and these gradients steer the local steps of all. A coin decides for each client
    (arXiv 2206.05891)."""

    name: Literal["fedamd"] = "fedamd"
    probability: float = Field(0.8, gt=0, lt=1)
    """The probability that a client computes a large batch in a round. Under the corrected variant, sites with their own data all
    do so in the same rounds, unless federated.min_sites is 1."""

    def anchors(self, plan: Plan, clients: Tensor) -> Tensor:
        has_one_coin = plan.hides_clients and not self.is_the_papers
        keys = random.key(plan.seed, random.Stream.COIN, plan.round, torch.zeros_like(clients) if has_one_coin else clients)
        probability = 1.0 if self.with_everybody(plan) else self.probability
        return random.uniform(keys, 1)[:, 0] < probability


@federated_algorithms.register
class FedAMDSequential(_AnchorsAndMiners):
    """FedAMD in which all clients of a round do the same (arXiv 2206.05891)."""

    name: Literal["fedamd_sequential"] = "fedamd_sequential"
    period: int = Field(2, ge=2)
    """Every period-th round, all clients of the cohort compute a large batch."""

    def anchors(self, plan: Plan, clients: Tensor) -> Tensor:
        return torch.full(clients.shape, plan.round % self.period == 0)
