"""Lets the processes of a shard group act as one rank towards the other workers.

Each of the shard group's processes runs the strategy on the parameters that it owns, with a ``ShardedWorld``.

Only the leader, the worker's rank 0, is connected to the other workers. The followers communicate through it:

- For an update of the model, the leader gathers all processes' parts, joins them into the message of a whole model, exchanges
  that, and scatters the result. So no payload shows how a worker is sharded.
- For any other exchange, the leader sends its own row ``[1, b]``. It broadcasts the result to the followers.

That relay is slow: it passes the leader's memory and one connection. So among fixed hosts of equal size, gradients and updates go
around it. Each process sends its own part to its peers, the processes with its local rank in the other hosts.

All processes of a worker must make the same calls, and start the same jobs, in the same order.

The classes inherit from ``WorldWrapper`` (`around.py`), which holds the wrapped world as ``inner``, and passes every plain
collective through ``once``. A message's ``Codec`` says where each parameter lies in a row of length b.
"""

import copy
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from functools import partial, wraps
from typing import Any, NamedTuple
from weakref import WeakSet

import torch
from torch import Tensor

from disttrain.core.parameters import Fragment, Layout
from disttrain.worlds.around import WorldWrapper
from disttrain.worlds.messages import ONE_VECTOR, Attendance, Codec, Message, Refusal, Result
from disttrain.worlds.model_part import FILLER, ModelPart
from disttrain.worlds.pipelined_lane import PipelinedLane
from disttrain.worlds.shard_group import MAIN, ShardGroup, Value
from disttrain.worlds.stacked_world import StackedWorld
from disttrain.worlds.torch_world import TorchLane, TorchWorld
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.weighing import Weights
from disttrain.worlds.world import InFlight, Lane, MixingRound, World

LEADER_ATTRIBUTES = ("size", "rank", "ids", "positions", "elastic", "is_private", "is_newcomer", "bills_requests")
"""The attributes that followers take from the leader's world."""


class ShardPeers(NamedTuple):
    """A process's direct connection to its peers, in a run whose shard groups are fixed and have equally many processes."""

    everybody: TorchWorld
    """The world of all shard groups' processes."""
    across: Sequence[int]
    """The ranks in it of the processes with this local rank, one of each shard group."""


class ShardedWorld(WorldWrapper):
    """The run's workers, as one process of a ``shard_group`` sees them. Only the leader passes an ``outer`` world.

    Only the training thread may call it. Jobs use a :class:`ShardedLane`.

    Attributes:
        peers: None if all messages pass the leader.
        on_start: is called before each job starts. In an elastic run, the leader's lane then reads some weights of the common
            model for a checksum, which is a collective of the shard group. The followers make their matching call here.
    """

    shard_group: ShardGroup

    def __init__(
        self,
        shard_group: ShardGroup,
        outer: World | None,
        device: torch.device,
        peers: ShardPeers | None = None,
        traffic: Traffic | None = None,
    ) -> None:
        super().__init__(outer or StackedWorld(1))  # a follower exchanges nothing in its inner world
        self.traffic = traffic or self.traffic
        self.shard_group = shard_group
        self.device = device
        self.peers = peers
        attributes = shard_group.from_leader(lambda: {name: getattr(outer, name) for name in LEADER_ATTRIBUTES})
        vars(self).update(attributes)
        self.on_start: Callable[[], object] = lambda: None
        self.whole: Sequence[Fragment] = ()
        self.kept: Sequence[Sequence[Fragment]] = ()
        self._lanes: list[ShardedLane] = []
        self._num_parts = shard_group.from_leader(lambda: self.inner.num_parts)

    def divide(self, part: ModelPart, whole: Sequence[Fragment], kept: Sequence[Sequence[Fragment]]) -> None:
        """Stores how the model is sharded: this process's ``part``, the ``whole`` fragments, and what each rank has ``kept``.

        A fragment is a group of parameters that is exchanged in one message. ``kept[rank][i]`` is a rank's part of ``whole[i]``.
        """
        self.part = part
        self.whole = whole
        self.kept = kept

    def with_part(self, part: ModelPart) -> "ShardedWorld":
        """Returns the same world for a second strategy, which has another ``part`` of the model."""
        world = copy.copy(self)
        world.part = part
        return world

    @property
    def side(self) -> World:
        """The world for the driver's own exchanges. It cannot be ``inner``, which in a follower is connected to nobody."""
        return self

    @property
    def outer(self) -> World:
        """The world between the shard groups' leaders. It is outside the shard group, but this wrapper holds it as ``inner``."""
        return self.inner

    @property
    def members(self) -> list[int]:
        """The present workers. Only the leader knows who has joined or left, so a follower assumes the run's original workers."""
        return self.inner.members if self.shard_group.is_leader else list(range(self.size))

    @property
    def num_parts(self) -> int:
        """The number of parts of the data set. Everywhere else in this module, a part is a process's slice of the model."""
        return self._num_parts

    def note_members(self) -> None:
        """Broadcasts the leader's ``num_parts``, and whether an original worker is missing. The next batches depend on both."""
        self._num_parts, self.lacks_founders = self.shard_group.from_leader(
            lambda: (self.inner.num_parts, self.inner.lacks_founders)
        )

    def once(self, act: Callable[[World], Value]) -> Value:
        """Calls ``act`` with the leaders' world in the leader alone, and returns its result in the whole shard group."""
        return self.shard_group.from_leader(lambda: act(self.inner))

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        """Returns a lane of all workers.

        Without peers, all its messages pass the leader. With peers, updates go straight to them. A lane for gradients
        (``in_step``) sends everything straight to them.
        """
        if ranks is not None:
            raise ValueError("sharded workers have no lanes for groups of them")
        if in_step and self.peers is not None:
            return self._lane_of_peers(name, self.peers)
        if self.elastic and self._lanes:  # all lanes of an elastic run are one
            return self._lanes[-1]
        inner = self.inner.lane(name) if self.shard_group.is_leader else _FollowersLane(self, name)
        assert isinstance(inner, TorchLane)
        lane_class = ShardedLane if self.peers is None else PeersLane
        self._lanes.append(lane_class(self, inner, channel=MAIN + 1 + len(self._lanes)))
        return self._lanes[-1]

    def _lane_of_peers(self, name: str, peers: ShardPeers) -> Lane:
        """Returns a lane straight to the peers. It has this worker's identity, and counts into this worker's traffic."""
        lane = peers.everybody.lane(name, peers.across, in_step=True)
        lane.ids = self.ids
        lane.traffic = self.traffic
        lane.debug = self.debug
        lane.shard_group = self.shard_group
        lane.part = self.part
        lane.hosts = self.inner.hosts._replace(copies=float(self.shard_group.size))  # each of its processes has such a lane
        return lane

    def lane_inside(self, name: str) -> Lane:
        """Returns a lane of this shard group's own processes, for what every step needs. Its bytes are not counted."""
        assert self.peers is not None
        lane = self.peers.everybody.lane(name, self.shard_group.ranks, in_step=True)
        lane.traffic = Traffic()
        return lane

    def for_updates(self, name: str) -> World:
        """Returns a lane even in a fixed run, because only a :class:`ShardedLane` can exchange the processes' parts."""
        return self.lane(name)

    def exchange_update(self, message: Message) -> Result:
        raise TypeError("a sharded worker exchanges its updates on a lane")

    def await_jobs(self, seconds: float) -> None:
        """Waits for each job in flight, for ``seconds`` at most, and takes no result. The driver calls it when it detaches."""
        flights = [flight for lane in self._lanes for flight in lane.flights]
        for flight in flights:
            flight.wait(seconds)


class _FollowersLane(PipelinedLane):
    """Runs a follower's jobs in the same order as the leader's lane runs its own. It has no process group and no primitives."""

    def __init__(self, world: ShardedWorld, name: str) -> None:
        vars(self).update({attribute: getattr(world, attribute) for attribute in LEADER_ATTRIBUTES})
        self.traffic = world.traffic
        self.debug = world.debug
        self.device = world.device
        self._open(name)

    @property
    def has_nccl(self) -> bool:
        return False


class ShardedLane(WorldWrapper, Lane):
    """A lane of a :class:`ShardedWorld`. It wraps the real lane in the leader, and a ``_FollowersLane`` in a follower.

    The training thread starts jobs, which run in the wrapped lane's threads. The processes' jobs send to each other on the shard
    group's gloo group, with ``channel`` as the tag. So their messages never mix with those of the training thread or of another
    lane.
    """

    inner: TorchLane
    shard_group: ShardGroup

    def __init__(self, world: ShardedWorld, lane: TorchLane, channel: int) -> None:
        super().__init__(lane)
        self.shard_group = world.shard_group
        self.part = world.part
        self.rows = lane.rows
        self.flights = WeakSet[InFlight]()
        self._world = world
        self._channel = channel

    @property
    def is_inside(self) -> bool:
        return self.inner.is_inside

    def start(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        return self._start_job(self.inner.start, job, arguments)

    def start_pipelined(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        return self._start_job(self.inner.start_pipelined, job, arguments)

    def _start_job(self, start: Callable[..., InFlight], job: Callable[..., Any], arguments: tuple[Any, ...]) -> InFlight:
        self.shard_group.check_in_step()
        self._world.on_start()
        flight = start(job, *arguments)
        self.flights.add(flight)
        return flight

    def _in_a_job(self, act: Callable[[], Value]) -> Value:
        """Calls ``act`` at once if the caller is a job of this lane. Otherwise starts it as a job, and waits for its result."""
        return act() if self.is_inside else self.start(act).take()

    def _await_leader(self, send: Callable[[], object] = lambda: None) -> Any:
        """Runs in a follower's job: calls ``send``, and returns the leader's answer."""
        assert isinstance(self.inner, PipelinedLane)
        with self.inner.receiving(send):
            return self.shard_group.await_answer(self._channel)

    def once(self, act: Callable[[World], Value]) -> Value:
        """Like :meth:`ShardedWorld.once`, but in a job: the leader calls ``act`` with the real lane."""

        @wraps(act)
        def job() -> Value:
            if self.shard_group.is_leader:
                return self.shard_group.answer(lambda: act(self.inner), self._channel)
            return self._await_leader()

        return self._in_a_job(job)

    def over_parts(self, values: Tensor) -> Tensor:
        """Sums small ``values`` over the shard group's processes, in a job. Nothing is sent to other workers."""

        def job() -> Any:
            collect = partial(self.shard_group.collect, values.cpu(), self._channel)
            if self.shard_group.is_leader:
                return self.shard_group.answer(lambda: sum(collect()), self._channel)
            return self._await_leader(collect)

        total: Tensor = self._in_a_job(job)
        return total.to(values.device)

    # --- updates -----------------------------------------------------------------------------------------------------

    def exchange_update(self, message: Message) -> Result:
        """Exchanges this process's part of a fragment's update. The leader sends the whole fragment, in one message."""
        fragment = message.header.fragment

        def exchange(world: World, rows: Tensor) -> Result:
            whole_codec = message.codec.of(self._world.whole[fragment].layout)
            return world.exchange_update(Message(rows, whole_codec, message.header))

        return self._in_a_job(lambda: self._relay(exchange, [message.rows], message.codec, fragment))

    def with_whole(self, exchange: Callable[..., Result], *vectors: Tensor, codec: Codec = ONE_VECTOR) -> Result:
        """Calls ``exchange`` in the leader with the whole model's ``vectors``. Each process passes and gets its own part."""
        return self._in_a_job(lambda: self._relay(exchange, vectors, codec, 0))  # fragment 0 must be the whole model

    def exchange_by_rows(self, x: Tensor, round: MixingRound, codec: Codec = ONE_VECTOR) -> Iterator[tuple[slice, Tensor]]:
        yield slice(0, 1), self._rows_with_whole(lambda world, whole: world.exchange(whole, round), x, codec)

    def exchange_with(self, x: Tensor, peers: Tensor, codec: Codec = ONE_VECTOR) -> Tensor:
        return self._rows_with_whole(lambda world, whole: world.exchange_with(whole, peers), x, codec)

    def transpose_parts(self, x: Tensor, codec: Codec) -> Tensor:
        """Takes ``x [1, size, b]``. The relay joins matrices row by row, so the leading axis is removed for it."""
        return self._rows_with_whole(lambda world, whole: world.transpose(whole[None]), x[0], codec)

    def gather_parts(self, x: Tensor, codec: Codec) -> Tensor:
        return self._rows_with_whole(lambda world, whole: world.gather(whole), x, codec)

    def _rows_with_whole(self, exchange: Callable[[World, Tensor], Tensor], x: Tensor, codec: Codec) -> Tensor:
        """Like :meth:`with_whole`, for an ``exchange`` that returns a plain tensor ``[1, k, b]`` with the rows of k workers."""

        def as_a_result(world: World, whole: Tensor) -> Result:
            return Result(exchange(world, whole)[0], False, world.everybody(Weights(world.size)))

        return self.with_whole(as_a_result, x, codec=codec).rows[None]

    def _relay(self, exchange: Callable[..., Result], own: Sequence[Tensor], codec: Codec, fragment: int) -> Result:
        """Gathers the processes' parts in the leader, calls ``exchange`` there, and returns this process's part of the result."""
        sent = [vector.cpu() for vector in own]
        if self.shard_group.is_leader:
            result = self._relay_as_leader(exchange, sent, codec, fragment)
        else:
            answer = self._await_leader(lambda: self.shard_group.collect(sent, self._channel))
            result = _from_plain(*answer)
        return result._replace(rows=result.rows.to(own[0].device))

    def _relay_as_leader(self, exchange: Callable[..., Result], own: Sequence[Tensor], codec: Codec, fragment: int) -> Result:
        whole_layout = self._world.whole[fragment].layout
        part_layouts = [fragments[fragment].layout for fragments in self._world.kept]
        parts = self.shard_group.collect(own, self._channel)  # parts[rank][i] is that process's part of vector i
        wholes = [_joined(codec, rows, part_layouts, whole_layout) for rows in zip(*parts, strict=True)]

        def part_for(whole: Result, rank: int) -> Result:
            return _part_of(whole, codec, whole_layout, part_layouts[rank], parts[rank][0])

        def answer_for(whole: Result, rank: int) -> list[Any]:
            return _as_plain(part_for(whole, rank))

        whole = self.shard_group.answer(lambda: exchange(self.inner, *wholes), self._channel, answer_for)
        return part_for(whole, 0)


class PeersLane(ShardedLane):
    """A lane among equal hosts, which divide the model alike. Each process exchanges its part of an update with its peers.

    That takes gloo, and a connection of its own. All small messages still pass the leader, so that the processes decide alike.
    """

    def __init__(self, world: ShardedWorld, lane: TorchLane, channel: int) -> None:
        super().__init__(world, lane, channel)
        assert world.peers is not None
        self._peers = world.peers.everybody.lane(f"parts of {lane.name}", world.peers.across)
        self._peers.debug = world.debug

    def start_pipelined(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        """Starts an ordinary job, because the lane to the peers runs one exchange at a time."""
        return self.start(job, *arguments)

    def exchange_update(self, message: Message) -> Result:
        if not message.codec.has_parameters:  # all processes have the same row, so only the leader sends it
            return super().exchange_update(message)
        header = message.header
        if header.work is not None:  # all parts must have the same weight, so all processes take the leader's work
            leaders_work = self.once(lambda _: header.work)
            message = message._replace(header=header._replace(work=leaders_work))
        return self.with_whole(lambda peers: peers.exchange_update(message))  # no vectors: the message has the rows

    def with_whole(self, exchange: Callable[..., Result], *vectors: Tensor, codec: Codec = ONE_VECTOR) -> Result:
        """Calls ``exchange`` in every process, with the lane to its peers and its part of the ``vectors``. Nothing is joined."""

        @wraps(exchange)
        def job() -> Result:
            own = Traffic(compression=self.traffic.compression)  # fresh counters, for this process and this exchange alone
            self._peers.traffic = own
            result = exchange(self._peers, *vectors)
            self._count(own)
            return result

        return self._in_a_job(job)

    def _count(self, own: Traffic) -> None:
        """Counts the bytes of all the shard group's processes, whose parts differ in size."""
        payload_bytes, wire_bytes = self.over_parts(torch.tensor([own.payload_bytes, own.wire_bytes], device="cpu"))
        self.traffic.add(int(payload_bytes), int(wire_bytes))


def _joined(codec: Codec, parts: Sequence[Tensor], part_layouts: Sequence[Layout], whole_layout: Layout) -> Tensor:
    """Joins the processes' rows ``parts`` into rows with the ``whole_layout``."""
    _, row_length = codec.slices(whole_layout)
    whole = parts[0].new_zeros(len(parts[0]), row_length)
    for part, part_layout in zip(parts, part_layouts, strict=True):
        _copy(codec, part, part_layout, whole, whole_layout)
    return whole


def _part_of(whole: Result, codec: Codec, whole_layout: Layout, part_layout: Layout, sent: Tensor) -> Result:
    """Cuts the parameters of ``part_layout`` out of a result, for the process that has ``sent`` that row."""
    if whole.is_mean:
        codec = codec.of_the_mean
    _, row_length = codec.slices(part_layout)
    rows = whole.rows.new_zeros(len(whole.rows), row_length)
    if part_layout.params[0].name == FILLER:  # a dummy parameter, in a process that owns nothing of this fragment
        filler = codec.zeros(1, rows) if whole.is_mean else sent
        rows[:, : filler.shape[1]] = filler
    _copy(codec, whole.rows, whole_layout, rows, part_layout)
    return whole._replace(rows=rows)


def _copy(codec: Codec, source: Tensor, source_layout: Layout, target: Tensor, target_layout: Layout) -> None:
    """Copies the parameters that two messages have in common."""
    source_slices, _ = codec.slices(source_layout)
    target_slices, _ = codec.slices(target_layout)
    for name in source_slices.keys() & target_slices.keys():
        target[:, target_slices[name]] = source[:, source_slices[name]]


def _as_plain(result: Result) -> list[Any]:
    """Turns a result into tensors and plain values, because the shard group's messages (`packing.py`) can hold nothing else."""
    attendance = result.attendance
    lists = {"contributors": list(attendance.contributors), "indices": list(attendance.indices)}
    return [result.rows, result.is_mean, asdict(attendance) | lists]


def _from_plain(rows: Tensor, is_mean: bool, attendance: dict[str, Any]) -> Result:
    if attendance["refusal"] is not None:
        attendance["refusal"] = Refusal(*attendance["refusal"])
    attendance["weights"] = Weights(**attendance["weights"])
    return Result(rows, is_mean, Attendance(**attendance))
