"""RERCE-Fed: consensus by ADMM over noisy links, in which no dual variable is sent.

"Noise-Robust and Resource-Efficient ADMM-based Federated Learning" (arXiv 2409.13451). ADMM solves min Σ f_k(x_k) with all
x_k = z, where x_k is client k's model and z the server's. Subtracting two consecutive steps of it eliminates the dual variables,
and so one of the two noisy vectors that are sent. Below, z⁻ is the previous z, and right of an arrow x_k is the old value::

    round 0, all clients:  x_k ← argmin f_k(x) + ρ/2 ‖x − x_0‖²;   z⁻ = x_0
    down: s
    client:  x_k ← argmin f_k(x) − ⟨∇f_k(x_k), x⟩ + ρ/2 ‖x − s‖²;     up: x_k
    server:  z ← mean over the clients that answered;   s ← 2 z − z⁻

For least squares that is the paper's x_k ← (I − ρB_k) x_k + ρB_k s with B_k = (H_kᵀW_kH_k + ρI)⁻¹, for a client's data H_k and
its weights W_k: see ``simulations/papers/exact_admm.py``. Here any loss is minimised inexactly. Each client then keeps a dual
variable g_k, which it never sends, in the place of ∇f_k(x_k)::

    y ← s;   K times:  y ← y − η_l (∇f_k(y; ξ) − g_k + ρ (y − s));      x_k ← y;   g_k ← g_k − ρ (x_k − s),  at first 0

After an exact minimisation, g_k equals ∇f_k(x_k). After K steps they differ, and only g_k works. Rounds with all clients conserve
Σ g_k + ρ N (z − z⁻) = 0, so Σ ∇f_k is 0 at a fixed point, however few the steps. With ∇f_k(x_k) in place of g_k, a model that all
clients share stops changing after the first round, and a network learns nothing.

*Continual local updates*, for few participants: in every round in which a client is not asked, it goes on with the last s that
it has received. For such a client, the server uses the last vector that it has received from that client::

    down: w
    client:  x⁻ ← x_k;   x_k as above, with s = w;     up: s_k = 2 x_k − x⁻
    server:  w ← (1/N) Σ over all N of the last s_k

With all clients, both variants equal ADMM with dual variables. Here a client makes its missed updates when it is next asked, with
the same result.

With few participants or with noise, keep ρ small against the curvature of f_k, as the paper does. The reason: in the update for
least squares, any x that all clients share is a fixed point, whether or not it minimises anything. The value of
Σ B_k⁻¹ x_k − ρ N z⁻ decides which one is reached, and round 0 sets it to that of the minimum. Rounds with all clients conserve
that value. Other rounds, and noise, let it drift, as they do Σ g_k. The drift is small only if ρ is.
"""

import math
from dataclasses import replace
from typing import ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from disttrain.core.errors import UserError
from disttrain.federated.work import AlgorithmConfig, Plan, Replies, Reply, Vectors, Work, federated_algorithms


@federated_algorithms.register
class RERCE(AlgorithmConfig):
    """ADMM for least squares over noisy links (arXiv 2409.13451). With other models, noise adds up in what clients keep."""

    name: Literal["rerce"] = "rerce"
    rho: float = Field(1.0, gt=0)
    """The penalty ρ that holds clients together."""
    client_vectors: ClassVar[tuple[str, ...]] = ("dual",)
    sent: ClassVar[tuple[str, ...]] = ("s",)
    replied: ClassVar = ("model",)
    meets_everybody: ClassVar = True  # round 0 asks all clients, and waits for each
    plain_steps: ClassVar = False  # any optimizer may solve the local problem
    takes_server_optimizer: ClassVar = False

    def init(self, x: Tensor) -> Vectors:
        return {"x": x.clone(), "s": x.clone()}

    def client(self, message: Vectors, state: Vectors, work: Work) -> tuple[Reply, Vectors]:
        model, kept = self.move(state, message["s"], work)
        return {"model": work.send(model)}, kept

    def move(self, state: Vectors, s: Tensor, work: Work, number: int = 0) -> tuple[Tensor, dict[str, Tensor]]:
        """Returns each client's next model, given s, and its new dual. ``number`` gives each move in a round its own batches."""
        dual = state["dual"]
        model = work.descend(s, lambda gradient, y: gradient - dual + self.rho * (y - s), number * work.plan.steps)
        return model, {"dual": dual - self.rho * (model - s)}

    def aggregate(self, server: Vectors, replies: Replies, plan: Plan) -> Vectors:
        z = replies["model"].mean
        return {"x": z, "s": 2 * z - server["x"]}


@federated_algorithms.register
class ContinualRERCE(RERCE):
    """RERCE whose clients continue to compute while they are not asked (arXiv 2409.13451)."""

    name: Literal["rerce_continual"] = "rerce_continual"  # type: ignore[assignment]
    client_vectors: ClassVar[tuple[str, ...]] = ("model", "dual", "heard", "memory")  # x_k, g_k, the last w, the last s_k
    sent: ClassVar[tuple[str, ...]] = ("x",)
    replied: ClassVar = ("change",)

    def client_numbers(self, sizes: Tensor) -> Vectors:
        return {"rounds": torch.zeros(len(sizes), 1)}

    def init(self, x: Tensor) -> Vectors:
        return {"x": x.clone(), "mean_memory": torch.zeros_like(x)}

    def client(self, message: Vectors, state: Vectors, work: Work) -> tuple[Reply, Vectors]:
        w, round_number = message["x"], work.plan.round
        before = {**state, "model": w} if round_number == 0 else self.caught_up(state, work)
        model, moved = self.move(before, w, work)
        sent = work.send(2 * model - before["model"])
        change = replace(sent, values=sent.values - state["memory"])  # the server's mean holds the old vectors
        rounds = torch.full_like(state["rounds"], round_number + 1)
        return {"change": change}, {**moved, "model": model, "heard": w, "memory": sent.values, "rounds": rounds}

    def caught_up(self, state: Vectors, work: Work) -> dict[str, Tensor]:
        """Returns the clients' vectors ``[L, d]`` after making the updates of the rounds in which they were not asked."""
        state, received, missed = dict(state), state["heard"], work.plan.round - state["rounds"][:, 0]
        state |= {name: state[name].clone() for name in ("model", "dual")}
        for replay in range(int(missed.max())):
            behind = missed > replay
            own = {name: each[behind] for name, each in state.items()}
            state["model"][behind], moved = self.move(own, received[behind], work.among(behind), replay + 1)
            state["dual"][behind] = moved["dual"]
        return state

    def aggregate(self, server: Vectors, replies: Replies, plan: Plan) -> Vectors:
        if not math.isclose(replies["change"].weight, plan.num_clients) and plan.round == 0:
            raise UserError("rerce_continual averages every client's last model, and a reply to its first round was not sound: "
                            "mend that client and give the same command again, or use rerce")  # fmt: skip
        mean = server["mean_memory"] + replies["change"].vector / plan.num_clients  # .vector is the replies' sum
        return {"x": mean.clone(), "mean_memory": mean}  # two tensors, for a checkpoint holds no aliases
