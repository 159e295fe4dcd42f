"""``gossip`` and ``dpsgd``: a local step, mixing with the peers' parameters, and one merge of all models at the end.

``gossip`` is D-PSGD with rare exchanges, which that merge makes up for: "On the Surprising Effectiveness of a Single Global
Merging in Decentralized Learning" (arXiv 2507.06542). D-PSGD itself is from "Can Decentralized Algorithms Outperform Centralized
Algorithms?" (arXiv 1705.09056). With W the round's mixing matrix, u_i the optimizer's update at x_i:

    combine while adapt    x_i ← Σ_j W_ij x_j − u_i(x_i)       the exchange of x runs while forward and backward compute u(x)
    adapt, then combine    x_i ← Σ_j W_ij (x_j − u_j(x_j))     workers wait for it

The first is the paper's. It hides the exchange without any staleness, because parameters do not change until the optimizer's
step. In the second, workers are closer to each other, because W also mixes the last updates.

Where a step is too short to hide an exchange, the exchange may take D further rounds. All workers then add the flow of the
parameters x' that they have sent at the same later step, so that the sum is preserved:

    D rounds late          x_i ← x_i + Σ_j W'_ij (x'_j − x'_i) − u_i(x_i),    W' and x' those of D rounds before

`late_mixing.py` has the condition under which that converges.

In the code, a ``Mixing`` is the W of one round. A worker's flow is Σ_j W_ij (x_j − x_i), the amount that mixing adds to its
parameters. The base class in `engine.py` sends the parameters and computes the flows, in the background. This file decides when
they are added. The two strategies are one class with different defaults: see the configs at the end.
"""

from collections.abc import Iterator
from typing import Annotated, ClassVar, Literal

from pydantic import Field
from torch import Tensor

from disttrain.core.parameters import Layout
from disttrain.strategies.base import strategies
from disttrain.strategies.gossip.communication import WindowConfig
from disttrain.strategies.gossip.engine import Gossip, GossipConfig
from disttrain.strategies.gossip.late_mixing import check_delay
from disttrain.strategies.in_groups import needs_of_groups
from disttrain.strategies.needs import Need
from disttrain.strategies.pending import Pending
from disttrain.strategies.roles import Cadence, HasStateLayouts, StateLayout
from disttrain.strategies.topology import Mixing, Topology
from disttrain.worlds.group_lanes import check_division
from disttrain.worlds.world import World


class DPSGD(HasStateLayouts, Gossip):
    """The strategies ``gossip`` and ``dpsgd``.

    1. After a round's last step, :meth:`combine` starts the exchange with the peers.
    2. Before a later step of the optimizer, :meth:`before_step` waits for the flow, and adds it.
    3. At the end of the run, :meth:`finish` averages all workers' models.

    All methods run in the training loop's thread. In an elastic run, the lane's job also calls :meth:`mixing_after`.
    """

    config: "DPSGDConfig"

    def __init__(self, config: "DPSGDConfig") -> None:
        super().__init__(config)
        self.group_size = config.group_size or 1
        self.half_precision = config.half_precision
        self.averages_gradients = self.group_size > 1  # a group averages gradients in every step, and gossips as one worker

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self._num_slots = self.config.delay + 1  # one for each exchange that may be in flight
        flow_sizes = [self.parts.layout.d] * self._num_slots
        # The distances have the rows, the dtype and the device of a flow. land() waits for an exchange, and returns its flow.
        self._pending = Pending(flow_sizes, like=self._peer_distance, land=self.land)

    # --- a round -----------------------------------------------------------------------------------------------------

    def mixing_after(self, steps: int, topology: Topology) -> Mixing | None:
        """Scales the round's weights by ``mixing_rate`` γ, which gives the mixing matrix I − γ (I − W)."""
        mixing = super().mixing_after(steps, topology)
        if mixing is None or self.config.mixing_rate == 1:
            return mixing
        return Mixing(mixing.senders, mixing.weights * self.config.mixing_rate)

    def combine(self, mixing: Mixing) -> None:
        """Starts to exchange the parameters with this round's peers."""
        round_number = self.steps // self.period
        waits = self.config.order == "adapt_then_combine"
        sent = self.parts.own(self.x)  # x itself, or in a group a copy of this worker's part
        if sent is self.x and not waits:
            sent = sent.clone()  # a script may write to the parameters while they are being sent
        self._pending.post(round_number % self._num_slots, self.start(mixing, sent))
        if waits:
            self._add_flow(round_number)

    def before_step(self) -> bool:
        """Adds the flow that is due now. Its exchange has run during this forward and backward, or ``delay`` rounds earlier."""
        self._remember_common_model()  # only elastic runs need it
        last_round = self.steps // self.period
        self._add_flow(last_round - self.config.delay)
        return True

    def _add_flow(self, round_number: int) -> None:
        """Waits for a round's exchange, and adds its flow. Does nothing if the round had none, or if it was added already."""
        flow = self._pending.take(round_number % self._num_slots)
        if flow is not None:
            with self.world.part.live():  # under FSDP, this reads x from the shards, and writes it back
                self.parts.add_to(self.x, flow)

    def finish(self) -> Tensor:
        """Adds the flows that are still in flight, oldest first. The base class then merges the models."""
        last_round = self.steps // self.period
        for round_number in range(last_round - self.config.delay, last_round + 1):
            self._add_flow(round_number)
        return super().finish()

    # --- checkpoints, and weights that are replaced ------------------------------------------------------------------

    def settle(self) -> None:
        """Waits for the exchanges in flight, so that a checkpoint can hold their flows."""
        if self.config.order == "combine_while_adapt":
            self._pending.settle()

    def restart(self, origin: Tensor) -> None:
        """Forgets pending flows, because the user has loaded other weights."""
        self.forget(self._pending)

    def join(self) -> None:
        """Drops pending flows: the worker that handed over its state adds them itself."""
        super().join()
        self._pending.drop()

    @property
    def local(self) -> dict[str, Tensor]:
        return super().local | self._pending.state

    @property
    def state_layouts(self) -> dict[str, StateLayout]:
        """The layout of the saved flows, for a sharded worker: the whole model (fragment 0) once for each slot."""
        return {"landed": StateLayout((0,) * self._num_slots)}

    # --- what the driver asks ----------------------------------------------------------------------------------------

    @property
    def gradients_due(self) -> bool:
        """Only the workers of a group average their gradients, and they do so in every step."""
        return self.groups is not None

    @property
    def cadence(self) -> Cadence:
        return super().cadence._replace(in_flight=self.period * self._num_slots)

    @property
    def description(self) -> str:
        late = f"; added {self.config.delay} rounds late" if self.config.delay else ""
        return super().description + late


@strategies.register
class DPSGDConfig(GossipConfig):
    """D-PSGD: workers average their models with a few peers, while the next gradients are computed (arXiv 1705.09056)."""

    adds_flows: ClassVar[bool] = True
    supports_sharding: ClassVar[bool] = True
    why_not_elastic: ClassVar[str] = ""
    name: Literal["dpsgd"] = "dpsgd"
    runs: ClassVar = DPSGD
    order: Literal["combine_while_adapt", "adapt_then_combine"] = "combine_while_adapt"
    """combine_while_adapt: exchange models while the next gradients are computed. adapt_then_combine: exchange them after the
    step, and wait."""
    delay: int = Field(0, ge=0)
    """Further rounds that an exchange may take. Each needs memory for one more model."""
    mixing_rate: float = Field(1.0, gt=0, le=1)
    """How far workers move towards the average of their peers, as a share of the way. A longer delay needs a smaller value."""
    group_size: Annotated[int, Field(ge=1)] | None = 1
    """Workers in a group. They average gradients in every step, and the groups exchange models. 1: no groups.
    null: the workers of a host, if the run spans several."""
    half_precision: bool = False
    """Send models to peers as float16. The workers' own models, their mean and the merge keep their precision."""

    def check_settings(self) -> None:
        super().check_settings()
        if self.delay and self.order == "adapt_then_combine":
            raise ValueError(f"order=adapt_then_combine waits for every exchange, so delay must be 0, got {self.delay}")
        if self.delay and self.communication.trigger() is not None:
            raise ValueError(f"communication.name=triggered waits for each exchange, so delay must be 0, got {self.delay}")

    def check_world(self, world_size: int) -> None:
        check_division(world_size, self.group_size or 1)
        groups = world_size // (self.group_size or 1)
        super().check_world(groups)
        everybody = isinstance(self.communication, WindowConfig) and self.communication.everybody
        check_delay(self.topology.build(groups), self.delay, self.mixing_rate, everybody)

    def needs(self) -> Iterator[Need]:
        yield from needs_of_groups(self.group_size or 1)
        yield from super().needs()


@strategies.register
class RareGossipConfig(DPSGDConfig):
    """Workers seldom average their models with one peer, and all are merged at the end (arXiv 2507.06542)."""

    name: Literal["gossip"] = "gossip"  # type: ignore[assignment]
    period: int = Field(4, ge=1)
    group_size: Annotated[int, Field(ge=1)] | None = None
    half_precision: bool = True
