"""Federated algorithms and their parts, as the first release exported them: plain classes, apart from their configs."""

# ruff: noqa: N802

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any, ClassVar, Literal

import torch
from torch import Tensor

from disttrain.compression import Identity
from disttrain.federated import FederatedConfig, Federation, curriculum, work as today
from disttrain.federated.algorithms import fedamd, fedavg, rerce, scallion
from disttrain.federated.participation import LatencyConfig, UniformConfig, WaitForAllConfig
from disttrain.federated.work import AlgorithmConfig, NoiseConfig, Reply, Vectors, Work
from disttrain.legacy import old_federated
from disttrain.legacy.migrations import PAPERS_FEDAMD
from disttrain.legacy.variants import variant

INSTEAD = {
    "FedAvg FedAMD RERCE ContinualRERCE SCALLION SCAFCOM ServerOptimizer": (
        "use the classes in disttrain.federated.algorithms' modules, which have the keys of a config as arguments"
    ),
    "Algorithm": "derive from AlgorithmConfig, and define client() and aggregate() there",
    "Availability Plan Order Ordered": "these are settings of FederatedConfig now",
    "RoundReport": "Federation.step() returns Counts, and the loss is Federation.loss",
    "Part": "use Part from disttrain.federated.work, which has no num_bytes",
    "LeastSquares": "copy the class from disttrain/legacy/api_federated.py",
    "descend sum_of_directions": "call the method of the same name of work",
}


def descend(start: Tensor, work: Work, direction: Any = None, first: int = 0) -> Tensor:
    return work.descend(start, direction, first)


def sum_of_directions(start: Tensor, work: Work, direction: Any = None) -> Tensor:
    return work.sum_of_directions(start, direction)


def Part(values: Tensor, weights: Tensor, num_bytes: Tensor) -> today.Part:
    return today.Part(values, weights)


# --- algorithms --------------------------------------------------------------------------------------------------------------


class Algorithm:
    """The base of an algorithm that is not its own config. A subclass defines ``client`` and ``aggregate``."""

    client_vectors: ClassVar[tuple[str, ...]] = ()
    server_vectors: ClassVar[tuple[str, ...]] = ()
    sent: ClassVar[tuple[str, ...]] = ("x",)
    plain_steps = clips = True
    adds_up = large_batches = meets_everybody = False

    init = AlgorithmConfig.init
    client_numbers = AlgorithmConfig.client_numbers
    broadcast = AlgorithmConfig.broadcast
    client = AlgorithmConfig.client
    aggregate = AlgorithmConfig.aggregate
    with_everybody = AlgorithmConfig.with_everybody
    bytes_down = AlgorithmConfig.bytes_down


@dataclass(frozen=True)
class ServerOptimizer:
    rule: str = "sgd"
    lr: float = 1.0
    beta1: float = 0.9
    beta2: float = 0.99
    tau: float = 0.001

    def todays(self) -> Any:
        """Returns the algorithm whose server has this rule."""
        adaptive = {"adam": fedavg.FedAdam, "adagrad": fedavg.FedAdagrad, "yogi": fedavg.FedYogi}
        if self.rule in adaptive:
            return adaptive[self.rule](server_lr=self.lr, beta1=self.beta1, beta2=self.beta2, tau=self.tau)
        if self.rule not in ("sgd", "momentum"):
            raise ValueError(f"the server's rule must be sgd, momentum, adam, adagrad or yogi, got {self.rule!r}")
        return fedavg.FedAvg(server_lr=self.lr) if self.rule == "sgd" else fedavg.FedAvgM(server_lr=self.lr, beta1=self.beta1)

    def init(self, x: Tensor) -> Vectors:
        return {name: vector for name, vector in self.todays().init(x).items() if name != "x"}

    def step(self, server: Vectors, delta: Tensor) -> Vectors:
        return self.todays().aggregate(server, {"delta": SimpleNamespace(mean=delta)}, None)


@dataclass(frozen=True)
class FedAvg(Algorithm):
    mu: float = 0.0
    optimizer: ServerOptimizer = field(default_factory=ServerOptimizer)
    weighting: str = "samples"
    plain_steps = False

    def init(self, x: Tensor) -> Vectors:
        return self.optimizer.todays().init(x)

    def client(self, message: Vectors, state: Vectors, work: Work) -> tuple[Reply, Vectors]:
        x = message["x"]
        y = work.descend(x, (lambda gradient, y: gradient + self.mu * (y - x)) if self.mu else None)
        return {"delta": work.send(y - x, weights=work.sizes if self.weighting == "samples" else None)}, {}

    def aggregate(self, server: Vectors, replies: Any, plan: Any) -> Vectors:
        return self.optimizer.todays().aggregate(server, replies, plan)


class FedAMD(fedamd.FedAMD):
    probability: Any = None
    period: int = 2

    def __init__(self, probability: float | None = None, period: int = 2, server_lr: float = 1.0) -> None:
        settings: dict[str, Any] = {"probability": probability, "period": period, "server_lr": server_lr}
        super().__init__(**settings, **PAPERS_FEDAMD)

    def anchors(self, plan: today.Plan, clients: Tensor) -> Tensor:
        if self.probability is None:
            return fedamd.FedAMDSequential(period=self.period).anchors(plan, clients)
        return super().anchors(plan, clients)


class SCALLION(scallion.SCALLION):
    def __init__(self, compressor: Any = None, server_lr: float = 1.0, alpha: float = 1.0) -> None:
        super().__init__(compressor=compressor or Identity(), server_lr=server_lr, alpha=alpha)


class SCAFCOM(scallion.SCAFCOM):
    def __init__(self, compressor: Any = None, server_lr: float = 1.0, beta: float = 0.2) -> None:
        super().__init__(compressor=compressor or Identity(), server_lr=server_lr, beta=beta)


class RERCE(rerce.RERCE):
    """With ``exact``, clients take the problem's closed form in place of local steps."""

    exact: bool = False

    def __init__(self, rho: float = 1.0, exact: bool = False) -> None:
        super().__init__(rho=rho, exact=exact)  # type: ignore[call-arg]

    @property
    def client_vectors(self) -> tuple[str, ...]:  # type: ignore[override]
        names = super().client_vectors
        return tuple(dict.fromkeys("model" if name == "dual" else name for name in names)) if self.exact else names

    def move(self, state: Vectors, s: Tensor, work: Any, number: int = 0) -> tuple[Tensor, dict[str, Tensor]]:
        if not self.exact:
            return super().move(state, s, work, number)
        if work.plan.round == 0:
            model = work.problem.minimise(work.clients, s, self.rho)
        else:
            model = work.problem.move(work.clients, state["model"], s, self.rho, torch.ones(len(work), dtype=s.dtype))
        return model, {"model": model}


class ContinualRERCE(RERCE, rerce.ContinualRERCE):  # type: ignore[override]
    name: Literal["rerce_continual"] = "rerce_continual"  # type: ignore[assignment]

    def caught_up(self, state: Vectors, work: Any) -> dict[str, Tensor]:
        if not self.exact:
            return super().caught_up(state, work)
        missed = work.plan.round - state["rounds"][:, 0]
        return {**state, "model": work.problem.move(work.clients, state["model"], state["heard"], self.rho, missed)}


class LeastSquares:
    """Client i has the loss weight/2 · ‖H_i x − y_i‖². Its proximal steps have a closed form."""

    def __init__(self, matrices: Sequence[Tensor], targets: Sequence[Tensor], weight: float = 1.0) -> None:
        self._data = list(zip(matrices, targets, strict=True))
        self._weight = weight
        self.sizes = torch.tensor([len(each) for each in targets])
        self.d = matrices[0].shape[1]
        hessians = torch.stack([weight * h.T @ h for h in matrices])
        self._moments = torch.stack([weight * h.T @ y for h, y in self._data])
        eigenvalues, self._vectors = torch.linalg.eigh(hessians)
        self._values = eigenvalues.clamp_min(0)
        self.minimum = torch.linalg.solve(hessians.sum(0), self._moments.sum(0))

    def gradients(self, y: Tensor, clients: Tensor, draws: Tensor | None) -> tuple[Tensor, Tensor]:
        losses, gradients = [], []
        for row, client in enumerate(clients.tolist()):
            h, target = self._data[client]
            rows = torch.arange(len(target)) if draws is None else draws[row] % len(target)
            scale = self._weight * (len(target) / len(rows))
            residual = h[rows] @ y[row] - target[rows]
            losses.append(scale / 2 * residual.square().sum())
            gradients.append(scale * (h[rows].T @ residual))
        return torch.stack(losses), torch.stack(gradients)

    def minimise(self, clients: Tensor, centre: Tensor, rho: float) -> Tensor:
        return self._scaled(clients, self._moments[clients] + rho * centre, 1 / (self._values[clients] + rho))

    def move(self, clients: Tensor, x: Tensor, centre: Tensor, rho: float, times: Tensor) -> Tensor:
        values = self._values[clients]
        return centre + self._scaled(clients, x - centre, (values / (values + rho)) ** times[:, None])

    def _scaled(self, clients: Tensor, x: Tensor, factors: Tensor) -> Tensor:
        vectors = self._vectors[clients]
        return torch.einsum("kij,kj->ki", vectors, factors * torch.einsum("kij,ki->kj", vectors, x))


@dataclass(frozen=True)
class Order:
    first: str = "easy"
    pacing: curriculum.PacingConfig = field(default_factory=curriculum.PacingConfig)
    score: str = "global"
    expert: Tensor | None = None

    @property
    def asks_the_model(self) -> bool:
        return self.first != "random" and self.score != "expert"

    @property
    def remembers(self) -> bool:
        return self.first != "random" and self.score != "global"


def Ordered(inner: Any, order: Order | None = None, reports: curriculum.PacingConfig | None = None) -> curriculum.Ordered:
    ordering: Any = order or curriculum.NoOrderingConfig()  # an Order has what is read of a config: first and pacing
    kind = old_federated.LocallyOrdered if order and order.score == "local" else curriculum.Ordered
    return kind(inner, ordering, reports, order.expert if order else None)


# --- rounds ------------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Plan:
    num_clients: int
    seed: int = 0
    steps: int = 10
    lr: float = 0.1
    batch_size: int = 1
    large_batch: int | None = None
    momentum: float = 0.0
    weight_decay: float = 0.0
    clip_norm: float | None = None
    noise_up: float = 0.0
    noise_down: float = 0.0
    round: int = 0
    rounds: int | None = None


@dataclass(frozen=True)
class Availability:
    cohort: int
    participation: Any = field(default_factory=UniformConfig)
    waiting: Any = field(default_factory=WaitForAllConfig)
    dropout: float = 0.0
    latency: Any = field(default_factory=LatencyConfig)
    min_completion: float = 0.0


@dataclass(frozen=True)
class RoundReport:
    loss: float
    asked: int
    used: int
    bytes_up: int
    bytes_down: int
    evaluations: int
    scored: int
    refused: int
    dropped: int
    virtual_seconds: float
    void: bool

    @property
    def lost(self) -> int:
        return self.asked - self.used


class _Reporting(Federation):
    def step(self) -> Any:
        counts = super().step()
        return RoundReport(
            self.loss,
            counts.clients_used + counts.clients_lost,
            counts.clients_used,
            counts.bytes_up,
            counts.bytes_down,
            counts.evaluations,
            counts.scored,
            counts.clients_refused,
            counts.clients_dropped,
            counts.virtual_seconds,
            bool(counts.void_rounds),
        )


def begin_federation(
    self: Federation,
    algorithm: Any,
    x: Tensor,
    engine: Any,
    plan: Plan,
    availability: Availability,
    sizes: Tensor,
    block_size: int = 16,
    lr: Any = None,
    folder: Any = None,
) -> None:
    """Initialises a Federation from the arguments of the first release."""
    same = {key: getattr(plan, key) for key in ("lr", "batch_size", "momentum", "weight_decay", "clip_norm")}
    kind = variant(FederatedConfig, (old_federated.with_large_batch,))
    config = kind.model_construct(  # not validated, because the algorithm need not be a config
        algorithm=algorithm.algorithm if isinstance(algorithm, curriculum.Ordered) else algorithm,
        clients=len(sizes),
        rounds=plan.rounds,
        local_steps=plan.steps,
        large_batch=plan.large_batch,
        noise=NoiseConfig(up=plan.noise_up, down=plan.noise_down),
        block_size=block_size,
        **same,
        **vars(availability),
    )
    if plan.large_batch is not None:
        engine = replace(engine, clients=old_federated.DrawingClients(engine.clients))
    self.__class__ = _Reporting
    Federation.__init__(self, config, algorithm, engine, x, sizes, plan.seed, lr, folder)
