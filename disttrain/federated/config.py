"""The section ``federated`` of a config: the algorithm, the selection of clients, compression, and the engine.

It also refuses the combinations of settings that cannot work.
"""

import math
from collections.abc import Iterator
from typing import Literal

import torch
from pydantic import Field
from torch import Tensor

from disttrain.compression import Compressor, Identity, PowerSGD, Variance
from disttrain.compression.robust_means import MeanConfig
from disttrain.core.component import Config
from disttrain.federated.algorithms.fedavg import FedAvg
from disttrain.federated.curriculum import (
    EasyClientsConfig,
    EasyFirstConfig,
    NoOrderingConfig,
    Ordered,
    OrderingConfig,
    SampleOrder,
)
from disttrain.federated.link_compression import ERROR, Uplink, compresses
from disttrain.federated.member import DecentralizedConfig
from disttrain.federated.participation import (
    LatencyConfig,
    ParticipationConfig,
    UniformConfig,
    WaitForAllConfig,
    WaitingConfig,
)
from disttrain.federated.work import AlgorithmConfig, Clients, Count, RoundsConfig


class RayConfig(Config):
    """How clients are computed on Ray. `launch.timeout` is the time after which clients count as lost."""

    address: str | None = None
    """The cluster's address: host:port, or auto for the cluster of this machine. null: start a Ray of its own here."""


class FederatedConfig(RoundsConfig):
    algorithm: AlgorithmConfig = FedAvg()
    """The federated algorithm: what clients and server compute."""
    up: Compressor = Identity()
    """The compressor for what clients send, such as {name: sign}. A client sends its rounding error with its next reply."""
    down: Compressor = Identity()
    """The compressor for the changes of what the server sends, such as {name: low_bit}. Its error is fed back too."""
    mean: MeanConfig = MeanConfig()
    """How the server averages the replies."""
    ordering: OrderingConfig = NoOrderingConfig()
    """The order in which a client uses its samples."""
    participation: ParticipationConfig = UniformConfig()
    """How the cohort is chosen."""
    waiting: WaitingConfig = WaitForAllConfig()
    """How long the server waits for answers."""
    dropout: float = Field(0.0, ge=0, lt=1)
    """The probability that a client that is asked never answers."""
    latency: LatencyConfig = LatencyConfig()
    """How long clients take to answer, in virtual time."""
    min_completion: float = Field(0.0, ge=0, le=1)
    """The share of the cohort that must answer. With fewer answers, a simulated round changes nothing, and a real one waits."""
    decentralized: DecentralizedConfig | None = None
    """Settings of a run without a server: {} takes every default. null: there is a server."""
    engine: Literal["auto", "serial", "batched", "ray"] = "auto"
    """How clients are computed. batched: several at once. serial: one after another. auto: batched for small models, serial for
    large ones. ray: the same by Ray processes."""
    ray: RayConfig = RayConfig()
    """Settings for engine=ray."""
    block_size: Count = 16
    """Clients that are computed together. It changes results in the last digits only."""

    def check_settings(self) -> None:
        if problems := [*self._problems(), *self._compression_problems(), *self._mean_problems()]:
            raise ValueError("; ".join(problems))
        self.participation.check(self.clients)

    def _problems(self) -> Iterator[str]:
        algorithm, name = self.algorithm, f"federated.algorithm.name={self.algorithm.name}"
        assert isinstance(self.ordering, SampleOrder)
        if self.cohort_size == 0:
            yield f"cohort={self.cohort:g} of {self.clients} clients rounds to zero: take {1 / self.clients:g} or a number"
        if self.cohort_size > self.clients:
            yield f"cohort={self.cohort} must be at most federated.clients={self.clients}"
        given = [f"{key}={value:g}" for key in ("momentum", "weight_decay") if (value := getattr(self, key))]
        if given and algorithm.plain_steps:
            yield f"{name} needs plain local steps, which are sums of gradients: {' and '.join(given)} must be 0; or take fedavg"
        if self.clip_norm is not None and not algorithm.clips:
            yield f"{name} adds up differences of gradients, which cannot be clipped: set clip_norm=null, and a smaller lr"
        if self.noise.up and algorithm.adds_up:
            yield f"{name} adds up what clients send, and noise.up with it: set 0 (noise.down is fine), or take mifa or fedavg"
        chosen = {algorithm.name, self.participation.name, self.waiting.name}
        needs_a_server = self.dropout or self.min_completion or getattr(algorithm, "server_lr", 1) != 1
        if self.decentralized is not None and (needs_a_server or not chosen <= {"fedavg", "fedprox", "uniform", "trace", "all"}):
            fitting = "fedavg or fedprox, and participation uniform or trace"
            yield f"decentralized takes {fitting}, without server_lr, dropout, waiting and min_completion"
        if self.ordering.pacing.start < 1 and algorithm.large_batches:
            yield f"{name} has gradients computed on large batches, which have no order: set ordering.name=none"
        orders_by_loss = isinstance(self.participation, EasyClientsConfig) or (
            isinstance(self.ordering, EasyFirstConfig) and self.ordering.expert is None
        )
        if orders_by_loss and "x" not in algorithm.broadcast(algorithm.init(torch.zeros(1))):
            yield f"{name} does not send clients the model, by whose loss samples or clients are to be ordered"

    def _compression_problems(self) -> Iterator[str]:
        for link, compressor in (("up", self.up), ("down", self.down)):
            if not compresses(compressor):
                continue
            if isinstance(compressor, PowerSGD) or isinstance(compressor.bound(2**20), Variance):
                yield f"{link}: the error of {compressor.name} cannot be fed back here: take sign, low_bit, int8, top_k or cast"
            if getattr(self.noise, link) or self.decentralized is not None:
                yield f"{link} works neither with noise.{link} nor with decentralized: remove one of them"
        if compresses(self.up) and hasattr(self.algorithm, "compressor"):
            yield f"{self.algorithm.name} compresses by itself: set algorithm.compressor in place of up"
        if compresses(self.up) and self.algorithm.name.startswith("rerce"):
            yield f"{self.algorithm.name} sends whole models, which up would spoil: remove it"

    def _mean_problems(self) -> Iterator[str]:
        if not self.mean.is_plain and (self.algorithm.client_vectors or self.decentralized is not None):
            who = self.algorithm.name if self.decentralized is None else "decentralized"
            yield f"{who} needs the exact sum of all replies: remove mean, or take fedavg or fedadam with a server"
        if self.cohort_size and (shortfall := self.mean.shortfall(self.cohort_size)):
            yield f"{shortfall}: raise cohort"

    @property
    def quorum(self) -> int:
        """The number of finite replies that a round needs."""
        return max(1, math.ceil(round(self.min_completion * self.cohort_size, 9)))

    @property
    def client_vectors(self) -> tuple[str, ...]:
        """The names of all vectors that a client keeps."""
        errors = [ERROR + name for name in self.algorithm.replied] if compresses(self.up) else []
        return (*self.algorithm.client_vectors, *errors)

    def build(self, expert: Tensor | None = None) -> Clients:
        """Returns the clients' side of the algorithm, wrapped in the curriculum and the uplink's compression if these are set."""
        clients = self._ordered(expert)
        return Uplink(clients, self.algorithm.replied, self.up) if compresses(self.up) else clients

    def _ordered(self, expert: Tensor | None) -> Clients:
        reports = self.participation.pacing if isinstance(self.participation, EasyClientsConfig) else None
        if isinstance(self.ordering, NoOrderingConfig) and reports is None:
            return self.algorithm
        assert isinstance(self.ordering, SampleOrder)
        return Ordered(self.algorithm, self.ordering, reports, expert)
