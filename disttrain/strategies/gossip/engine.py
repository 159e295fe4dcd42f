"""The common base of gossip: workers mix their parameters with a few peers', without a server and without all-reducing models.

A topology names the pairs of a round, a communication schedule decides whether they exchange, and a strategy uses the result.

Mixing is the addition of flows, x_i ← x_i + Σ_j w_ij (x_j − x_i). Both ends of a pair add opposite amounts, computed from the
same two vectors. So the sum over all workers is preserved, up to rounding, even if one end adds its flow later.

In an elastic run, the workers that are there take the places of a topology of their number. So it is always as well connected.
Its guards measure each model's distance to the mean of the last round's.
"""

from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import ClassVar, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from disttrain.compression.bounded_mean import bounded_mean, mean_between, sent_entries
from disttrain.parameters import Layout
from disttrain.strategies.base import StrategyConfig
from disttrain.strategies.gossip.communication import (
    AlwaysConfig,
    CommunicationConfig,
    Known,
    Trigger,
    WindowConfig,
    active_pairs,
    squared_length,
)
from disttrain.strategies.groups import Groups
from disttrain.strategies.needs import Facility, Need
from disttrain.strategies.rounds import InRounds
from disttrain.topology import BaseGraphConfig, CompleteConfig, Mixing, Topology, TopologyConfig, check_keeps_mean, in_sites
from disttrain.worlds.messages import Attendance, Codec, Header, Message, Refusal, Update, length_of
from disttrain.worlds.traffic import all_reduce_wire_bytes
from disttrain.worlds.weighing import rank_ordered_mean
from disttrain.worlds.world import InFlight, Lane, World


@lru_cache(maxsize=2)
def complete(size: int) -> Topology:
    return CompleteConfig().build(size)


class Flows(NamedTuple):
    """The result of an exchange with peers."""

    flow: Tensor
    distance: Tensor
    """``[L, 1]``: each worker's mean squared distance to its peers, or −1 if it had none."""
    refusal: Refusal | None = None
    learned: tuple[Known, Tensor] | None = None
    """A trigger's new knowledge, and its estimate ``[L, 1]``."""


class Models(Codec):
    """Rows are whole models. The guards measure their distance to the ``common`` one ``[d]``."""

    def __init__(self, common: Tensor) -> None:
        self._common = common

    def norm_of(self, row: Tensor) -> float:
        return length_of(row - self._common)


class Gossip(InRounds):
    vectors_sent = 1
    """The number of vectors of the parameters' size that are sent to each peer."""
    states: ClassVar[tuple[str, ...]] = ()
    """The attributes, named without their underscore, that hold each worker's further state."""
    temporary_copies = 3.0

    def __init__(self, config: "GossipConfig") -> None:
        super().__init__(config)
        self.period, self.trigger = config.period, config.communication.trigger()

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self.groups = Groups(world, self.group_size) if self.group_size > 1 else None
        size = max(2, world.size) if world.elastic else world.size // self.group_size  # others may join a single worker
        self.topology = self.build_topology(size)
        if self.trigger is not None:
            self.trigger.begin(x)
        self._schedule = self.config.communication.fitted(self.total_steps, self.period, *self._costs)
        self.lane = world.lane("gossip")
        self._peer_distance = x.new_zeros(len(x), 1)
        self._sent_by_all = torch.zeros(1, 1, dtype=torch.int64, device="cpu")
        self._common: Tensor | None = None

    def before_step(self) -> bool:
        self._note_the_start()
        return super().before_step()

    def _note_the_start(self) -> None:
        """Waits for the first step, before which a checkpoint or a snapshot may be loaded."""
        if self.world.elastic and self._common is None:
            self._common = self.x.clone()

    def _next_update(self) -> Update | None:
        return None if self._common is None else self.soundness.next_update(0, self._common)[0]

    def join(self) -> None:
        self._common = None

    def recover(self) -> None:
        assert self._common is not None
        self.settle()
        self.x.copy_(self._common)
        self.restart(self.x)

    def build_topology(self, size: int) -> Topology:
        return self.config.topology.build(size, self.seed)

    # --- a round -----------------------------------------------------------------------------------------------------

    def after_step(self) -> None:
        self._steps += 1
        if (mixing := self.round_due()) is not None:
            self.combine(mixing)

    def combine(self, mixing: Mixing) -> None:
        """Mixes the workers' parameters after a step in which an exchange is due."""

    @property
    def exchange_due(self) -> bool:
        return super().exchange_due and self._schedule.rate(self.steps + 1) > 0

    def round_due(self) -> Mixing | None:
        return self.mixing_after(self.steps, self.topology)

    def mixing_after(self, steps: int, topology: Topology) -> Mixing | None:
        number, rest = divmod(steps, self.period)
        rate = self._schedule.rate(steps)
        if rest or not number or not rate or topology.size == 1:
            return None
        if self._schedule.reaches_all(steps):
            topology = complete(topology.size)
        mixing = active_pairs(topology.round(number - 1), rate, self.seed, number, topology.symmetric or self.config.push_sum)
        return mixing if mixing.degree else None

    def count(self, mixing: Mixing) -> None:
        """Counts the round's messages. With a trigger it is not known how many are sent."""
        if self.trigger is None:
            self._sent_by_all += len(mixing.links.receivers)

    def start(self, mixing: Mixing, x: Tensor) -> InFlight:
        """Starts to exchange vectors ``x [L, c·d]``, whose first d entries are parameters; ``x`` is lent until :meth:`land`."""
        self.count(mixing)
        mixing = in_sites(mixing, self.group_size) if self.group_size > 1 else mixing
        if self.trigger is None:
            return self.lane.start(self._flows, x, mixing, self.steps, self._next_update())
        return self.lane.start(self._flows_called_for, x, mixing, self.trigger, self.trigger.known)

    def land(self, flight: InFlight) -> Tensor:
        flow, distance, refusal, learned = flight.take()
        self.soundness.refusal = self.soundness.refusal or refusal
        if self.trigger is not None:
            self.trigger.land(distance >= 0, *learned)
        self.measured(distance)
        return flow

    def measured(self, distance: Tensor) -> None:
        """Stores each worker's mean squared distance to its peers ``[L, 1]``; −1 means that it had none."""
        self._peer_distance = torch.where(distance < 0, self._peer_distance, distance)
        if not self._peer_distance.isfinite().all():
            raise RuntimeError(f"diverged: after {self.steps} steps some worker's parameters are not finite any more")

    # --- on the lane -------------------------------------------------------------------------------------------------

    def _flows(self, x: Tensor, mixing: Mixing, step: int, update: Update | None) -> Flows:
        if self.lane.elastic:
            return self._flows_among_contributors(x, step, update)
        part = self._own_part(x)
        return Flows(*self.flows(part, self.lane.exchange_by_rows(part, mixing), mixing.weights[self.lane.positions]))

    def _flows_among_contributors(self, x: Tensor, step: int, update: Update | None) -> Flows:
        """Like :meth:`_flows`, in an elastic run. That knows only after a gather who is there, and so who the peers are."""
        everybody, attendance = self._gather_sound(x, update)
        topology = self.topology if len(everybody) == self.topology.size else self.build_topology(len(everybody))
        mixing = None if attendance.left_out else self.mixing_after(step, topology)
        if mixing is None:
            return Flows(torch.zeros_like(x), x.new_full((len(x), 1), -1.0), attendance.refusal)
        places = torch.tensor(attendance.places, device="cpu")
        return Flows(*self.flows(x, [(slice(None), everybody[mixing.senders[places]])], mixing.weights[places]))

    def _gather_sound(self, x: Tensor, update: Update | None) -> tuple[Tensor, Attendance]:
        """Returns the models ``[n, d]`` that the guards have let in, or the last common one if there are none."""
        if (common := self._common) is None or update is None:
            everybody, _, attendance = self.lane.exchange_update(Message(x))
            return everybody, attendance
        everybody, _, attendance = self.lane.exchange_update(Message(x, Models(common[0].cpu()), Header(update=update)))
        if not attendance.contributors:
            return common.clone(), attendance
        self._common = rank_ordered_mean(everybody)[None]
        return everybody, attendance

    def _flows_called_for(self, x: Tensor, mixing: Mixing, trigger: Trigger, known: Known) -> Flows:
        """Like :meth:`_flows`, for pairs that are far apart."""
        own = x[:, : self.layout.d]
        estimate = trigger.estimate(own, known, self.topology.size)
        part = self._own_part(x)
        heard, weights = trigger.exchange(self.lane, part, mixing, estimate)
        flow, distance = self.flows(part, [(slice(None), heard)], weights)
        known = trigger.measured(own + flow[:, : self.layout.d], distance, weights, known, self.topology.size)
        return Flows(flow, distance, learned=(known, estimate))

    def flows(self, x: Tensor, heard: Iterable[tuple[slice, Tensor]], weights: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the flows for vectors ``x [L, b]``, and the distances; in groups, joins the members' parts.

        ``heard`` has some rows at a time, and their peers' vectors ``[r, k, b]``, which are overwritten. Both ends of a pair
        give the difference the same weight, one of ``weights [L, k]``; 0 where a worker had no peer.
        """
        flow, distance, peers = torch.zeros_like(x), x.new_zeros(len(x), 1), torch.zeros(len(x), 1, device=x.device)
        weights = weights.to(x)
        for rows, theirs in heard:
            for place in range(theirs.shape[1]):
                # Separate operations, each with its own rounding: fused kernels round differently at the end of a row.
                difference, weight = theirs[:, place].sub_(x[rows]), weights[rows, place : place + 1]
                distance[rows] += squared_length(difference[:, : self.layout.d]).to(x) * (weight != 0)
                peers[rows] += weight != 0
                flow[rows] += difference.mul_(weight)
        distance = torch.where(peers > 0, distance / peers.clamp(min=1), -1.0)
        if self.groups is None:
            return flow, distance
        members = self.groups.gather(torch.cat([flow, distance], dim=1))  # bitwise identical on all members
        return members[..., :-1].flatten(1)[:, : self.layout.d].contiguous(), members[..., -1].sum(1, keepdim=True)

    def _own_part(self, x: Tensor) -> Tensor:
        return x if self.groups is None else self.groups.own_part(x)

    # --- what leaves the strategy ------------------------------------------------------------------------------------

    @property
    def ends_merged(self) -> bool:
        return self.config.merge

    @property
    def merge_lane(self) -> Lane | None:
        return self.lane if self.config.merge else None

    def finish(self) -> Tensor:
        if not self.config.merge:
            return self.evaluation()
        if self.world.elastic:
            return mean_between(self.lane.start(self._gather_sound, self.x, self._next_update()).take()[0])
        return self.lane.start(self._merged, self.x).take()

    def _merged(self, x: Tensor) -> Tensor:
        """Runs on the lane: returns the mean ``[1, d]`` of all workers' parameters."""
        return bounded_mean(self.lane, x) if self.groups is None else self.groups.mean(x, bounded_mean)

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
        return own | ({} if self.trigger is None else self.trigger.local)

    @property
    def message_bytes(self) -> int:
        return self.vectors_sent * self.layout.d * self.x.element_size()

    @property
    def _costs(self) -> tuple[int, int]:
        """Bytes that a worker sends in a round in which all pairs exchange, and for the merge at the end."""
        d, entry, messages = self.layout.d, self.x.element_size(), self.topology.fan_out
        if self.groups is None:
            round_bytes = messages * self.message_bytes
            merge_bytes = all_reduce_wire_bytes(sent_entries(d, self.world.size) * entry, self.world.size)
        else:
            part = self.groups.part_size(d)
            round_bytes = entry * (messages * part + (self.group_size - 1) * (part + 1)) if messages else 0
            merge_bytes = self.groups.wire_bytes(d, entry)
            merge_bytes += all_reduce_wire_bytes((sent_entries(part, self.groups.number) - part) * entry, self.groups.number)
        return round_bytes, merge_bytes if self.config.merge else 0

    @property
    def description(self) -> str:
        sent = self._costs[0]
        every = "step" if self.period == 1 else f"{self.period} steps"
        end = self._schedule.description + ("; merged at the end" if self.config.merge else "")
        inside = f"gradients inside groups of {self.group_size} in every step; between them " if self.group_size > 1 else ""
        share = self.share_of_ddp(sent)
        peers = f"with {'fixed' if self.topology.period == 1 else 'changing'} peers (topology {self.topology.name})"
        return f"{inside}{peers}, after every {every} {sent:,} bytes per worker at most{share}{end}"


class GossipConfig(StrategyConfig):
    push_sum: ClassVar[bool] = False
    """Whether messages include weights, so that a round may change the plain mean of the models."""
    adds_flows: ClassVar[bool] = False
    """Whether the new parameters are the mixed ones, as a trigger assumes."""
    fixed_peers: ClassVar[bool] = False
    """Whether workers must have the same peers in every round."""
    topology: TopologyConfig = BaseGraphConfig()
    """The topology: which workers exchange models in a round."""
    communication: CommunicationConfig = AlwaysConfig()
    """The schedule: in which rounds they do."""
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
            raise ValueError(f"name=triggered lets both ends of a pair decide, and {topology.name} is one-way: take base_graph")
        if self.fixed_peers and topology.period != 1:
            raise ValueError(f"{self.name} needs the same peers in every round: take ring, torus, star, complete or edges")
        if not self.push_sum:
            check_keeps_mean(topology)

    def needs(self) -> Iterator[Need]:
        name = f"name={self.name}"
        if not self.adds_flows:
            yield Need(Facility.FIXED_MEMBERS, name, "its state depends on who the peers are", "take dpsgd")
        if self.communication.trigger() is not None:
            yield Need(Facility.FIXED_MEMBERS, "communication.name=triggered", "pairs decide among themselves", "take always")
        yield Need(Facility.OTHERS_UPDATES, name, "a worker mixes its model with its peers'")
        yield Need(Facility.WHOLE_MODEL, name)

    def check_elastic(self) -> None:
        super().check_elastic()
        for size in (3, 4, 5, 6):
            self.topology.build(size)  # raises ValueError if there is none

    def check_steps(self, steps: int) -> None:
        self.communication.check_steps(steps)
        if steps < self.period:
            raise ValueError(f"steps={steps} is less than strategy.period={self.period}: take less, or strategy.name=local")
