"""The interface through which an algorithm communicates: ``World``, its background channels (``Lane``), and ``InFlight``.

A ``World`` is a group of workers with collectives, like a process group. A *lane* is a subgroup with a queue of its own: it runs
functions that communicate, its jobs, in order and in the background.

A tensor's leading axis has the ``L`` workers that live in this process: one under torchrun, all of them in a simulator. A result
that is equal for all workers has a leading axis of 1, which broadcasts against ``[L, ...]``. Each worker has one row on that
axis, of length b or d. `messages.py` describes rows that change the model, such as deltas.

Write an algorithm as ordinary blocking code. To run it while training goes on, start it as a job on a lane. Jobs obey two rules,
so that simulated workers and separate processes give equal results:

- nobody writes to a job's arguments until its result is taken;
- its result shares no memory with a tensor that is still in use, because it may be read while later jobs run.

Threads: the training thread calls a world's primitives (``mean``, ``gather`` and so on) and starts jobs. So does DDP's
communication hook during backward. A job calls the primitives of its lane. It runs in a thread of that lane, or under nccl
in the caller's thread, on a side stream.
"""

import json
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from disttrain.worlds.hosts import Hosts
from disttrain.worlds.in_flight import InFlight as InFlight, LaneThread as LaneThread  # a part of this interface
from disttrain.worlds.messages import ONE_VECTOR, Attendance, Codec, Header, Message, Result, Update
from disttrain.worlds.model_part import ModelPart
from disttrain.worlds.shard_group import BaseShardGroup, Value
from disttrain.worlds.traffic import (
    Traffic,
    all_gather_wire_bytes,
    all_reduce_wire_bytes,
    all_to_all_wire_bytes,
    broadcast_wire_bytes,
)
from disttrain.worlds.weighing import Weights, rank_ordered_mean

CPU = torch.device("cpu")


@dataclass(frozen=True, eq=False)
class MixingRound:
    """The communication graph of one gossip step."""

    senders: Tensor
    """int64 ``[size, k]``: worker i receives from ``senders[i]``. A worker with fewer than k peers names itself, which costs
    nothing."""

    def check(self, size: int) -> None:
        if self.senders.ndim != 2 or len(self.senders) != size:
            raise ValueError(f"a mixing round of {size} workers needs senders [{size}, k], got {list(self.senders.shape)}")

    def receivers(self, worker: int) -> list[int]:
        """Returns the other workers that receive from ``worker``, in order."""
        receives = (self.senders == worker).any(1)
        receives[worker] = False
        return [int(rank) for rank in receives.nonzero()]


def members_of(ranks: Sequence[int] | None, size: int) -> list[int]:
    """Returns the members of a lane among ``size`` workers, ascending; ``None`` means all."""
    members = list(range(size)) if ranks is None else sorted(ranks)
    has_duplicates = len(set(members)) < len(members)
    if not members or has_duplicates or members[0] < 0 or members[-1] >= size:
        raise ValueError(f"a lane's ranks must be different ones of 0 to {size - 1}, got {members}")
    return members


class World(ABC):
    """``size`` workers, of which ``L = len(ids)`` live in this process.

    The primitives block, and every worker must call them in the same order. In a sharded worker, so must every process.
    """

    size: int
    """The number of workers."""
    ids: Tensor
    """int64 ``[L]``: the workers that live in this process, by their number in the whole run."""
    positions: Tensor
    """int64 ``[L]``: the same workers by their number in this world, from 0 to ``size - 1``."""
    rank: int
    """The first of ``positions``, whose traffic is counted."""
    traffic: Traffic
    debug: bool
    elastic: bool = False
    """Whether workers come and go. Only the result of an exchange then says who has taken part."""
    is_private: bool = False
    """Whether workers receive only means of each other's deltas. An exchange outside the lane returns only the caller's row."""
    bills_requests: bool = False
    """Whether exchanges cost money, as they do through a bucket."""
    is_newcomer: bool = False
    """Whether this process has joined a run that others have begun. After a restart, it keeps its site's number."""
    lacks_founders: bool = False
    """Whether one of the workers that began the run was missing at the last step's end."""
    device: torch.device = CPU
    hosts: Hosts = Hosts()
    """The workers' hosts, if they are fixed and known."""
    shard_group: BaseShardGroup = BaseShardGroup()
    """The processes of this worker."""
    part: ModelPart = ModelPart()
    """The part of its worker's model that this process has."""

    @property
    def has_others(self) -> bool:
        """Whether there are other workers, or others may join."""
        return self.size > 1 or self.elastic

    @property
    def side(self) -> "World":
        """The world for exchanges that do not change the model, such as the driver's. It differs only for a wrapper."""
        return self

    @property
    def outer(self) -> "World":
        """The world that connects the workers' leaders. It differs from this one only in a sharded worker."""
        return self

    @property
    def num_parts(self) -> int:
        """The number of parts into which a data set is divided: the workers that the run has had so far, or waits for."""
        return self.size

    def label(self, worker: int) -> str:
        """Names a worker in a message."""
        return f"worker {worker}"

    @property
    def own_label(self) -> str:
        return f"this worker ({self.rank})"

    @property
    def members(self) -> list[int]:
        """The workers that take part at present."""
        return list(range(self.size))

    @property
    def leads(self) -> bool:
        """Whether this worker writes the run's files: it is the first of the present members."""
        return self.members[:1] == [self.rank]  # before a newcomer has joined, it may know no members

    def mean(self, x: Tensor) -> Tensor:
        """Averages over all workers (all-reduce), and sums in ``x``'s own dtype.

        Args:
            x: ``[L, d]``, a row for each worker of this process. The result is ``[1, d]``.
        """
        return self._call("mean", x, all_reduce_wire_bytes(row_bytes(x), self.size), self._mean)

    def gather(self, x: Tensor) -> Tensor:
        """Gathers all workers' rows, in worker order (all-gather).

        Args:
            x: ``[L, b]``, a row for each worker of this process. The result is ``[1, size, b]``.
        """
        return self._call("gather", x, all_gather_wire_bytes(row_bytes(x), self.size), self._gather)

    def exchange_update(self, message: Message) -> Result:
        """Exchanges model updates, weighted by their work. The result has their mean or their rows, and names the contributors.

        A run of fixed workers counts all updates. An elastic run leaves out those that are late, or that a guard rejects.
        """
        if not message.codec.is_averaged:
            payloads = self.gather(message.payloads())[0]
            return message.result(payloads, self.everybody(Weights(self.size)))
        weights = self.weigh(message.header.work)
        mean = self.mean(weights.scaled(message.rows, self.positions))
        return Result(mean, is_mean=True, attendance=self.everybody(weights))

    def header(self, fragment: int, work: Tensor | None, describe: Callable[[], tuple[Update | None, float]]) -> Header:
        """Builds the header of an update. Only an elastic run has guards, and calls ``describe``.

        ``describe`` returns the update's description for the guards, and the fraction of its ``work`` that is to count.
        """
        if not self.elastic:
            return Header(fragment, work)
        update, share = describe()
        return Header(fragment, None if work is None else work * share, update)

    def for_updates(self, name: str) -> "World":
        """Returns the world on which to call :meth:`exchange_update` outside a job.

        An elastic run exchanges updates only on its lane, whose rounds a worker can replay to catch up.
        """
        return self.lane(name) if self.elastic else self

    def once(self, act: Callable[["World"], Value]) -> Value:
        """Calls ``act`` with this world. In a sharded worker, only the leader calls it, and broadcasts the result."""
        return act(self)

    def with_whole(self, exchange: Callable[..., Result], *vectors: Tensor, codec: Codec = ONE_VECTOR) -> Result:
        """Calls ``exchange`` with this world and ``vectors``.

        In a sharded worker, the leader first joins its processes' parts of each vector, and then divides the result among them.
        The ``codec`` says where each parameter lies in the vectors and in the result.
        """
        return exchange(self, *vectors)

    def over_parts(self, values: Tensor) -> Tensor:
        """Returns the sum of small ``values`` over the processes of this worker. On a lane, it may be called in a job."""
        return self.shard_group.sum(values)

    def mean_wire_bytes(self, num_bytes: int) -> int:
        """Returns the bytes that a worker sends for the mean of an update. Through a store, it uploads the update once."""
        return num_bytes if self.elastic else all_reduce_wire_bytes(num_bytes, self.size)

    def public_work(self, work: Tensor | None) -> float:
        """Returns this worker's work, to report it to the others; 1 if none is counted, or if a private run keeps it secret."""
        return 1.0 if work is None or self.is_private else float(work[0])

    def founders(self, **metadata: Any) -> dict[str, Any]:
        """Returns the ``metadata`` of the worker that has begun an elastic run. Other runs return this worker's own."""
        return self.exchange_metadata(metadata)[0] if self.elastic else metadata

    def weigh(self, work: Tensor | None, group_size: int = 1, order: Sequence[int] | None = None) -> Weights:
        """Gathers the workers' ``work [L]``, before an all-reduce that cannot carry it. See :meth:`Weights.of`.

        An ``order`` lists the ranks group after group.
        """
        if work is None:
            return Weights(self.size // group_size)
        everybodys = self.gather(work.to("cpu", torch.float64)[:, None]).flatten().tolist()
        return Weights.of([everybodys[rank] for rank in order] if order else everybodys, group_size)

    def everybody(self, weights: Weights) -> Attendance:
        """Returns the attendance of an exchange that has left out nobody."""
        return Attendance(range(self.size), self.positions.tolist(), weights)

    def give_up(self, reason: str) -> None:  # noqa: B027
        """Announces that this worker is about to fail. In an elastic run, the others then go on without it."""

    def transpose(self, x: Tensor) -> Tensor:
        """All-to-all: row r of a worker's result is the row that worker r had for it.

        Args:
            x: ``[L, size, b]``, each worker's rows for all workers. The result has the same shape.
        """
        return self._call("transpose", x, all_to_all_wire_bytes(row_bytes(x), self.size), self._transpose)

    def scatter_mean(self, x: Tensor) -> Tensor:
        """Reduce-scatter: gives each worker the mean of the rows that all workers have for it, in float32 at least.

        Args:
            x: ``[L, size, b]``, each worker's rows for all workers. The result is ``[L, b]``.
        """
        return self._call("scatter_mean", x, all_to_all_wire_bytes(row_bytes(x), self.size), self._scatter_mean)

    def transpose_parts(self, x: Tensor, codec: Codec) -> Tensor:
        """Like :meth:`transpose`, for rows that hold parameters. A sharded worker joins its processes' rows by the ``codec``."""
        return self.transpose(x)

    def gather_parts(self, x: Tensor, codec: Codec) -> Tensor:
        """Like :meth:`gather`, for rows that hold parameters: see :meth:`transpose_parts`."""
        return self.gather(x)

    def broadcast(self, x: Tensor) -> Tensor:
        """Returns worker 0's row.

        Args:
            x: ``[L, d]``, a row for each worker of this process. The result is ``[1, d]``.
        """
        return self._call("broadcast", x, broadcast_wire_bytes(row_bytes(x), self.rank, self.size), self._broadcast)

    def exchange(self, x: Tensor, round: MixingRound) -> Tensor:
        """Returns the rows of each worker's k peers, by point-to-point messages.

        Args:
            x: ``[L, b]``, a row for each worker of this process. The result is ``[L, k, b]``.
            round: says who receives from whom. It must be the same on all workers.
        """
        round.check(self.size)
        senders = round.senders[self.positions]
        receivers = round.receivers(self.rank)
        name = "exchange"
        if self.debug:  # workers then compare the names of their calls, and so their graphs
            name += f" {hash(tuple(round.senders.flatten().tolist()))}"
        if self.hosts.are_several:
            messages = {(sender, worker) for worker, row in enumerate(round.senders.tolist()) for sender in row}
            self.traffic.add_between_hosts(row_bytes(x) * self.hosts.leaving(messages))
        return self._call(name, x, row_bytes(x) * len(receivers), lambda x: self._exchange(x, senders, receivers))

    def exchange_with(self, x: Tensor, peers: Tensor, codec: Codec = ONE_VECTOR) -> Tensor:
        """Exchanges with peers that only the worker itself knows: ``[L, b]`` to ``[L, k, b]``.

        ``peers [L, k]`` must be mutual: if worker i names j, then j names i. With fewer than k peers, a worker names itself.
        A sharded worker joins its processes' rows by the ``codec``.
        """
        own_peers = peers[self.positions == self.rank].flatten().tolist()
        receivers = sorted(set(own_peers) - {self.rank})
        num_leaving = self.hosts.leaving((self.rank, receiver) for receiver in receivers)
        # The peers of this host's other workers are not known here, so these are assumed to send as much.
        self.traffic.add_between_hosts(row_bytes(x) * num_leaving * self.hosts.workers_here)

        def swap(x: Tensor) -> Tensor:
            if self.debug:
                self._check_mutual(peers)
            return self._exchange(x, peers, receivers)

        wire_bytes = row_bytes(x) * len(receivers)
        counted_bytes = wire_bytes if wire_bytes else None  # a worker that sends nothing counts no collective
        return self._call(f"exchange with {peers.shape[1]} peers at most", x, counted_bytes, swap)

    def _check_mutual(self, peers: Tensor) -> None:
        """Raises a ValueError if a worker names a peer that does not name it. All workers must call it."""
        everybodys = self._gather(peers)[0]
        adjacency = torch.zeros(self.size, self.size, dtype=torch.bool, device="cpu").scatter_(1, everybodys, True)
        one_sided = (adjacency & ~adjacency.T).nonzero().tolist()
        if one_sided:
            worker, peer = one_sided[0]
            raise ValueError(f"worker {worker} would wait for worker {peer}, which does not know of it")

    def exchange_by_rows(self, x: Tensor, round: MixingRound, codec: Codec = ONE_VECTOR) -> Iterator[tuple[slice, Tensor]]:
        """Like :meth:`exchange`, but yields the result in parts: a slice of the rows, and their peers' rows ``[r, k, b]``.

        It suits algorithms that read each peer's row once. The whole result may not fit into memory, and a small part is still in
        the cache when it is read. The caller must read the iterator to its end. A sharded worker joins its processes' rows
        by the ``codec``.
        """
        yield slice(0, len(x)), self.exchange(x, round)

    @abstractmethod
    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> "Lane":
        """Creates a separate channel for messages, with its own order of jobs. Every worker must call it, in the same order.

        Args:
            name: names the lane in traces and error messages.
            ranks: the members, numbered within this world; None: all. In a process without a member, L is 0.
            in_step: whether every step needs its messages, as with gradients. Between GPUs, these travel by nccl, in the order in
                which all workers start them. Others may be late without blocking a GPU: gloo sends them from the hosts' memory.
        """

    def lane_inside(self, name: str) -> "Lane":
        """Creates a lane among the processes of this worker, which must be sharded: see `sharded_world.py`."""
        raise TypeError("only a sharded worker has a lane among its own processes")

    def exchange_metadata(self, metadata: dict[str, Any]) -> list[dict[str, Any]]:
        """Returns every worker's ``metadata``, in worker order. It is sent as JSON; nothing is pickled."""
        text = json.dumps(metadata).encode()
        longest = int(self.gather(torch.tensor([[len(text)]], device="cpu")).max())
        if len(text) > longest:  # in an elastic run, a late worker's length was not counted
            text = b"{}"
        row = torch.frombuffer(bytearray(text.ljust(longest)), dtype=torch.uint8)
        return [json.loads(bytes(own.tolist())) for own in self.gather(row[None])[0]]

    def _call(self, name: str, x: Tensor, wire_bytes: int | None, primitive: Callable[[Tensor], Tensor]) -> Tensor:
        """Returns ``primitive(x)``, and counts the call unless ``wire_bytes`` is None."""
        self._count_the_call(name, x, wire_bytes)
        return primitive(x)

    def _count_the_call(self, name: str, x: Tensor, wire_bytes: int | None) -> None:
        """A process of a sharded worker counts for all of that worker's processes, which send alike."""
        if wire_bytes is not None:
            processes = self.shard_group.size
            self.traffic.add(processes * row_bytes(x), processes * wire_bytes, self._host_bytes(name, x, wire_bytes))

    def _host_bytes(self, name: str, x: Tensor, wire_bytes: int) -> int:
        """Returns the bytes that leave this host in a primitive; 0 for exchanges with peers, whose methods count them."""
        if name == "broadcast" and x.is_cuda and self.has_nccl:
            return self.hosts.along_a_chain(row_bytes(x))
        if name == "broadcast":
            return self.hosts.down_a_tree(row_bytes(x))
        takes_a_ring = name == "mean" or (name in ("gather", "scatter_mean") and x.is_cuda and self.has_nccl)
        if takes_a_ring:
            return self.hosts.in_a_ring(wire_bytes)
        if name in ("gather", "transpose", "scatter_mean"):
            return self.hosts.to_all(wire_bytes)
        return 0

    @property
    def has_nccl(self) -> bool:
        return False

    # --- the transport: a subclass only moves the data, because the public methods count the bytes -------------------

    @abstractmethod
    def _mean(self, x: Tensor) -> Tensor: ...

    @abstractmethod
    def _gather(self, x: Tensor) -> Tensor: ...

    @abstractmethod
    def _transpose(self, x: Tensor) -> Tensor: ...

    def _scatter_mean(self, x: Tensor) -> Tensor:
        dtype = torch.promote_types(x.dtype, torch.float32)
        by_sender = self._transpose(x).transpose(0, 1).to(dtype)  # [size, L, b]
        return rank_ordered_mean(by_sender)

    @abstractmethod
    def _broadcast(self, x: Tensor) -> Tensor: ...

    @abstractmethod
    def _exchange(self, x: Tensor, senders: Tensor, receivers: list[int]) -> Tensor:
        """Returns the rows of ``senders [L, k]``; ``receivers`` are those that receive from ``rank``."""


class Lane(World):
    """A world that runs jobs in the background, in the order of their submission. All members start the same jobs in order."""

    rows: Tensor
    """int64: the members that live in this process, as indices into its tensors ``[L, ...]``; empty if there is none."""
    runs_inline = False
    """Whether jobs run in the thread that starts them, as with nccl, which blocks only the GPU."""

    @property
    def is_inside(self) -> bool:
        """Whether the caller is one of this lane's jobs."""
        return False

    @abstractmethod
    def start(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        """Submits ``job(*arguments)`` to this lane, and returns its ``InFlight``.

        Args:
            job: a blocking function. It may call this lane's primitives, but must not start another job on this lane.
            arguments: passed to ``job``. Nobody may write to their tensors until the result is taken.
        """

    def run(self, job: Callable[[], Any]) -> Any:
        """Runs a job after the earlier ones, and returns its result. With nccl, it runs on the caller's stream."""
        return self.start(job).take()

    def start_overlapping(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        """Like :meth:`start`, for a job that needs nothing of the one before. A GPU may compress one while it sends the other.

        Take the results of such jobs before the lane gets any other. Read large ones by ``InFlight.borrowed``, or a GPU
        reserves memory for all that the host has launched ahead of it.
        """
        return self.start(job, *arguments)

    def on_its_stream(self) -> AbstractContextManager[None]:
        """Context in which reading a tensor, or starting a job, waits only for this lane's kernels, and not for the caller's."""
        return nullcontext()

    def start_pipelined(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        """Like :meth:`start`, for a job that calls one primitive once, and needs nothing of the jobs that are still in flight.

        A lane may then send its message while earlier jobs of this kind wait for their answers. Results keep their order.
        """
        return self.start(job, *arguments)


def row_bytes(x: Tensor) -> int:
    return x.shape[1:].numel() * x.element_size()
