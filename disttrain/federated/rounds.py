"""The round loop of all federated algorithms (:class:`Federation`), and the engines that compute its clients.

A round has four stages::

    select     the server asks a cohort of clients, chosen by (seed, round)
    wait       some of them answer in time, in virtual time; the others cost only the bytes that they were sent
    compute    an engine computes the clients that answer, block by block
    aggregate  if enough have answered, the server takes their sums, and only then are the clients' new states kept

A round in which too few answer is *void*: neither the model nor any state changes, but the round and its bytes are counted.
Rounds depend on their number and the state alone, so a checkpoint needs no random generators.

**Blocks.** A round's clients are cut into blocks of a fixed size, in the cohort's order. Replies are added client by client
inside a block, then block by block. So the result is bitwise identical, whichever process computes which block, and when.
"""

import functools
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, astuple, dataclass, fields, replace
from itertools import accumulate, pairwise
from operator import add
from pathlib import Path
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.utils._pytree import register_pytree_node, tree_map

from disttrain.compression.base import all_finite
from disttrain.federated.config import FederatedConfig
from disttrain.federated.curriculum import LOSS, EasyClientsConfig
from disttrain.federated.integer_state import voted
from disttrain.federated.link_compression import HELD, Downlink, compresses
from disttrain.federated.model_layout import STATISTICS, ModelLayout, model_in, size_of
from disttrain.federated.participation import Arrivals, answering
from disttrain.federated.vector_optimizer import VectorOptimizer
from disttrain.federated.work import Clients, Ledger, Part, Plan, Problem, Reply, Sum, Vectors, Work, entries_of

OPTIMIZER = "optimizer/"
"""The key prefix of the state of the server's optimizer, in the server's saved state."""


@dataclass(frozen=True)
class Block:
    """The inputs for computing L clients. An engine must not change them."""

    clients: Tensor  # int64 [L], in the cohort's order
    message: Vectors  # of the server, [d] each
    state: Vectors  # of these clients, [L, d] each
    plan: Plan


@dataclass(frozen=True)
class BlockResult:
    """The part of a block's results that the server gets."""

    clients: Tensor
    accepted: Tensor  # booleans [L]: clients whose reply was finite; the others are not in the sums
    sums: Mapping[str, Sum]  # of each vector of the replies
    state: Vectors  # the clients' new states, which the server has not yet committed
    ledger: Ledger
    statistics: Part | None = None  # each client's own, because the integers in them cannot be added up


class EngineFailed(RuntimeError):
    """The engine cannot compute any more blocks. The message says why, in one line."""


class BlockEngine(Protocol):
    """Computes blocks, which are independent of each other. All engines give the same results; they differ in speed."""

    def run(self, blocks: Sequence[Block]) -> Sequence[BlockResult | None]:
        """Returns the results in the order of the blocks; None for a block that was lost, whose clients then count as lost."""


@dataclass(frozen=True)
class BatchedEngine:
    """Computes many clients at once, as rows. It is fastest for small models, whose steps are mostly torch's overhead.

    A client's row does not depend on the others', so the sums do not depend on which blocks are computed together.
    """

    clients: Clients
    problem: Problem
    together: int = 0  # blocks are computed together up to this many clients; a larger block is computed alone

    def run(self, blocks: Sequence[Block]) -> list[BlockResult]:
        return [result for group in self._groups(blocks) for result in self._run(group)]

    def _groups(self, blocks: Sequence[Block]) -> Iterator[list[Block]]:
        group: list[Block] = []
        for block in blocks:
            if group and sum(len(each.clients) for each in [*group, block]) > self.together:
                yield group
                group = []
            group.append(block)
        if group:
            yield group

    def _run(self, group: list[Block]) -> list[BlockResult]:
        clients, state = torch.cat([block.clients for block in group]), joined([block.state for block in group])
        outcome = self.compute(replace(group[0], clients=clients, state=state))
        borders = accumulate((len(block.clients) for block in group), initial=0)
        return [reduce(block, *rows_in(outcome, slice(*rows))) for block, rows in zip(group, pairwise(borders), strict=True)]

    def compute(self, block: Block) -> tuple[Reply, Vectors, Ledger]:
        work = Work.of_block(self.problem, block.plan, block.clients)
        reply, state = self.clients.client(work.receive(block.message), block.state, work)
        return reply, state, work.ledger


class SerialEngine(BatchedEngine):
    """Computes one client after another. It is fastest for large models: one client fits the caches, and vmap gains nothing."""

    def compute(self, block: Block) -> tuple[Reply, Vectors, Ledger]:
        rows = [slice(row, row + 1) for row in range(len(block.clients))]
        singles = [replace(block, clients=block.clients[row], state=rows_in(block.state, row)) for row in rows]
        return joined([super(SerialEngine, self).compute(single) for single in singles])


def reduce(block: Block, reply: Reply, state: Vectors, ledger: Ledger) -> BlockResult:
    """Adds up a block's replies, client by client, and leaves out the replies that are not finite."""
    accepted = torch.ones(len(block.clients), dtype=torch.bool)
    for part in reply.values():
        accepted &= all_finite(part.values) | (part.weights == 0)
    sums = {name: _sum(part, accepted) for name, part in reply.items()}
    return BlockResult(block.clients, accepted, sums, state, ledger, reply.get(STATISTICS))


def _sum(part: Part, accepted: Tensor) -> Sum:
    total, weights = torch.zeros_like(part.values[0]), (part.weights * accepted).tolist()
    for row, weight in zip(part.values, weights, strict=True):
        if weight:
            total.add_(row, alpha=weight)
    return Sum(total, sum(weights))


def _flatten(instance: Any) -> tuple[list[Any], tuple[type, list[str]]]:
    names = [each.name for each in fields(instance) if getattr(instance, each.name) is not None]
    return [getattr(instance, name) for name in names], (type(instance), names)


def _unflatten(values: Iterable[Any], context: tuple[type, list[str]]) -> Any:
    kind, names = context
    return kind(**dict.fromkeys(each.name for each in fields(kind)) | dict(zip(names, values, strict=True)))


for each_kind in (Part, Sum, Ledger, Block, BlockResult):
    register_pytree_node(each_kind, _flatten, _unflatten)  # so that tree_map() finds the tensors in it


def joined(trees: list[Any]) -> Any:
    """Concatenates the tensors of pytrees of one structure, along the axis of clients."""
    return tree_map(lambda *parts: torch.cat(parts), *trees) if len(trees) > 1 else trees[0]


def rows_in(tree: Any, rows: Tensor | slice) -> Any:
    return tree_map(lambda each: each[rows], tree)


LARGE_BYTES = 2**30
"""The total size from which the clients' vectors are kept in memory-mapped files, if there is a folder for them."""


@dataclass(frozen=True)
class Counts:
    """The cost of one round, or of all so far."""

    bytes_up: int = 0  # replies that were taken
    bytes_down: int = 0  # to all clients that were asked
    evaluations: int = 0  # gradients of single samples, by clients whose replies were taken
    scored: int = 0  # samples whose loss was computed to order samples or clients, by the same clients
    clients_used: int = 0
    clients_lost: int = 0  # asked, and not used
    clients_refused: int = 0  # answered in time with numbers that are not finite
    clients_dropped: int = 0  # would have answered in time, but the engine has lost their block
    void_rounds: int = 0
    virtual_seconds: float = 0.0

    def __add__(self, other: "Counts") -> "Counts":
        return Counts(*map(add, astuple(self), astuple(other)))


class Federation:
    """The server, its clients' states, and the round loop. Each :meth:`step` makes one round.

    Args:
        config: the settings.
        clients: the clients' side of the algorithm, from ``config.build()``.
        engine: computes the clients.
        x: the initial model ``[d]``.
        sizes: each client's number of samples ``[N]``. A client without any is never asked.
        seed: the run's seed.
        lr: returns the local learning rate of a round.
        folder: the place for the clients' vectors, if they are large enough to be memory-mapped.
        layout: the tensors in the model's vectors, which optimizers need.
        statistics: the initial vector ``[s]`` of the untrained tensors that are merged, if the model has any.

    Attributes:
        server: the server's vectors ``[d]`` by name.
        kept: the clients' vectors ``[N, d]`` and numbers ``[N, w]`` by name.
        change: the last payload of the downlink, if ``federated.down`` compresses.
        totals: the cost of all rounds so far.
        loss: the last round's mean loss, over the clients used and their batches before each local step; may be NaN.
        hides_clients: see :class:`Plan`. It is for real sites and their simulation.
    """

    hides_clients = False

    def __init__(
        self,
        config: FederatedConfig,
        clients: Clients,
        engine: BlockEngine,
        x: Tensor,
        sizes: Tensor,
        seed: int = 0,
        lr: Callable[[int], float] | None = None,
        folder: Path | None = None,
        layout: ModelLayout | None = None,
        statistics: Tensor | None = None,
    ) -> None:
        self.config, self.algorithm, self.engine, self.sizes = config, config.algorithm, engine, sizes
        self.clients = sizes.nonzero()[:, 0]
        if config.cohort_size > len(self.clients):
            raise ValueError(f"federated.cohort: only {len(self.clients)} clients have samples; set partition.on_small=repair")
        self._seed, self._lr = seed, lr or (lambda number: config.lr)
        self.layout, self.unit_of_weight = layout, config.unit_of_weight(sizes[self.clients].tolist())
        self.server: Vectors = {**self.algorithm.init(x), **({} if statistics is None else {STATISTICS: statistics.clone()})}
        optimizer = config.server_optimizer
        self._optimizer = None if optimizer is None else VectorOptimizer(optimizer, entries_of(layout, x), x)
        self.downlink = Downlink(self.algorithm, config.down)
        published = self.downlink.published(self.server) if compresses(config.down) else {}
        self._held = {name: vector.clone() for name, vector in published.items()}
        self.change: Tensor | None = None
        self.kept = self._first_states(clients, x, folder)
        self.round, self.totals, self.loss = 0, Counts(), math.nan

    def _first_states(self, clients: Clients, x: Tensor, folder: Path | None) -> dict[str, Tensor]:
        return first_states(self.config, clients, x, self.sizes, folder)

    @property
    def x(self) -> Tensor:
        return (self._held or self.server)["x"]

    @property
    def model(self) -> dict[str, Tensor]:
        """``x``, and the running statistics if there are any. No later round changes these tensors."""
        return model_in(self._held or self.server)

    @property
    def held(self) -> Vectors:
        """The model and the server's message, as clients have them."""
        return self._held or self.downlink.published(self.server)

    @property
    def quorum(self) -> tuple[int, int]:
        """The numbers of replies that must arrive, and that must be finite."""
        return max(self.config.quorum, self.config.mean.least_sites), self.config.quorum

    def plan(self, number: int) -> Plan:
        by_samples = not self.config.participation.counts_samples
        lr, layout = self._lr(number), self.layout if self.config.optimizer else None
        plan = Plan(self.config, len(self.clients), self._seed, number, lr, by_samples, self.unit_of_weight, layout)
        return replace(plan, hides_clients=self.hides_clients)

    def step(self) -> Counts:
        plan = self.plan(self.round)
        cohort, arrivals = self.ask(plan)
        message = {name: self._held.get(name, vector) for name, vector in self.algorithm.broadcast(self.server).items()}
        bytes_down = int(self.algorithm.bytes_down(message, plan, cohort).sum())
        if STATISTICS in self.server:
            message[STATISTICS] = self.server[STATISTICS]
            bytes_down += len(cohort) * message[STATISTICS].nbytes
        awaited, needed = self.quorum
        enough, results, dropped = int(arrivals.used.sum()) >= awaited, [], 0
        if enough:
            results = self._compute(message, plan, cohort[arrivals.used])
            dropped = int(arrivals.used.sum()) - sum(len(result.clients) for result in results)
            enough = sum(int(result.accepted.sum()) for result in results) >= needed
        if enough:
            self._aggregate(results, plan)
            self._keep(results)
        if self._held:
            bytes_down = enough * len(self.clients) * self.downlink.payload_bytes(self._held)
        spent, self.loss = cost_of(results if enough else [])
        counts = replace(
            spent,
            bytes_down=bytes_down,
            clients_lost=len(cohort) - spent.clients_used,
            clients_refused=sum(int((~result.accepted).sum()) for result in results),
            clients_dropped=dropped,
            void_rounds=int(not enough),
            virtual_seconds=arrivals.seconds,
        )
        self.round += 1
        self.totals += counts
        return counts

    def ask(self, plan: Plan) -> tuple[Tensor, Arrivals]:
        """Returns the clients that are asked, int64 ``[S]``, and which of them answer in time."""
        config, seed, number = self.config, plan.seed, plan.round
        if self.algorithm.meets_everybody and number == 0:  # the server needs a first reply of every client
            seconds = config.latency.draw(self.clients, plan.steps, seed)
            return self.clients, Arrivals(torch.ones(len(self.clients), dtype=torch.bool), float(seconds.max()))
        wanted = len(self.clients) if self.algorithm.with_everybody(plan) else config.cohort_size
        count = min(config.waiting.invited(wanted), len(self.clients))
        clients = self.candidates(count, plan)
        cohort = config.participation.cohort(clients, self.sizes[clients], count, seed, number)
        seconds = config.latency.draw(cohort, plan.steps, seed, number)
        return cohort, config.waiting.decide(answering(cohort, config.dropout, seed, number), seconds, wanted)

    def candidates(self, count: int, plan: Plan) -> Tensor:
        """Returns the clients that can be asked: all, unless a curriculum selects by their losses."""
        if not isinstance(participation := self.config.participation, EasyClientsConfig):
            return self.clients
        losses = self.kept[LOSS][self.clients, 0]
        return self.clients[participation.among(losses, count, plan.round, self.config.rounds)]

    def _compute(self, message: Vectors, plan: Plan, clients: Tensor) -> list[BlockResult]:
        size = self.config.block_size if self.config.mean.is_plain else 1  # a robust mean needs every reply by itself
        blocks = [Block(part, message, rows_in(self.kept, part), plan) for part in clients.split(size)]
        return [result for result in self.engine.run(blocks) if result is not None]

    def _aggregate(self, results: Sequence[BlockResult], plan: Plan) -> None:
        sums = {name: self._total([result.sums[name] for result in results]) for name in results[0].sums if name != STATISTICS}
        statistics = {STATISTICS: self._merged_statistics(results)} if STATISTICS in self.server else {}
        server = self.algorithm.aggregate(self.server, sums, plan)
        self.server = {**server, "x": self._optimized(self.server["x"], server["x"], plan), **statistics}
        if self._held:
            self.change = self.downlink.encode(self.server, self._held, plan)
            self._held = self.downlink.applied(self._held, self.change)

    def _merged_statistics(self, results: Sequence[BlockResult]) -> Tensor:
        integers = () if self.layout is None else self.layout.integers
        before = self.server[STATISTICS]
        border = len(before) - size_of(integers)
        sums = [result.sums[STATISTICS] for result in results]
        floats = self._total([replace(each, vector=each.vector[:border]) for each in sums]).mean if border else before[:0]
        if not integers:
            return floats
        rows: list[Tensor] = []
        weights: list[float] = []
        for result in results:
            assert result.statistics is not None
            rows += result.statistics.values[:, border:].unbind()
            weights += (result.statistics.weights * result.accepted).tolist()
        return torch.cat([floats, voted(integers, before[border:], rows, self.config.mean.limited(weights))])

    def _optimized(self, before: Tensor, after: Tensor, plan: Plan) -> Tensor:
        """Returns the model after the server's optimizer has replaced the algorithm's step. A round without a step has none."""
        if self._optimizer is None or torch.equal(before, after):
            return after
        self._optimizer.x.copy_(before)
        return self._optimizer.step(before - after, plan.rate_factor * plan.steps).clone()

    def _total(self, sums: Sequence[Sum]) -> Sum:
        if (mean := self.config.mean).is_plain:
            return functools.reduce(add, sums)
        weights = mean.limited([each.weight for each in sums])
        return Sum(mean.mean(torch.stack([each.mean for each in sums]), weights) * sum(weights), sum(weights))

    def _keep(self, results: Sequence[BlockResult]) -> None:
        for result in results:
            if result.state.keys() != self.kept.keys():
                raise ValueError(f"clients keep {sorted(self.kept)}, and client() has returned {sorted(result.state)}")
            for name, rows in result.state.items():
                self.kept[name][result.clients[result.accepted]] = rows[result.accepted]

    def state(self) -> tuple[dict[str, Tensor], dict[str, Tensor], dict[str, float]]:
        """Returns the parts of a checkpoint: the server's vectors, the clients' vectors, and the counters."""
        server = dict(self.server) | {HELD + name: vector for name, vector in self._held.items()}
        if self._optimizer is not None:
            server |= {OPTIMIZER + name: each for name, each in self._optimizer.state().items()}
        return server, dict(self.kept), asdict(self.totals) | {"round": self.round}

    def restore(self, server: Vectors, clients: Vectors, facts: Mapping[str, float]) -> None:
        """Continues from a checkpoint. Raises a ValueError if it is of another algorithm, model or number of clients."""
        for who, live, saved in (("the server keeps", self.state()[0], server), ("clients keep", self.kept, clients)):
            here, there = (
                {name: list(each.shape) for name, each in vectors.items() if not name.startswith(OPTIMIZER)}
                for vectors in (live, saved)
            )
            if here != there:
                raise ValueError(f"what {who} is {here} here, and {there} there")
        self.server = {name: each.clone() for name, each in server.items() if name in self.server}
        self._held = {name: server[HELD + name].clone() for name in self._held}
        if self._optimizer is not None:
            own = {name.removeprefix(OPTIMIZER): each for name, each in server.items() if name.startswith(OPTIMIZER)}
            self._optimizer.restore(own)
        for name, rows in clients.items():
            self.kept[name].copy_(rows)
        totals = dict(facts)
        self.round = int(totals.pop("round"))
        self.totals = Counts(**totals)  # type: ignore[arg-type]


class GivenCohortFederation(Federation):
    """Makes rounds whose participants were decided elsewhere, by a run of real sites.

    Before each step, the caller sets ``used``, the clients that count, in order, and ``lost``, the others that were asked.
    """

    used: Sequence[int] = ()
    lost: Sequence[int] = ()

    @property
    def quorum(self) -> tuple[int, int]:
        return 1, 1

    def ask(self, plan: Plan) -> tuple[Tensor, Arrivals]:
        cohort = torch.tensor([*self.used, *self.lost], dtype=torch.int64)
        return cohort, Arrivals(torch.arange(len(cohort)) < len(self.used), 0.0)


def first_states(
    config: FederatedConfig, clients: Clients, x: Tensor, sizes: Tensor, folder: Path | None = None
) -> dict[str, Tensor]:
    """Returns the vectors ``[N, d]`` and numbers ``[N, w]`` with which clients of these ``sizes [N]`` begin."""
    names = config.client_vectors
    files = folder if len(names) * len(sizes) * x.nbytes >= LARGE_BYTES else None
    vectors = {name: _zeros(len(sizes), x, None if files is None else files / name) for name in names}
    return vectors | {name: each.to(x.dtype) for name, each in clients.client_numbers(sizes).items()}


def _zeros(num_clients: int, x: Tensor, file: Path | None) -> Tensor:
    """Returns zeros ``[N, d]``, a vector like ``x [d]`` for each client. With a ``file``, they are memory-mapped."""
    if file is None:
        return x.new_zeros(num_clients, len(x))
    file.parent.mkdir(parents=True, exist_ok=True)
    file.unlink(missing_ok=True)  # left by another start: a new file is all zeros
    return torch.from_file(str(file), shared=True, size=num_clients * len(x), dtype=x.dtype).view(num_clients, -1)


def cost_of(results: Sequence[BlockResult]) -> tuple[Counts, float]:
    """Adds up the accepted clients' counts, and averages their losses; NaN if there is none."""

    def total(column: str) -> float:
        return sum(float(getattr(result.ledger, column)[result.accepted].sum()) for result in results)

    counts = Counts(
        bytes_up=int(total("bytes_up")),
        evaluations=int(total("evaluations")),
        scored=int(total("scored")),
        clients_used=sum(int(result.accepted.sum()) for result in results),
    )
    losses = total("losses")
    return counts, total("loss_sums") / losses if losses else math.nan
