"""The common base of gossip: workers mix their parameters with a few peers', without a server and without all-reducing models.

A topology names the pairs of a round, a communication schedule decides whether they exchange, and a strategy uses the result.

Mixing is the addition of flows, x_i ← x_i + Σ_j w_ij (x_j − x_i). Both ends of a pair add opposite amounts, computed from the
same two vectors. So the sum over all workers is preserved, up to rounding, even if one end adds its flow later.

Begin to read at ``after_step``, which the driver calls. Vectors are ``[L, d]``, with a row for each worker of this process. In a
sharded worker, ``x`` is up to date and may be changed only inside ``world.part.live()``.

A ``Mixing`` has one round's peers and weights w. A worker has up to k peers, and sends each a message of b entries, which holds c
vectors. A *trigger* lets each pair skip an exchange while its models are close (`communication.py`). A group of workers, usually
a host, averages gradients in every step and gossips as one worker: each member sends its part of the model.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from typing import ClassVar, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from disttrain.compression.means.vector_parts import SentParts, Uncut, VectorParts
from disttrain.core.parameters import Layout
from disttrain.strategies.base import MERGED, StrategyConfig, share_of_ddp
from disttrain.strategies.gossip.communication import (
    AlwaysConfig,
    CommunicationConfig,
    Known,
    Trigger,
    WindowConfig,
    active_pairs,
    squared_length,
)
from disttrain.strategies.needs import Capability, Need
from disttrain.strategies.rounds import InRounds
from disttrain.strategies.topology import (
    BaseGraphConfig,
    CompleteConfig,
    Mixing,
    Topology,
    TopologyConfig,
    check_keeps_mean,
)
from disttrain.worlds.bounded_mean import sent_entries
from disttrain.worlds.messages import EMPTY_HEADER, Attendance, Header, Vectors
from disttrain.worlds.peers import Peers
from disttrain.worlds.traffic import all_gather_wire_bytes, all_reduce_wire_bytes
from disttrain.worlds.world import InFlight, Lane, World


@lru_cache(maxsize=2)
def complete(size: int) -> Topology:
    return CompleteConfig().build(size)


class Flows(NamedTuple):
    """The result of an exchange with peers."""

    flow: Tensor
    """``[L, b]``: the amount Σ_j w_ij (x_j − x_i) that each worker adds to its vector."""
    distance: Tensor
    """``[L, 1]``: each worker's mean squared distance to its peers, or −1 if it had none."""
    attendance: Attendance | None = None
    learned: tuple[Known, Tensor] | None = None
    """The trigger's new state, and its estimate of the consensus distance ``[L, 1]``."""


class Gossip(InRounds):
    """The base of gossip strategies. A subclass defines :meth:`combine`, usually by :meth:`start` and :meth:`land`.

    Threads: :meth:`_flows`, :meth:`_triggered_flows` and :meth:`_merged` run as jobs on the lane, and so do their helpers
    :meth:`flows` and :meth:`_message`. A job returns the flows, and never changes the parameters. :meth:`mixing_after` and
    :meth:`build_topology` change no state, because in an elastic run both threads call them. All other methods run in the
    training loop's thread.

    Attributes:
        between: the world whose workers are peers: the lane, or that of the groups.
        parts: what this process sends of its workers' models. Exchanges and their flows have only that.
    """

    vectors_sent = 1
    """The number of vectors of the parameters' size that are sent to each peer."""
    half_precision = False
    """Whether these vectors are rounded to float16, unless they have 16 bits already."""
    states: ClassVar[tuple[str, ...]] = ()
    """The attributes of a subclass that checkpoints save for each worker: "momentum" stands for ``self._momentum``."""
    temporary_copies = 3.0

    def __init__(self, config: "GossipConfig") -> None:
        super().__init__(config)
        self.period = config.period
        self.trigger = config.communication.trigger()

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self.lane = world.lane("gossip")
        self.between = self.groups or self.lane
        if self.groups is None:
            self.parts: SentParts = Uncut(layout, world.part.whole(layout))
        else:
            self.parts = VectorParts(layout, self.groups)
        self._dtype = x.dtype
        self._sent_dtype = torch.float16 if self.half_precision and x.element_size() > 2 else x.dtype
        self._peers = Peers.of(self.between, self.vectors_sent)  # the transport, for fixed or for elastic workers
        self.topology = self.build_topology(self._peers.planned)
        if self.trigger is not None:
            self.trigger.begin(self.parts.own(x))
        self._schedule = self.config.communication.fitted(self.context.total_steps, self.period, *self._costs)
        self._peer_distance = x.new_zeros(len(self.between.ids), 1)
        self._sent_by_all = torch.zeros(1, 1, dtype=torch.int64, device="cpu")

    def before_step(self) -> bool:
        self._remember_common_model()
        if self.steps != 0:
            return True
        with self.world.part.live():  # the first round opens, and reads the parameters
            return super().before_step()

    def _remember_common_model(self) -> None:
        """Copies the model before this worker's first step of an elastic run. The guards measure distances from that copy."""
        if self._peers.needs_common_model:
            with self.world.part.live():
                self._peers.common = self.x.clone()

    def _describe(self) -> Header:
        """Returns the header of the next message. Only the guards of an elastic run need more than a plain one."""
        if self._peers.common is None:
            return EMPTY_HEADER
        update, _ = self.context.validity.next_update(0, self._peers.common)
        return Header(update=update)

    def join(self) -> None:
        """Makes the next step take the loaded model as the one from which the guards measure distances."""
        self._peers.common = None

    def recover(self) -> None:
        """Goes back to the mean of the models last fetched, because a guard has left out this worker's model."""
        assert self._peers.common is not None
        self.settle()
        self.x.copy_(self._peers.common)
        self.restart(self.x)

    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> str:
        """Merges the models, because a worker's further state only makes sense together with its peers'."""
        self.x.copy_(self._merge())
        self.open()
        if self.trigger is not None:
            self.trigger.begin(self.parts.own(self.x))
        return MERGED

    def build_topology(self, size: int) -> Topology:
        return self.config.topology.build(size, self.seed)

    # --- a round -----------------------------------------------------------------------------------------------------

    def after_step(self) -> None:
        self._steps += 1
        mixing = self.round_due()
        if mixing is not None:
            with self.world.part.live():
                self.combine(mixing)

    def combine(self, mixing: Mixing) -> None:
        """Mixes the workers' parameters after a step in which an exchange is due."""

    @property
    def exchange_due(self) -> bool:
        return super().exchange_due and self._schedule.rate(self.steps + 1) > 0

    def round_due(self) -> Mixing | None:
        return self.mixing_after(self.steps, self.topology)

    def mixing_after(self, steps: int, topology: Topology) -> Mixing | None:
        """Returns the pairs that exchange after so many ``steps``, with their weights; None if no exchange is due."""
        number, rest = divmod(steps, self.period)
        rate = self._schedule.rate(steps)
        ends_a_round = number > 0 and rest == 0
        if not ends_a_round or rate == 0 or topology.size == 1:
            return None
        if self._schedule.reaches_all(steps):
            topology = complete(topology.size)
        # Otherwise all pairs exchange or none, because a part of a one-way round would change the workers' mean.
        pairs_draw_alone = topology.symmetric or self.config.push_sum
        mixing = active_pairs(topology.round(number - 1), rate, self.seed, number, pairs_draw_alone)
        return mixing if mixing.degree else None  # degree 0: no pair was drawn

    def count(self, mixing: Mixing) -> None:
        """Counts the round's messages. With a trigger it is not known how many are sent."""
        if self.trigger is None:
            self._sent_by_all += len(mixing.links.receivers)

    def start(self, mixing: Mixing, x: Tensor) -> InFlight:
        """Starts to exchange vectors ``x [L, c·d]``, whose first d entries are parameters; ``x`` is lent until :meth:`land`."""
        self.count(mixing)
        if self.trigger is None:
            return self.lane.start(self._flows, x, mixing, self.steps, self._describe())
        return self.lane.start(self._triggered_flows, x, mixing, self.trigger, self.trigger.known)

    def land(self, flight: InFlight) -> Tensor:
        """Waits for an exchange, and returns its flows ``[L, c·d]``, which the caller adds."""
        flow, distance, attendance, learned = flight.take()
        if attendance is not None:
            self.context.validity.note(attendance)
        if self.trigger is not None:
            self.trigger.land(distance >= 0, *learned)
        self.measured(distance)
        return flow

    def measured(self, distance: Tensor) -> None:
        """Stores each worker's mean squared distance to its peers ``[L, 1]``; −1 means that it had none."""
        distance = self.world.shard_group.sum(distance)
        self._peer_distance = torch.where(distance < 0, self._peer_distance, distance)
        if not self._peer_distance.isfinite().all():
            raise RuntimeError(f"diverged: after {self.steps} steps some worker's parameters are not finite any more")

    # --- on the lane -------------------------------------------------------------------------------------------------

    def _flows(self, x: Tensor, mixing: Mixing, step: int, header: Header) -> Flows:
        """Runs on the lane: exchanges ``x`` with the round's peers, and computes the flows."""

        def among(size: int) -> Mixing | None:
            """Returns the round for ``size`` workers. In an elastic run, only the exchange shows how many take part."""
            topology = self.topology if size == self.topology.size else self.build_topology(size)
            return self.mixing_after(step, topology)

        message = self._message(x)
        models, weights, attendance = self._peers.receive(message, header, mixing, among)
        return Flows(*self.flows(message, models, weights), attendance)

    def _triggered_flows(self, x: Tensor, mixing: Mixing, trigger: Trigger, known: Known) -> Flows:
        """Runs on the lane: like :meth:`_flows`, but only pairs that the ``trigger`` finds far apart exchange models."""
        own = x[:, : self.parts.layout.d]
        estimate = trigger.estimate(own, known, self.topology.size, self.between.over_parts)
        message = self._message(x)
        received, weights = trigger.exchange(self.between, message, mixing, estimate, Vectors(self.vectors_sent))
        flow, distance = self.flows(message, [(slice(None), received)], weights)
        mixed = own + flow[:, : own.shape[1]]
        known = trigger.measured(mixed, self.lane.over_parts(distance), weights, known, self.topology.size)
        return Flows(flow, distance, learned=(known, estimate))

    def flows(self, x: Tensor, received: Iterable[tuple[slice, Tensor]], weights: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the flows for vectors ``x [L, b]``, and the distances.

        ``received`` yields a slice of r workers at a time, and their peers' vectors ``[r, k, b]``, which are overwritten. Both
        ends of a pair give the difference the same weight, one of ``weights [L, k]``; 0 where a worker had no peer.
        """
        flow = torch.zeros_like(x, dtype=self._dtype)
        distance = flow.new_zeros(len(x), 1)
        num_peers = torch.zeros(len(x), 1, device=x.device)
        weights = weights.to(flow)
        for rows, theirs in received:
            for peer in range(theirs.shape[1]):
                # Separate operations, each with its own rounding: fused kernels round differently at the end of a row.
                difference = theirs[:, peer].to(flow).sub_(x[rows])
                weight = weights[rows, peer : peer + 1]
                distance[rows] += squared_length(difference[:, : self.parts.layout.d]).to(flow) * (weight != 0)
                num_peers[rows] += weight != 0
                flow[rows] += difference.mul_(weight)
        distance = torch.where(num_peers > 0, distance / num_peers.clamp(min=1), -1.0)
        if self.groups is not None:
            distance = self.groups.over_parts(distance)
        return flow, distance

    def _message(self, x: Tensor) -> Tensor:
        """Returns what each worker sends of ``x``. Its flows come from that too, so rounding does not change the sum."""
        if self._sent_dtype == self._dtype:
            return x
        largest = torch.finfo(self._sent_dtype).max
        return x.to(self._sent_dtype).clamp_(-largest, largest)

    # --- results, state and descriptions -----------------------------------------------------------------------------

    @property
    def ends_merged(self) -> bool:
        return self.config.merge

    @property
    def merge_lane(self) -> Lane | None:
        return self.lane if self.config.merge else None

    def finish(self) -> Tensor:
        return self._merge() if self.config.merge else self.evaluation()

    def _merge(self) -> Tensor:
        """Returns the mean ``[1, d]`` of all workers' parameters."""
        return self.parts.whole(self.lane.start(self._merged, self.parts.own(self.x), self._describe()).take())

    def _merged(self, x: Tensor, header: Header) -> Tensor:
        """Runs on the lane: averages this process's part of all models. Push-sum overrides it to weight them."""
        return self._peers.merge(x, header)

    @property
    def metrics(self) -> dict[str, float]:
        """Worker 0's mean squared distance to its last peers, and the number of models that all workers have sent, if known."""
        sent = {"sent_by_all": float(self._sent_by_all)} if self.trigger is None else self.trigger.metrics
        return {"peer_distance": float(self._peer_distance[0])} | sent

    @property
    def shared(self) -> dict[str, Tensor]:
        return {"steps": self._steps, "sent_by_all": self._sent_by_all}

    @property
    def local(self) -> dict[str, Tensor]:
        own = {name: getattr(self, f"_{name}") for name in ("peer_distance", *self.states)}
        if self.trigger is not None:
            own |= self.trigger.local
        return own

    @property
    def message_bytes(self) -> int:
        return self.vectors_sent * self._entries_sent * self._sent_dtype.itemsize

    @property
    def _entries_sent(self) -> int:
        """The entries of the model that one worker sends."""
        return self.parts.of_the_host.d // self.group_size

    @property
    def _costs(self) -> tuple[int, int]:
        """Bytes that a worker sends in a round in which all pairs exchange, and for the merge at the end."""
        entry_bytes = self.x.element_size()
        num_messages = self.topology.fan_out
        bytes_in_group = all_gather_wire_bytes(self._entries_sent * entry_bytes, self.group_size)
        round_bytes = num_messages * self.message_bytes + bytes_in_group if num_messages else 0
        if not self.config.merge:
            return round_bytes, 0
        size = self.between.size
        merge_bytes = all_reduce_wire_bytes(sent_entries(self._entries_sent, size) * entry_bytes, size) + bytes_in_group
        return round_bytes, merge_bytes

    @property
    def description(self) -> str:
        sent = self._costs[0]
        every = "step" if self.period == 1 else f"{self.period} steps"
        end = self._schedule.description + ("; merged at the end" if self.config.merge else "")
        inside = f"gradients inside groups of {self.group_size} in every step; between them " if self.group_size > 1 else ""
        share = share_of_ddp(self, sent)
        peers = f"with {'fixed' if self.topology.period == 1 else 'changing'} peers (topology {self.topology.name})"
        rounded = "" if self._sent_dtype == self._dtype else ", in 16 bits"
        return f"{inside}{peers}{rounded}, after every {every} {sent:,} bytes per worker at most{share}{end}"


class GossipConfig(StrategyConfig):
    push_sum: ClassVar[bool] = False
    """Whether messages include weights, so that a round may change the plain mean of the models."""
    adds_flows: ClassVar[bool] = False
    """Whether the new parameters are the mixed ones, as a trigger assumes."""
    supports_sharding: ClassVar[bool] = False
    """Whether the strategy touches its parameters only inside ``world.part.live()``, as a sharded worker requires."""
    why_not_elastic: ClassVar[str] = "its state depends on who the peers are"
    """The reason why workers cannot join or leave, for the error message; empty if they can."""
    fixed_peers: ClassVar[bool] = False
    """Whether workers must have the same peers in every round."""
    topology: TopologyConfig = BaseGraphConfig()
    """The topology: which workers exchange models in a round."""
    communication: CommunicationConfig = AlwaysConfig()
    """The schedule: in which rounds workers exchange models."""
    period: int = Field(1, ge=1)
    """Local steps in a round."""
    merge: bool = True
    """Average all workers' models at the end. false: the result is worker 0's own model."""

    def check_settings(self) -> None:
        if self.communication.trigger() is not None and not self.adds_flows:
            raise ValueError("communication.name=triggered is for strategies in which workers go where mixing takes them")
        if self.fixed_peers and isinstance(self.communication, WindowConfig) and self.communication.everybody:
            raise ValueError(f"{self.name} needs the same peers in every round, so communication.everybody must be false")

    def check_world(self, world_size: int) -> None:
        topology = self.topology.build(world_size)
        if self.communication.trigger() is not None and not topology.symmetric:
            raise ValueError(f"name=triggered lets both ends of a pair decide, and {topology.name} is one-way: use base_graph")
        if self.fixed_peers and topology.period != 1:
            raise ValueError(f"{self.name} needs the same peers in every round: use ring, torus, star, complete or edges")
        if not self.push_sum:
            check_keeps_mean(topology)

    def needs(self) -> Iterator[Need]:
        name = f"name={self.name}"
        if self.why_not_elastic:
            yield Need(Capability.FIXED_MEMBERS, name, self.why_not_elastic, "use dpsgd")
        if self.communication.trigger() is not None:
            yield Need(Capability.FIXED_MEMBERS, "communication.name=triggered", "pairs decide among themselves", "use always")
        yield Need(Capability.OTHERS_UPDATES, name, "a worker mixes its model with its peers'")
        if not self.supports_sharding:
            yield Need(Capability.WHOLE_MODEL, name, fix="use dpsgd")

    def check_elastic(self) -> None:
        super().check_elastic()
        for size in (3, 4, 5, 6):  # a sample of the numbers of workers that the run may have
            self.topology.build(size)  # raises ValueError if there is none

    def check_steps(self, steps: int) -> None:
        self.communication.check_steps(steps)
        if steps < self.period:
            raise ValueError(f"steps={steps} is less than strategy.period={self.period}: raise the steps, or lower the period")
