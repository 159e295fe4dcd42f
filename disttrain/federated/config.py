"""The section ``federated`` of a config: the algorithm, the selection of clients, compression, and the engine.

It also refuses the combinations of settings that cannot work.
"""

import math
from collections.abc import Iterator, Sequence
from typing import Annotated, Literal, Self

import torch
from pydantic import Field
from torch import Tensor

from disttrain.compression import Compressor, Identity, PowerSGD, Variance
from disttrain.compression.contract import check_contract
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
from disttrain.hub.averaging.robust_means import MeanConfig
from disttrain.hub.protocol.rules import FEWEST_IN_A_MEAN
from disttrain.optim import OptimizerConfig

UNEQUAL = 1.25
"""The ratio of the largest client's samples to the smallest's from which a run says that they count alike."""


class RayConfig(Config):
    """How clients are computed on Ray. `launch.timeout` is the time after which clients count as lost."""

    address: str | None = None
    """The cluster's address: host:port, or auto for the cluster of this machine. null: start a Ray of its own here."""


class FederatedConfig(RoundsConfig):
    algorithm: AlgorithmConfig = FedAvg()
    """The federated algorithm: what clients and server compute."""
    server_optimizer: OptimizerConfig | None = None
    """An optimizer that takes the server's step as its gradient, such as {name: adamw}. Its one step stands for a round, so its
    rates are multiplied by local_steps. null: the server steps as the algorithm says."""
    weighting: Literal["auto", "paper", "rows"] = "auto"
    """How much a client counts. rows: by its number of samples. paper: FedAvg and its variants count rows, and all other
    algorithms count clients alike. auto: rows under `disttrain.federate`, and otherwise paper."""
    personal: tuple[Annotated[str, Field(min_length=1)], ...] = ()
    """Parameters and buffers that each site trains and keeps for itself: names, or patterns such as "head.*"."""
    buffers: Literal["average", "all", "local"] = "average"
    """Which of the buffers that training changes are merged. Each site keeps its own of the others. average: running
    statistics, such as BatchNorm's, and those that `moving` names. all: also all others that `disttrain.federate` finds,
    even if they hold a site's rows. local: none."""
    moving: tuple[Annotated[str, Field(min_length=1)], ...] | None = ()
    """Further buffers and frozen weights that training changes, and that are merged: names, or patterns such as "teacher.*".
    `disttrain.federate` itself finds the frozen weights that the first pass changes. null: it does not, as in runs of 0.3.0."""
    micro_batch_size: Count | None = None
    """The most samples in one forward pass of one process. Gradients of a larger batch are accumulated. Sites may differ in it.
    null: a process computes its part of the batch at once."""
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
    min_sites: Count = FEWEST_IN_A_MEAN
    """The fewest real sites in any mean that sites get. A round with fewer waits. From a mean of two, each site can work out the
    other's update. A simulation has nothing to hide, and never waits."""
    decentralized: DecentralizedConfig | None = None
    """Settings of a run without a server: {} uses every default. null: there is a server."""
    engine: Literal["auto", "serial", "batched", "ray"] = "auto"
    """How clients are computed. batched: several at once. serial: one after another. auto: batched for small models, serial for
    large ones. ray: the same by Ray processes."""
    ray: RayConfig = RayConfig()
    """Settings for engine=ray."""
    block_size: Count = 16
    """Clients that are computed together. It changes results in the last digits only."""

    def check_settings(self) -> None:
        if problems := [*self._problems(), *self._optimizer_problems(), *self._compression_problems(), *self._mean_problems()]:
            raise ValueError("; ".join(problems))
        self.participation.check(self.clients)

    def _problems(self) -> Iterator[str]:
        algorithm, name = self.algorithm, f"federated.algorithm.name={self.algorithm.name}"
        assert isinstance(self.ordering, SampleOrder)
        if self.cohort_size == 0:
            yield f"cohort={self.cohort:g} of {self.clients} clients rounds to zero: use {1 / self.clients:g} or a number"
        if self.cohort_size > self.clients:
            yield f"cohort={self.cohort} must be at most federated.clients={self.clients}"
        given = [f"{key}={value:g}" for key in ("momentum", "weight_decay") if (value := getattr(self, key))]
        if given and algorithm.plain_steps:
            yield f"{name} needs plain local steps, which are sums of gradients: {' and '.join(given)} must be 0; or use fedavg"
        if self.clip_norm is not None and not algorithm.clips:
            yield f"{name} adds up differences of gradients, which cannot be clipped: set clip_norm=null, and a smaller lr"
        if self.noise.up and algorithm.adds_up:
            yield f"{name} adds up what clients send, and noise.up with it: set 0 (noise.down is fine), or use mifa or fedavg"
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

    def _optimizer_problems(self) -> Iterator[str]:
        name = self.algorithm.name
        if self.optimizer is not None and self.algorithm.plain_steps:
            yield f"{name} needs plain local steps, which are sums of gradients: set server_optimizer in place of optimizer"
        of_sgd = [
            key for key in ("lr", "momentum", "weight_decay") if getattr(self, key) != RoundsConfig.model_fields[key].default
        ]
        if self.optimizer is not None and of_sgd:
            yield f"{of_sgd[0]} is for local steps by SGD, and optimizer has its own, such as optimizer.lr: remove one of them"
        if self.server_optimizer is not None and not self.algorithm.takes_server_optimizer:
            yield f"{name} has a step of its own at the server: set optimizer in place of server_optimizer, or use fedavg"
        if self.server_optimizer is not None and self.decentralized is not None:
            yield "decentralized has no server: remove server_optimizer"
        if any(getattr(each, "sharding", None) for each in (self.optimizer, self.server_optimizer)):
            yield "an optimizer's sharding is for `disttrain train`: remove it"
        if self.weighting == "rows" and self.participation.counts_samples:
            yield f"participation.name={self.participation.name} counts rows already, by whom it asks: set weighting=paper"

    def _compression_problems(self) -> Iterator[str]:
        for link, compressor in (("up", self.up), ("down", self.down)):
            if not compresses(compressor):
                continue
            if isinstance(compressor, PowerSGD) or isinstance(compressor.bound(2**20), Variance):
                yield f"{link}: the error of {compressor.name} cannot be fed back here: use sign, low_bit, int8, top_k or cast"
            if getattr(self.noise, link) or self.decentralized is not None:
                yield f"{link} works neither with noise.{link} nor with decentralized: remove one of them"
        if compresses(self.up) and hasattr(self.algorithm, "compressor"):
            yield f"{self.algorithm.name} compresses by itself: set algorithm.compressor in place of up"
        if compresses(self.up) and self.algorithm.name.startswith("rerce"):
            yield f"{self.algorithm.name} sends whole models, which up would spoil: remove it"

    def _mean_problems(self) -> Iterator[str]:
        if not self.mean.is_plain and (self.algorithm.client_vectors or self.decentralized is not None):
            who = self.algorithm.name if self.decentralized is None else "decentralized"
            yield f"{who} needs the exact sum of all replies: remove mean, or use fedavg or fedadam with a server"
        if self.cohort_size and (shortfall := self.mean.shortfall(self.cohort_size)):
            yield f"{shortfall}: raise cohort"

    def for_own_code(self) -> Self:
        """Returns the settings under ``disttrain.federate``."""
        counts_rows = self.weighting == "auto" and not self.participation.counts_samples
        return self.model_copy(update={"weighting": "rows"}) if counts_rows else self

    def unit_of_weight(self, sizes: Sequence[int]) -> float | None:
        """Returns the number of samples that has the weight 1; None if the algorithm weighs clients as its paper does."""
        if self.weighting != "rows":
            return None
        return sum(sizes) / len(sizes) if self.algorithm.client_vectors else 1.0

    def weighting_note(self, sizes: Sequence[int]) -> str:
        """Says that clients count alike although they differ in size; empty if they do not."""
        counts_rows = self.weighting == "rows" or self.algorithm.weighs_samples or self.participation.counts_samples
        if counts_rows or not sizes or max(sizes) < UNEQUAL * min(sizes):
            return ""
        return (
            f"{self.algorithm.name} counts all clients alike, as in its paper, although they have from {min(sizes):,} to "
            f"{max(sizes):,} rows. federated.weighting=rows counts every row alike"
        )

    @property
    def description(self) -> str:
        """The algorithm and its local steps, for the start of a run."""
        local = f"SGD at {self.lr:g}" if self.optimizer is None else f"{self.optimizer.name} at {self.optimizer.lr:g}"
        steps = f"{self.local_steps} local steps of {self.batch_size} samples, by {local}"
        server = "" if self.server_optimizer is None else f", and {self.server_optimizer.name} at the server"
        return f"{self.algorithm.name}, {self.cohort_size} clients a round, {steps}{server}"

    @property
    def quorum(self) -> int:
        """The number of finite replies that a round needs."""
        return max(1, math.ceil(round(self.min_completion * self.cohort_size, 9)))

    @property
    def hides_sites(self) -> bool:
        """Whether real sites must never get one site's vector as a mean."""
        return self.min_sites > 1

    @property
    def client_vectors(self) -> tuple[str, ...]:
        """The names of all vectors that a client keeps."""
        errors = [ERROR + name for name in self.algorithm.replied] if compresses(self.up) else []
        return (*self.algorithm.client_vectors, *errors)

    def build(self, expert: Tensor | None = None) -> Clients:
        """Returns the clients' side of the algorithm, wrapped in the curriculum and the uplink's compression if these are set."""
        for compressor in (self.up, getattr(self.algorithm, "compressor", None)):
            if isinstance(compressor, Compressor):
                check_contract(compressor, needs_size=False)  # only real sites cut replies by their size
        clients = self._ordered(expert)
        return Uplink(clients, self.algorithm.replied, self.up) if compresses(self.up) else clients

    def _ordered(self, expert: Tensor | None) -> Clients:
        reports = self.participation.pacing if isinstance(self.participation, EasyClientsConfig) else None
        if isinstance(self.ordering, NoOrderingConfig) and reports is None:
            return self.algorithm
        assert isinstance(self.ordering, SampleOrder)
        return Ordered(self.algorithm, self.ordering, reports, expert)
