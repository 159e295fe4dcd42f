"""SCAFFOLD, and its versions with compressed uplinks: SCALLION and SCAFCOM.

"Stochastic Controlled Averaging for Federated Learning with Communication Compression" (arXiv 2308.08165), algorithms 1 and 2::

    down: x, c
    client:    y ← x;  K times  y ← y − η_l (∇f_i(y; ξ) − c_i + c);   u = (x − y) / (η_l K), the mean direction
    SCALLION:  δ_i = α (u − c)                                        C unbiased
    SCAFCOM:   v_i ← (1 − β) v_i + β (u + c_i − c);  δ_i = v_i − c_i  C a contraction
    up: d_i = C(δ_i);   c_i ← c_i + d_i
    server:    x ← x − η_g η_l K (mean d_i + c);   c ← c + (1/N) Σ d_i        the old c in both

c and all c_i begin at zero, so c is always the mean of all c_i, whoever takes part and whatever C drops. A client's c_i moves
by what the server has decoded, and only if its reply was accepted. Note that the update of c divides by all N clients, while that
of x takes the mean over the clients that answered.

Without α, β and C this is SCAFFOLD (arXiv 1910.06378, algorithm 1, option II): c_i + δ_i = u + c_i − c is the mean of the
client's raw gradients, and mean δ_i + c = mean u. SCAFFOLD as published sends Δy and Δc, two vectors where this sends one.

u is summed up along the way rather than taken from x − y, which would round it and divide by η_l. It needs plain steps: with
momentum or weight decay inside, u would not be a mean of gradients. α must shrink with the compressor's variance ω: the proof
asks for α ≤ N / (4 (1 + ω)), and rand-k of 20 % diverges at α = 1.
"""

from typing import ClassVar, Literal

from pydantic import Field
from torch import Tensor

from disttrain.compression import Compressor, Identity, PowerSGD, Variance
from disttrain.federated.work import AlgorithmConfig, Part, Plan, Replies, Reply, Vectors, Work, federated_algorithms

UNBIASED = "unbiased compressors, such as qsgd, or rand_k with unbiased=true"
CONTRACTION = "contractions, such as top_k, block_top_k, sign, or rand_k with unbiased=false"


@federated_algorithms.register
class SCAFFOLD(AlgorithmConfig):
    """Local steps corrected by control variates, uncompressed (arXiv 1910.06378, option II)."""

    name: Literal["scaffold"] = "scaffold"
    server_lr: float = Field(1.0, gt=0)
    """The server's learning rate. √cohort is a common choice."""
    client_vectors: ClassVar[tuple[str, ...]] = ("control",)
    server_vectors: ClassVar = ("c",)
    sent: ClassVar = ("x", "c")
    replied: ClassVar = ("news",)
    adds_up: ClassVar = True

    def client(self, message: Vectors, state: Vectors, work: Work) -> tuple[Reply, Vectors]:
        c, control = message["c"], state["control"]
        correction = c - control
        total = work.sum_of_directions(message["x"], lambda gradient, y: gradient + correction)
        delta, memory = self.news(total / work.plan.steps, c, state)
        sent = self.send(delta, work)
        return {"news": sent}, {"control": control + sent.values, **memory}

    def news(self, mean_direction: Tensor, c: Tensor, state: Vectors) -> tuple[Tensor, Vectors]:
        """Returns δ_i ``[L, d]``, the change of the control variate before compression, and the client's other new vectors."""
        return mean_direction - c, {}

    def send(self, delta: Tensor, work: Work) -> Part:
        return work.send(delta)

    def aggregate(self, server: Vectors, replies: Replies, plan: Plan) -> Vectors:
        x, c, news = server["x"], server["c"], replies["news"]
        step = self.server_lr * plan.lr * plan.steps
        return {"x": x - step * (news.mean + c), "c": c + news.vector / plan.num_clients}


class _Compressed(SCAFFOLD):
    compressor: Compressor = Identity()
    """The compressor for the vector that a client sends."""
    kind: ClassVar[str]
    """The kind of compressor that is allowed. SCALLION's proof needs E C(x) = x. SCAFCOM's memory would accumulate the variance
    of such an unbiased compressor."""

    def check_settings(self) -> None:
        if isinstance(self.compressor, PowerSGD):
            raise ValueError(f"{self.compressor.name} is an exchange among workers, not for a client's message")
        kind = UNBIASED if isinstance(self.compressor.bound(2**20), Variance) else CONTRACTION
        if kind != self.kind and not isinstance(self.compressor, Identity):
            raise ValueError(f"{self.name} is for {self.kind}; {self.compressor.name}, as it is set, is none of them")

    def send(self, delta: Tensor, work: Work) -> Part:
        return work.send(delta, None if isinstance(self.compressor, Identity) else self.compressor)


@federated_algorithms.register
class SCALLION(_Compressed):
    """SCAFFOLD that sends one vector, compressed without bias (arXiv 2308.08165, algorithm 1)."""

    name: Literal["scallion"] = "scallion"  # type: ignore[assignment]
    alpha: float = Field(0.1, gt=0, le=1)
    """The share of what is new that a client sends. Use a smaller one for a coarser compressor."""
    kind: ClassVar = UNBIASED

    def news(self, mean_direction: Tensor, c: Tensor, state: Vectors) -> tuple[Tensor, Vectors]:
        return self.alpha * (mean_direction - c), {}


@federated_algorithms.register
class SCAFCOM(_Compressed):
    """SCAFFOLD that sends one vector, compressed by a contraction such as top-k (arXiv 2308.08165, algorithm 2)."""

    name: Literal["scafcom"] = "scafcom"  # type: ignore[assignment]
    beta: float = Field(0.2, gt=0, le=1)
    """The weight of the newest gradients in a client's moving average."""
    client_vectors: ClassVar = ("control", "momentum")
    kind: ClassVar = CONTRACTION

    def news(self, mean_direction: Tensor, c: Tensor, state: Vectors) -> tuple[Tensor, Vectors]:
        control = state["control"]
        momentum = (1 - self.beta) * state["momentum"] + self.beta * (mean_direction + control - c)
        return momentum - control, {"momentum": momentum}
