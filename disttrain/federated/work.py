"""The interface of a federated algorithm (:class:`AlgorithmConfig`), and the operations of its clients (:class:`Work`).

An algorithm is three pure functions over flat vectors::

    message          = broadcast(server)                   sent to the clients
    reply, state'    = client(message, state, work)        the clients of one block, as rows [L, d]
    server'          = aggregate(server, replies, plan)    from sums over all clients that answered

There are N clients and d parameters. The L clients of a ``block`` are computed at once. Each takes K local steps at the rate η_l.

The server is a few vectors ``[d]`` by name; one of them, ``x``, is the model. Each client has a few vectors of its own, too. The
algorithm does not know who computes which block, nor what happens to clients that do not answer: it gets sums of what arrived.

A client's new state is kept only after the server has taken its reply. Otherwise sums over clients that the server keeps, such as
SCAFFOLD's c = mean c_i, would no longer match the clients. A client's state may also hold what the server remembers of it
(FedAMD's caches, MIFA's memory): it is kept in the same place, and nothing is sent for it.

**Clients** compute gradients of their own losses, take local steps, and send vectors. An algorithm sees its clients' data through
:class:`Work` alone. It does not know whether a loss is a network's or a quadratic, nor how many clients are computed at once.
Every random draw is keyed by (seed, stream, round, client), so a block that is computed again, elsewhere or together with others,
gets the same numbers.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, ClassVar, Protocol, TypeAlias

import torch
from pydantic import Field
from torch import Tensor

from disttrain.compression import Compressor
from disttrain.core import random
from disttrain.core.component import ComponentConfig, Config, Registry
from disttrain.core.errors import UserError
from disttrain.core.norms import CLIPPING_EPSILON
from disttrain.federated.model_layout import STATISTICS, ModelLayout, TensorEntry
from disttrain.federated.vector_optimizer import VectorOptimizer
from disttrain.optim import OptimizerConfig

MOST_DRAWS = 2**20

Count = Annotated[int, Field(ge=1)]
Share = Annotated[float, Field(gt=0, lt=1)]
Direction: TypeAlias = Callable[[Tensor, Tensor], Tensor]
"""Maps minibatch gradients ``[L, d]`` and the points ``[L, d]`` where they were taken to the directions that a step subtracts."""


class NoiseConfig(Config):
    """Gaussian noise of a link, on each entry of each vector, drawn for each client and round."""

    up: float = Field(0.0, ge=0)
    """The variance on the way to the server."""
    down: float = Field(0.0, ge=0)
    """The variance on the way to the clients."""


class RoundsConfig(Config):
    clients: Count = 100
    """The number of clients. The partition divides the samples among them."""
    cohort: Count | Share = 10
    """The clients that are asked in a round: a number, or a share of all clients such as 0.1. Unless it is set, all of fewer than
    10 clients are asked."""
    rounds: Count = 300
    """Rounds in the whole run."""
    local_steps: Count = 10
    """Steps that a client makes in a round."""
    batch_size: Count = 10
    """Samples in a local step, drawn with replacement from the client's own."""
    optimizer: OptimizerConfig | None = None
    """The optimizer of local steps, such as {name: adamw, lr: 0.001}. Its state begins anew in each round. Not every algorithm
    allows it. null: SGD, by the next three settings."""
    lr: float = Field(0.1, gt=0)
    """The learning rate of local steps by SGD. The schedule multiplies it from round to round, as it does an optimizer's."""
    momentum: float = Field(0.0, ge=0, lt=1)
    """The momentum of local steps. It starts at zero in each round. Not every algorithm allows it."""
    weight_decay: float = Field(0.0, ge=0)
    """An L2 penalty in local steps. Not every algorithm allows it."""
    clip_norm: Annotated[float, Field(gt=0)] | None = None
    """Scale a local gradient down to this norm if it is larger. null: do not."""
    noise: NoiseConfig = NoiseConfig()
    """Gaussian noise that links add to what they carry."""

    @property
    def cohort_size(self) -> int:
        return self.cohort if isinstance(self.cohort, int) else round(self.cohort * self.clients)


@dataclass(frozen=True)
class Plan:
    """The settings of one round, which are the same for all of its clients."""

    config: RoundsConfig
    num_clients: int  # N, without clients that have no samples
    seed: int  # the run's
    round: int  # its number, from 0
    lr: float  # η_l in this round
    by_samples: bool = True  # whether replies are weighted by samples; not if the selection of clients already is
    unit_of_weight: float | None = None  # if set, all algorithms weigh a client by its number of samples, divided by this
    layout: ModelLayout | None = None  # an optimizer needs it
    hides_clients: bool = False  # whether no mean may be of only a few, so that all should send the same vectors

    @property
    def steps(self) -> int:
        return self.config.local_steps

    @property
    def rate_factor(self) -> float:
        """The schedule's factor in this round."""
        return self.lr / self.config.lr


class LocalSteps:
    """The optimizer of one round's local steps, for the rows ``y [L, d]``. It never changes a ``y`` that it has returned.

    Without a config's optimizer, momentum and weight decay work as in torch.optim.SGD: v ← momentum · v + direction + decay · y.
    ``entries`` name the parameters in a row, if these are not the plan's shared ones.
    """

    def __init__(self, plan: Plan, start: Tensor, entries: Sequence[TensorEntry] | None = None) -> None:
        self.y, self._plan, self._velocity = start, plan, torch.zeros(())
        self._optimizers: list[VectorOptimizer] = []
        if (config := plan.config.optimizer) is not None:
            named = entries or entries_of(plan.layout, start[0])
            self._optimizers = [VectorOptimizer(config, named, row, is_partial=entries is not None) for row in start]

    def step(self, direction: Tensor, may_overwrite: bool = False) -> None:
        """Steps against ``direction [L, d]``. With ``may_overwrite``, nobody else holds it, which saves a copy."""
        config, update = self._plan.config, direction
        if self._optimizers:
            rows = zip(self._optimizers, direction, strict=True)
            self.y = torch.stack([optimizer.step(row, self._plan.rate_factor) for optimizer, row in rows])
            return
        if config.weight_decay:
            update = update + config.weight_decay * self.y
        if config.momentum:
            update = self._velocity = config.momentum * self._velocity + update
        # not torch.sub(alpha=): it fuses the product and the sum, and older processors would round differently
        self.y = self.y - (update.mul_(self._plan.lr) if may_overwrite and update is direction else self._plan.lr * update)


def entries_of(layout: ModelLayout | None, x: Tensor) -> Sequence[TensorEntry]:
    """Returns the parameters in ``x [d]``. Without a layout, it is one vector."""
    return [TensorEntry(name="x", shape=tuple(x.shape))] if layout is None else layout.shared


class Problem(Protocol):
    """The clients' problem: each has a mean loss f_i over samples of its own."""

    @property
    def sizes(self) -> Tensor:
        """Each client's number of samples, int64 ``[N]``."""

    def gradients(self, y: Tensor, clients: Tensor, draws: Tensor | None) -> tuple[Tensor, Tensor]:
        """Returns each client's mean loss ``[L]`` at its own point ``y [L, d]``, and its gradient, a new tensor ``[L, d]``.

        ``draws``, int64 ``[L, b]``, are uniform in [0, 2⁶³). Modulo a client's number of samples, they index its minibatch. With
        None, the gradient is over all of its samples.
        """

    def sample_losses(self, y: Tensor, clients: Tensor) -> list[Tensor]:
        """Returns each client's loss on every sample, at its own point ``y [L, d]``: ``[n_i]`` each, indexed as draws are.

        A client's result must not depend on the others. Only a curriculum needs these losses.
        """


@dataclass(frozen=True)
class Part:
    """One vector of each client's reply, as the server receives it."""

    values: Tensor  # [L, d], after compression and noise
    weights: Tensor  # [L], by which the server adds them up; 0: this client has sent no such vector
    payload: Tensor | None = None  # uint8 [L, bytes], from which the values were decoded, if compressed


@dataclass(frozen=True)
class Ledger:
    """The counters of a block's clients; every field is ``[L]``."""

    evaluations: Tensor  # gradients of single samples
    loss_sums: Tensor  # losses of sampled batches, before each step, added up; float64
    losses: Tensor  # the number of losses in that sum
    scored: Tensor  # samples whose loss alone was computed
    bytes_up: Tensor  # sent to the server


@dataclass(frozen=True)
class Work:
    """The operations that an algorithm's ``client()`` can ask of L clients: gradients, local steps, and sending.

    Each operation adds its cost to the ``ledger``.
    """

    problem: Problem
    plan: Plan
    clients: Tensor  # int64 [L]
    ledger: Ledger  # of the whole block
    rows: Tensor | slice  # these clients' rows in the ledger
    before_gradient: Callable[[int], None] | None = None  # is told the local step of each minibatch gradient

    @classmethod
    def of_block(cls, problem: Problem, plan: Plan, clients: Tensor) -> "Work":
        counts = torch.zeros(4, len(clients), dtype=torch.int64)
        ledger = Ledger(counts[0], torch.zeros(len(clients), dtype=torch.float64), *counts[1:])
        return cls(problem, plan, clients, ledger, slice(None))

    def among(self, which: Tensor) -> "Work":
        """Returns the same work for a subset of the clients, booleans ``[L]``. It counts in the same ledger."""
        rows = torch.arange(len(self.ledger.losses))[self.rows][which]
        return Work(self.problem, self.plan, self.clients[which], self.ledger, rows, self.before_gradient)

    def __len__(self) -> int:
        return len(self.clients)

    @property
    def sizes(self) -> Tensor:
        return self.problem.sizes[self.clients]

    def note(self, **amounts: Tensor | int) -> None:
        for name, amount in amounts.items():
            getattr(self.ledger, name)[self.rows] += amount

    # --- local steps -------------------------------------------------------------------------------------------------

    def descend(self, start: Tensor, direction: Direction | None = None, first: int = 0) -> Tensor:
        """Makes K steps y ← y − η_l · direction(∇f_i(y; ξ_k), y) from ``start [L, d]``, which is not changed; returns the last y.

        The config's optimizer, or its momentum and weight decay, take the direction as their gradient. A step's number decides
        its minibatch. The numbers begin at ``first``, so that several descents in a round can differ.

        The steps stay on the model's device, unless a ``direction`` needs the algorithm's vectors, which are on the CPU.
        """
        device = getattr(self.problem, "device", start.device) if direction is None else start.device
        steps = LocalSteps(self.plan, start.to(device))
        for step in range(first, first + self.plan.steps):
            gradient = self.gradient(steps.y, step)
            update = gradient if direction is None else direction(gradient, steps.y)
            steps.step(update, may_overwrite=update is gradient)
        return steps.y.to(start.device)

    def sum_of_directions(self, start: Tensor, direction: Direction | None = None) -> Tensor:
        """Returns the sums ``[L, d]`` of the directions of K plain steps, as :meth:`descend` makes them.

        That is (start − y) / η_l, but without the rounding, and for any η_l.
        """
        total = torch.zeros_like(start)

        def added(gradient: Tensor, y: Tensor) -> Tensor:
            update = gradient if direction is None else direction(gradient, y)
            total.add_(update)
            return update

        self.descend(start, added)
        return total

    # --- gradients ---------------------------------------------------------------------------------------------------

    def gradient(self, y: Tensor, step: int, clip: bool = True) -> Tensor:
        """Returns the minibatch gradients of a local step at ``y [L, d]``. The same ``step`` draws the same samples.

        An algorithm that takes differences of gradients clips the result instead (``clip=False``): differences of clipped
        gradients estimate nothing.
        """
        size, draws = self.plan.config.batch_size, self._draws
        if draws is not None and step < self.plan.steps:
            draws = draws[:, step * size : (step + 1) * size]
        else:
            draws = random.bits(self._batch_keys, size, start=step * size)
        if self.before_gradient is not None:
            self.before_gradient(step)
        losses, gradients = self.problem.gradients(y, self.clients, draws)
        self.note(evaluations=size, loss_sums=losses.double(), losses=1)
        return self.clipped(gradients) if clip else gradients

    def large_gradient(self, y: Tensor, size: int | None = None) -> Tensor:
        """Returns the gradients at ``y [L, d]`` on ``size`` samples, which are the same in every call of a round.

        A client that has no more, or any client if ``size`` is None, takes each of its samples once. The gradients are never
        clipped, because no step follows them.
        """
        if size is None or (takes_all := self.sizes <= size).all():
            losses, gradients = self.problem.gradients(y, self.clients, None)
            self.note(evaluations=self.sizes, loss_sums=losses.double(), losses=1)
            return gradients
        gradients = torch.zeros_like(y)
        if takes_all.any():
            for which in (takes_all, ~takes_all):
                gradients[which] = self.among(which).large_gradient(y[which], size)
            return gradients
        for draws in random.bits(self._keys(random.Stream.LARGE_BATCH), size).split(self.plan.config.batch_size, dim=1):
            losses, part = self.problem.gradients(y, self.clients, draws)
            gradients += part * (draws.shape[1] / size)
            self.note(loss_sums=losses.double() * (draws.shape[1] / size))
        self.note(evaluations=size, losses=1)
        return gradients

    def clipped(self, gradients: Tensor, default: float | None = None) -> Tensor:
        """Scales each row of ``[L, d]`` down to a norm of at most ``clip_norm``, or else ``default``, by torch's formula."""
        if (most := self.plan.config.clip_norm or default) is None:
            return gradients
        norms = torch.linalg.vector_norm(gradients, dim=-1, keepdim=True)
        return gradients * (most / (norms + CLIPPING_EPSILON)).clamp(max=1.0)

    def losses(self, y: Tensor) -> list[Tensor]:
        self.note(scored=self.sizes)
        return self.problem.sample_losses(y, self.clients)

    # --- links -------------------------------------------------------------------------------------------------------

    def receive(self, message: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns the server's vectors ``[d]`` as they arrive at the clients: new rows ``[L, d]``, each with its own noise."""
        arrived = {name: vector.repeat(len(self), 1) for name, vector in message.items()}
        if variance := self.plan.config.noise.down:
            for number, rows in enumerate(rows for name, rows in arrived.items() if name != STATISTICS):
                rows += self._noise(random.Stream.NOISE_DOWN, variance, rows, number)
        return arrived

    def send(
        self,
        x: Tensor,
        compressor: Compressor | None = None,
        weights: Tensor | None = None,
        who: Tensor | None = None,
        number: int = 0,
    ) -> Part:
        """Sends ``x [L, d]`` to the server, encoded by the compressor if there is one; returns what arrives there.

        ``weights [L]`` are the clients'. By default they are 1, or in proportion to the clients' samples if the run says so.
        Their sum over all clients is then still ``plan.num_clients``, if clients keep vectors. ``who``, booleans ``[L]``, says
        which clients send anything. Vectors with another ``number`` have noise of their own.
        """
        values, num_bytes = x, x.shape[-1] * x.element_size()
        payload = None
        if compressor is not None:
            keys = self._keys(random.Stream.COMPRESSION) if compressor.is_random else None
            payload = compressor.encode(x, keys)
            values, num_bytes = compressor.decode(payload, x.shape[-1]).to(x.dtype), payload.shape[-1]
        if variance := self.plan.config.noise.up:
            if compressor is not None:
                raise ValueError("noise is added to entries of vectors that are sent as they are, not to a compressor's payload")
            values = x + self._noise(random.Stream.NOISE_UP, variance, x, number)
        sends = torch.ones(len(self), dtype=torch.bool) if who is None else who
        self.note(bytes_up=num_bytes * sends.long())
        if weights is None and self.plan.unit_of_weight is not None:
            weights = self.sizes.double() / self.plan.unit_of_weight
        return Part(values, sends.double() if weights is None else weights.double() * sends, payload)

    # --- draws -------------------------------------------------------------------------------------------------------

    @cached_property
    def _batch_keys(self) -> Tensor:
        return self._keys(random.Stream.BATCHES)

    @cached_property
    def _draws(self) -> Tensor | None:
        """The draws of all local steps, made at once, which takes little longer than for one step; None if they are too many."""
        each = self.plan.config.batch_size * self.plan.steps
        return random.bits(self._batch_keys, each) if len(self) * each <= MOST_DRAWS else None

    def _keys(self, stream: random.Stream) -> Tensor:
        return random.key(self.plan.seed, stream, self.plan.round, self.clients)

    def _noise(self, stream: random.Stream, variance: float, x: Tensor, number: int) -> Tensor:
        d = x.shape[-1]
        noise: Tensor = variance**0.5 * random.normal(self._keys(stream), d, start=number * d)
        return noise.to(x.dtype)


Vectors: TypeAlias = Mapping[str, Tensor]
Reply: TypeAlias = Mapping[str, Part]


@dataclass(frozen=True)
class Sum:
    """A weighted sum over clients: the vector ``[d]``, and the sum of the weights."""

    vector: Tensor
    weight: float

    @property
    def mean(self) -> Tensor:
        """The weighted mean ``[d]``. It is defined only if the weight is not 0."""
        return self.vector / self.weight

    def __add__(self, other: "Sum") -> "Sum":
        return Sum(self.vector + other.vector, self.weight + other.weight)


Replies: TypeAlias = Mapping[str, Sum]


class Clients(Protocol):
    """The clients' side of an algorithm: see :class:`AlgorithmConfig`."""

    def client_numbers(self, sizes: Tensor) -> Vectors: ...

    def client(self, message: Vectors, state: Vectors, work: Work) -> tuple[Reply, Vectors]: ...


class AlgorithmConfig(ComponentConfig):
    """The base of all federated algorithms. Its fields are the settings, and its methods the algorithm; it keeps no state.

    A subclass overrides :meth:`client` and :meth:`aggregate`, and the class variables whose defaults do not fit.
    """

    client_vectors: ClassVar[tuple[str, ...]] = ()
    """Names of the vectors ``[d]`` that are kept for each client, all zero at first."""
    server_vectors: ClassVar[tuple[str, ...]] = ()
    """Names of the vectors that the server keeps in addition to the model ``x``."""
    sent: ClassVar[tuple[str, ...]] = ("x",)
    """Names of the server's vectors that are sent to every client of the cohort."""
    replied: ClassVar[tuple[str, ...]] = ("delta",)
    """Names of the vectors in a client's reply. Real sites and ``federated.up`` need them."""
    plain_steps: ClassVar[bool] = True
    """Whether local steps must be plain SGD: under any other optimizer, a client's move is not the sum of its gradients."""
    takes_server_optimizer: ClassVar[bool] = True
    """Whether an optimizer may replace the server's step of ``x``, and take that step as its gradient."""
    weighs_samples: ClassVar[bool] = False
    """Whether the algorithm's paper counts clients by their samples."""
    clips: ClassVar[bool] = True
    """Whether gradients or steps can be clipped."""
    adds_up: ClassVar[bool] = False
    """Whether the server accumulates what clients send over the whole run, and each client does the same for itself. Noise on the
    uplink would be in the server's sum only, and the two would drift apart."""
    large_batches: ClassVar[bool] = False
    """Whether clients compute gradients on large batches, too."""
    takes_differences: ClassVar[bool] = False
    """Whether clients subtract gradients at nearby points, which 16 bits cannot tell apart."""
    meets_everybody: ClassVar[bool] = False
    """Whether round 0 asks all clients, and the server waits for each of them."""

    def init(self, x: Tensor) -> Vectors:
        """Returns the server's first vectors, given the initial model ``[d]``."""
        return {"x": x.clone()} | {name: torch.zeros_like(x) for name in self.server_vectors}

    def client_numbers(self, sizes: Tensor) -> Vectors:
        """Returns the first values ``[N, w]`` of any small per-client state, by name. ``sizes [N]`` count samples."""
        return {}

    def broadcast(self, server: Vectors) -> Vectors:
        return {name: server[name] for name in self.sent}

    def client(self, message: Vectors, state: Vectors, work: Work) -> tuple[Reply, Vectors]:
        """Computes one round of a block's L clients. It must not change its arguments.

        Args:
            message: the server's vectors as they arrived at these clients, ``[L, d]`` each.
            state: the vectors that are kept for these clients, ``[L, d]`` each.
            work: computes their gradients and local steps, and sends their vectors.

        Returns:
            The reply, with a result of ``work.send`` for each name, and the state that each client keeps if its reply is
                accepted.
        """
        raise NotImplementedError(f"{type(self).__name__} must define client()")

    def aggregate(self, server: Vectors, replies: Replies, plan: Plan) -> Vectors:
        """Returns the server's new vectors. It must not change the old ones.

        Args:
            server: the server's vectors ``[d]`` by name; ``x`` is the model.
            replies: for each vector of a reply, the weighted :class:`Sum` over all accepted clients.
            plan: the round's number and settings.
        """
        raise NotImplementedError(f"{type(self).__name__} must define aggregate()")

    @staticmethod
    def check_reply(reply: Reply, names: tuple[str, ...]) -> None:
        if not reply.keys() >= set(names):
            raise UserError(
                f"the algorithm's client() does not send {names}: give its class `replied: ClassVar = {tuple(reply)}`"
            )

    def with_everybody(self, plan: Plan) -> bool:
        """Whether all clients are asked in this round, rather than a cohort."""
        return self.meets_everybody and plan.round == 0

    def bytes_down(self, message: Vectors, plan: Plan, clients: Tensor) -> Tensor:
        """Returns the bytes sent to each client, int64 ``[L]``; by default the size of the whole message."""
        return torch.full_like(clients, sum(each.numel() * each.element_size() for each in message.values()))


federated_algorithms = Registry(AlgorithmConfig, "algorithm")
"""``@federated_algorithms.register`` gives a subclass of ``AlgorithmConfig`` its place in studies."""
