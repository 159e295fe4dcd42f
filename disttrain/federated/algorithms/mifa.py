"""MIFA: the server remembers each client's last update, and uses it while that client is absent.

"Fast Federated Learning in the Presence of Arbitrary Device Unavailability" (arXiv 2106.04159), algorithm 1::

    down: x
    client:  y ← x;  K times  y ← y − η_l ∇f_i(y; ξ);   up: G_i = (x − y) / η_l
    server:  G_i ← what arrived, or else the last G_i;   x ← x − η_s η_l · (1/N) Σ over all N of G_i

A client that does not answer is represented by its last G_i. Every client is needed once before the first step, so round 0
asks all of them. A client that is lost even then counts as zero until it answers. The server keeps N · d floats, as it has
received them: with the noise of the links.
"""

from dataclasses import replace
from typing import ClassVar, Literal

from pydantic import Field

from disttrain.federated.work import AlgorithmConfig, Plan, Replies, Reply, Vectors, Work, federated_algorithms


@federated_algorithms.register
class MIFA(AlgorithmConfig):
    """FedAvg in which clients that are not asked count with their last answer (arXiv 2106.04159)."""

    name: Literal["mifa"] = "mifa"
    server_lr: float = Field(1.0, gt=0)
    """The server's learning rate."""
    client_vectors: ClassVar = ("memory",)
    server_vectors: ClassVar = ("mean_memory",)
    replied: ClassVar = ("change",)
    meets_everybody: ClassVar = True

    def client(self, message: Vectors, state: Vectors, work: Work) -> tuple[Reply, Vectors]:
        sent = work.send(work.sum_of_directions(message["x"]))
        return {"change": replace(sent, values=sent.values - state["memory"])}, {"memory": sent.values}

    def aggregate(self, server: Vectors, replies: Replies, plan: Plan) -> Vectors:
        mean = server["mean_memory"] + replies["change"].vector / plan.num_clients
        return {"x": server["x"] - self.server_lr * plan.lr * mean, "mean_memory": mean}
