"""``auto``: ``thin_link`` with rounds as short as the link allows, or gradients in every step if the link suits them in few bits.

The *mode* is rounds or gradients, and a *way* is a format of the gradients, from exact to two bits and a step late
(`gradients.py`). The strategy holds a ``thin_link`` for rounds. It leaves compressed or sharded gradients to a delegate: another
strategy, such as ``quantized``. `chooser.py` decides when to change, and this file carries that out: begin at ``after_step``.

Workers that change from rounds to gradients take the mean of their models, and worker 0's optimizer state.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field
from torch import Tensor
from torch.optim import Optimizer

from disttrain.core.errors import UserError
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.core.quantities import PAYLOAD_SHARE, BitRate, Duration
from disttrain.core.tensors import overwrite
from disttrain.strategies.auto.choice import FIRST_STEPS, Choice, ExchangeMode
from disttrain.strategies.auto.chooser import Chooser
from disttrain.strategies.auto.decision import FRAGMENTS, SHORTEST_ROUND, RoundSettings
from disttrain.strategies.auto.estimates import SpeedEstimates
from disttrain.strategies.auto.experience import STATES
from disttrain.strategies.auto.gradients import CONFIGS, WITH_FULL_ERRORS, Gradients
from disttrain.strategies.auto.measuring import SECOND, LinkSpeed
from disttrain.strategies.auto.peers import ReplicaPeers
from disttrain.strategies.auto.speedup import Speedup
from disttrain.strategies.base import Strategy, StrategyConfig, strategies
from disttrain.strategies.compressed import KEEPS_SCALES
from disttrain.strategies.needs import Need
from disttrain.strategies.optimizer_kind import KindName
from disttrain.strategies.roles import (
    Cadence,
    DelegatesGradients,
    DelegatesRounds,
    HasArrangement,
    HasStateLayouts,
    MayDelayGradients,
    ReducesInPlace,
    Rounds,
    Shards,
    StateLayout,
    ToleratesLateRounds,
    counted_steps,
    late_gradients_of,
)
from disttrain.strategies.thin_link.config import ThinLinkConfig
from disttrain.strategies.thin_link.defaults import FEWEST_STEPS_TO_REFINE, MOST_REACH
from disttrain.strategies.thin_link.strategy import ThinLink
from disttrain.worlds.world import InFlight, Lane, World


class Auto(
    DelegatesRounds,
    DelegatesGradients,
    MayDelayGradients,
    ReducesInPlace,
    ToleratesLateRounds,
    HasStateLayouts,
    HasArrangement,
    Rounds,
    Strategy,
):
    """The strategy ``auto``: it runs one of two strategies that it holds. All workers change between them in the same step.

    Attributes:
        rounds: the ``thin_link``. In every mode it counts the steps, and its state is a part of the saved one.
        delegate: the strategy that averages gradients in the present way. Every change of the way replaces it.
        averages_gradients: whether gradients are possible at all. ``gradients_due`` says whether they are chosen.
    """

    rounds: ThinLink
    one_result = True
    lockstep = True
    temporary_copies = ThinLink.temporary_copies
    optional_state = (*ThinLink.optional_state, *STATES)
    fewest_steps_to_refine = FEWEST_STEPS_TO_REFINE

    def __init__(self, config: "AutoConfig") -> None:
        super().__init__(config)
        self.rounds = ThinLink(config.first_rounds)
        self.rounds.may_retime = True
        self.given_step_seconds = config.step_time or 0.0
        self._estimates = SpeedEstimates(config.given_link, config.given_step)
        self._peers = ReplicaPeers(self.rounds)
        self._chooser = Chooser(self, self.rounds, self._peers, self._estimates)
        self._has_full_errors = False  # see WITH_FULL_ERRORS

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self.rounds.context = self.context
        self.rounds.begin(x, layout, world, seed)
        total_steps = self.context.total_steps
        if total_steps and total_steps < self.fewest_steps_to_refine:
            self.rounds.refines.fill_(False)
        self._begin_beside_the_rounds()

    def widen(self, x: Tensor, layout: Layout) -> None:
        super().begin(x, layout, self.world, self.seed)
        self.rounds.widen(x, layout)
        self._begin_beside_the_rounds()

    def _begin_beside_the_rounds(self) -> None:
        """Begins the chooser and the delegate, whenever the rounds have begun on a vector."""
        self.backlog = self.rounds.backlog
        may_average = self.context.may_average_gradients or self.shards is not None
        self.averages_gradients = may_average and not self.world.elastic and self.world.size > 1
        if self.shards is not None:
            self.context.find_unused_parameters = True  # FSDP allows them, and so do rounds
        self._chooser.begin()
        self._set_way(self._estimates.way)

    def register_optimizer(self, optimizer: Optimizer) -> None:
        if self.world.has_others:
            self.rounds.register_optimizer(optimizer)
        if optimizer not in self._peers.optimizers:
            self._peers.optimizers.append(optimizer)

    # --- a step -------------------------------------------------------------------------------------------------------

    @property
    def choice(self) -> Choice:
        """The present mode, and the steps of the next reports and probe."""
        return self._chooser.choice

    @property
    def gradients_due(self) -> bool:
        return self.averages_gradients and self.choice.mode == ExchangeMode.GRADIENTS

    @property
    def exchange_due(self) -> bool:
        """Whether an exchange may start in this step. With gradients that is always so: workers wait in every step anyway."""
        choice = self.choice
        if choice.mode == ExchangeMode.GRADIENTS or choice.probes_in(self.steps + 1):
            return True
        return choice.mode == ExchangeMode.ROUNDS and self.rounds.exchange_due

    def before_step(self) -> bool:
        # Not in the step of the switch: the driver then still moves copies of the weights in the optimizer's state.
        if self.gradients_due and self.steps == self.choice.since:
            self._peers.broadcast_optimizer_state()
        if self.delegate is not None:
            self.delegate.before_step()  # which commits its exchange; the driver drops a mean that is not finite
        return self.rounds.before_step()

    def after_step(self) -> None:
        is_timed_here = self.backlog is None  # workers that train on during late rounds time their steps in count_step()
        if is_timed_here:
            self._chooser.end_step()
        self._chooser.send_reports_if_due()  # before this step's exchange, which is timed from their arrival
        choice = self.choice
        if choice.mode == ExchangeMode.ROUNDS:
            self.rounds.after_step()
        else:
            self.rounds.pass_step()
        if choice.probes_in(self.steps):
            self._choose()
        else:
            self._chooser.read_reports_if_due()
        self._chooser.announce_a_loaded_choice()
        if is_timed_here:
            self._chooser.begin_step()

    def count_step(self, is_missed: bool = False, row: int = 0) -> None:
        self.rounds.count_step(is_missed, row)
        if not is_missed:
            self._chooser.end_step()
        self._chooser.begin_step()

    @property
    def flights_due(self) -> list[InFlight]:
        return self.rounds.flights_due + self._chooser.flights_due

    @property
    def cadence(self) -> Cadence:
        """Tells the balancer that a slow worker's step may span ``MOST_REACH`` steps, because the delay then grows."""
        cadence = self.rounds.cadence
        return cadence._replace(reach=max(cadence.reach, MOST_REACH))

    def allow_for_skips(self, spans: Sequence[int]) -> None:
        self._chooser.allow_for_skips(spans, self.cadence.reach)

    # --- switching ----------------------------------------------------------------------------------------------------

    def _choose(self) -> None:
        if self.delegate is not None and self.late_gradients is not None:
            self.delegate.settle()  # a probe needs the link to itself
        chosen = self._chooser.choose()
        if chosen is None:
            return
        if isinstance(chosen, Gradients):
            self._begin_gradients(chosen)
        else:
            self._begin_rounds(chosen)
        self._chooser.note_change(chosen)

    def _begin_gradients(self, way: Gradients) -> None:
        """Changes to averaged gradients. :meth:`before_step` makes the optimizers equal in the next step."""
        with self.rounds.part.live():
            self._set_way(way)
            if self.choice.mode != ExchangeMode.GRADIENTS:
                self._peers.average_weights()  # x contains the deltas in flight, so restart() may drop them
            self.rounds.restart(self.x[:1])
        self.rounds.retime(SHORTEST_ROUND, 1, anew=True)  # period and delay now only time the workers' reports

    def _begin_rounds(self, settings: RoundSettings) -> None:
        if self.choice.mode == ExchangeMode.GRADIENTS:
            with self.rounds.part.live():
                self._set_way(Gradients.EXACT)  # which frees the delegate's state
                self._peers.broadcast_weights()
                for name in self.idle_state:  # checkpoints hold zeros for them, and a resumed run must be the same
                    self.rounds.local[name].zero_()
                self.rounds.restart(self.x[:1])
        self.rounds.retime(*settings, anew=True)

    def _set_way(self, way: Gradients, has_full_errors: bool = False) -> None:
        """Averages gradients in this way from now on, whenever they are due. All workers must call it."""
        if self.delegate is not None:
            self.delegate.finish()
        self._estimates.way = way
        self.delegate = None
        self.gradients = None
        self.late_gradients = None
        self._has_full_errors = has_full_errors and way in WITH_FULL_ERRORS
        if way == Gradients.EXACT and self.shards is None:  # torch's own all-reduce does that
            return
        configs = WITH_FULL_ERRORS if self._has_full_errors else CONFIGS
        self.delegate = configs[way].build()
        self.delegate.context = self.context
        x, layout, world = self.shards or (self.x, self.layout, self.world)
        self.delegate.begin(x, layout, world, self.seed)
        self.context.begin(self.world)  # the delegate has pointed the common context at its own world
        self.gradients = self.delegate.gradients
        self.late_gradients = late_gradients_of(self.delegate)

    # --- gradients, which the delegate averages -----------------------------------------------------------------------

    @property
    def shards(self) -> Shards | None:
        return self._peers.shards

    @shards.setter
    def shards(self, shards: Shards | None) -> None:
        self._peers.shards = shards

    def reduce(self, units: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> list[Tensor]:
        assert self.delegate is not None
        return self.delegate.reduce(units, gradients)

    def reduce_in_place(self, params: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> None:
        assert self.delegate is not None
        if isinstance(self.delegate, ReducesInPlace):
            self.delegate.reduce_in_place(params, gradients)
        else:
            overwrite(gradients, self.delegate.reduce(params, gradients))

    def swap_gradients(
        self,
        params: Sequence[ParameterSlice],
        gradients: Sequence[Tensor],
        with_the_mean: Callable[[Tensor], object] = lambda _: None,
    ) -> None:
        assert isinstance(self.delegate, MayDelayGradients)
        self.delegate.swap_gradients(params, gradients, with_the_mean)

    def send_late_gradients(self, share: float) -> None:
        if isinstance(self.delegate, MayDelayGradients):
            self.delegate.send_late_gradients(share)

    @property
    def _overrides_reduce(self) -> bool:
        """False, so that nothing is set up for compressed gradients before they are chosen."""
        return False

    # --- what the rounds answer in every mode -------------------------------------------------------------------------

    @property
    def steps(self) -> int:
        return self.rounds.steps

    @property
    def period(self) -> int:  # type: ignore[override]  # only the choice changes it
        return self.rounds.period

    @property
    def work(self) -> Tensor | None:
        return self.rounds.work

    @work.setter
    def work(self, work: Tensor | None) -> None:
        self.rounds.work = work

    @property
    def steps_to_landing(self) -> int:
        return self.rounds.steps_to_landing

    def steps_in_rounds(self, steps: int) -> int:
        return self.rounds.steps_in_rounds(steps)

    @property
    def agrees_late(self) -> bool:
        return self.rounds.agrees_late

    def agree_later(self, values: Tensor) -> InFlight:
        return self.rounds.agree_later(values)

    @property
    def merge_lane(self) -> Lane | None:
        return self.rounds.merge_lane

    def restart(self, origin: Tensor) -> None:
        self.rounds.restart(origin)

    def join(self) -> None:
        self.rounds.join()

    def rejoin(self, row: int = 0) -> bool:
        return self.rounds.rejoin(row)

    def backlog_state(self) -> dict[str, Any] | None:
        return self.rounds.backlog_state()

    def restore_backlog(self, saved: dict[str, Any] | None) -> None:
        self.rounds.restore_backlog(saved)

    @property
    def state_layouts(self) -> dict[str, StateLayout]:
        return self.rounds.state_layouts

    @property
    def warning(self) -> str:
        return self.rounds.warning

    # --- results ------------------------------------------------------------------------------------------------------

    @property
    def description(self) -> str:
        if not self.world.has_others:
            return "nothing, for there is one worker"
        again = ", and again if the link or the steps change" if self.config.adapts else ""
        notes = [self.rounds.optimizer_note, self.rounds.refining_note, self.rounds.offload_note]
        return "; ".join(filter(None, [f"chosen after {FIRST_STEPS} steps{again}", *notes]))

    @property
    def worth(self) -> Speedup:
        """The estimated speedup over one machine, which the run logs once it has chosen."""
        return self._chooser.worth

    @property
    def metrics(self) -> dict[str, float]:
        mode = self.choice.mode
        if mode == ExchangeMode.UNDECIDED:
            return self.rounds.metrics
        if mode == ExchangeMode.ROUNDS:
            return self.rounds.metrics | {"period": self.rounds.period, "delay": self.rounds.delay}
        norms = self.rounds.part.norms(anchor_norm=self.evaluation())
        return norms | self.rounds.exchange_metrics | {"period": 1, "delay": 0 if self.late_gradients is None else 1}

    @property
    def lag(self) -> int:
        mode = self.choice.mode
        if mode == ExchangeMode.ROUNDS:
            return self.rounds.lag
        return counted_steps(self) if mode == ExchangeMode.UNDECIDED else 0

    def evaluation(self) -> Tensor:
        return self.x[:1] if self.choice.mode == ExchangeMode.GRADIENTS else self.rounds.evaluation()

    def finish(self) -> Tensor:
        self._chooser.finish()
        if self.choice.mode != ExchangeMode.GRADIENTS:
            return self.rounds.finish()
        if self.delegate is not None:
            self.delegate.finish()
        self._peers.broadcast_weights()
        return self.evaluation()

    # --- state --------------------------------------------------------------------------------------------------------

    def settle(self) -> None:
        self.rounds.settle()
        self._chooser.settle()
        if self.delegate is not None:
            self.delegate.settle()

    def recover(self) -> None:
        self.rounds.recover()
        self._chooser.settle()

    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> str:
        """Chooses again, because other hosts have another link."""
        reset = self.rounds.adopt(saved)
        self._set_way(Gradients.EXACT)
        self._chooser.forget_choice()
        return f"{reset}, and auto chooses again"

    @property
    def shared(self) -> dict[str, Tensor]:
        gradients = {} if self.delegate is None else _with_prefix(self.delegate.shared)
        return self.rounds.shared | self._chooser.state | gradients

    @property
    def local(self) -> dict[str, Tensor]:
        gradients = {} if self.delegate is None else _with_prefix(self.delegate.local)
        return self.rounds.local | gradients

    @property
    def idle_state(self) -> Collection[str]:
        """The states that need no saving: this worker's state of the rounds, while gradients are averaged."""
        return self.rounds.local.keys() if self.gradients_due else ()

    @property
    def equal_workers(self) -> int:
        """With gradients, all workers are equal from the step after the switch, which has copied the optimizer's state."""
        return self.world.size if self.gradients_due and self.steps > self.choice.since else 1

    @property
    def arrangement(self) -> dict[str, int]:
        """The choices that a checkpoint stores for :meth:`rearrange`."""
        inner: dict[str, int] = self.delegate.arrangement if isinstance(self.delegate, HasArrangement) else {}
        own = {
            "way": self._estimates.way,
            "may_compress": self._chooser.may_compress,
            "may_delay": self._chooser.may_delay,
            "full_errors": self._has_full_errors,
        }
        if self.shards is not None:
            own |= {"has_peers": True, "needs_peers": self.gradients_due}
        return self.rounds.arrangement | inner | {name: int(value) for name, value in own.items()}

    def rearrange(self, saved: Mapping[str, int]) -> None:
        """Restores the saved way, and the ways that the run may choose."""
        if self.shards is None and saved.get("needs_peers") and self.world.has_others:
            raise UserError("auto has been averaging gradients between sharded hosts, which needs equally many processes on "
                            "each: resume on such hosts, or start from the weights by training.initial_weights")  # fmt: skip
        if self.shards is not None and not saved.get("has_peers"):  # the saved run could only make rounds, and that stays so
            self.shards = None
            self.averages_gradients = False
        way = Gradients(saved.get("way", Gradients.EXACT))
        may_compress = self.config.compresses_gradients and bool(saved.get("may_compress"))
        self._chooser.allow(may_compress=may_compress or way != Gradients.EXACT, may_delay=bool(saved.get("may_delay", True)))
        self._set_way(way, has_full_errors=bool(saved.get("full_errors")))
        if isinstance(self.delegate, HasArrangement):
            self.delegate.rearrange({**saved, KEEPS_SCALES: 1})


def _with_prefix(states: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Renames a delegate's states, so that they cannot clash with those of the rounds."""
    return {DelegatesGradients.PREFIX + name: state for name, state in states.items()}


@strategies.register
class AutoConfig(StrategyConfig):
    """The run measures its first steps and the link. It then averages gradients in every step if the link suits them: exactly, or
    in 16, 4 or 2 bits, whichever learns fastest with the time for compressing. Otherwise it uses ``thin_link`` with rounds as
    short as the link allows."""

    name: Literal["auto"] = "auto"
    runs: ClassVar = Auto
    state_depends_on: ClassVar = ("optimizer_kind",)
    link: Annotated[BitRate, Field(ge=1_000)] | None = None
    """The bandwidth of the slowest worker's link, in its slower direction. Rounds still become longer if exchanges turn out to be
    slower. null: it is measured."""
    latency: Annotated[Duration, Field(ge=0)] = 0.0
    """The time that a message takes from one worker to another. It is measured if the link is."""
    step_time: Annotated[Duration, Field(gt=0)] | None = None
    """The time of a step. null: it is measured. If this and link are set, the choice depends on no clock, so a run without
    late rounds can be repeated exactly, and simulated. Compressing then counts with a GPU's modelled time, on any device."""
    waits: bool = False
    """Whether the workers of an elastic run wait for a round that is late. Otherwise they train on, and its mean lands when it
    arrives. The workers of other runs always wait."""
    adapts: bool = True
    """Choose again if the link or the steps change for some rounds. false: keep the first choice."""
    compresses_gradients: bool = True
    """Average gradients in 16, 4 or 2 bits, and perhaps a step late, if the link is too slow for exact ones. That needs up to 2
    more bytes for each parameter, and 12 with the delay. false: make rounds there."""
    find_unused_parameters: bool = False
    """Set this if some parameters get no gradient in some steps. It matters only while whole models average gradients."""
    optimizer_kind: KindName | None = None
    """The optimizer whose steps are most like yours, as under thin_link. null: it is found by stepping a small copy."""
    offload: bool | None = None
    """Keep the state of the rounds in the host's memory, and compress there. It saves 18 to 26 bytes of GPU memory for each
    parameter. null: if the GPU would be short of memory. Hosts may differ in it."""

    @property
    def given_link(self) -> LinkSpeed | None:
        if self.link is None:
            return None
        return LinkSpeed(round(self.link * PAYLOAD_SHARE / 8), round(self.latency * SECOND))

    @property
    def given_step(self) -> int | None:
        return None if self.step_time is None else max(1, round(self.step_time * SECOND))

    @property
    def first_rounds(self) -> ThinLinkConfig:
        """The settings with which the ``thin_link`` inside begins."""
        common = {key: value for key, value in self if key in StrategyConfig.model_fields and key != "name"}
        common |= {"offload": self.offload, "waits": self.waits, "optimizer_kind": self.optimizer_kind}
        return ThinLinkConfig(period=SHORTEST_ROUND, fragments=FRAGMENTS, refines_steps=True, **common)

    def check_settings(self) -> None:
        if self.latency and self.link is None:
            raise ValueError("latency is measured together with the link: set link too, or remove it")

    def needs(self) -> Iterator[Need]:
        """Yields nothing: where gradients cannot be averaged, ``auto`` takes rounds."""
        yield from ()
