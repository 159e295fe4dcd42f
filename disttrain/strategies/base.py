"""The interface of a strategy: the messages that workers exchange, and when.

A strategy is written over vectors ``[L, d]``, where ``L`` workers live in this process. It reaches the other workers only through
its :class:`~disttrain.worlds.World`. It knows neither DDP nor processes: ``driver/`` runs it in a real training loop.
By default nothing is communicated, which is the strategy ``local``.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, ClassVar, Literal, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from disttrain.component import ComponentConfig, Registry
from disttrain.parameters import Layout, Unit
from disttrain.strategies.backlog import Backlog
from disttrain.strategies.needs import ELASTIC, Facility, Need, refuse_unmet
from disttrain.strategies.soundness import Soundness
from disttrain.worlds.timer import StepTimer
from disttrain.worlds.traffic import all_reduce_wire_bytes
from disttrain.worlds.world import InFlight, Lane, World


class Cadence(NamedTuple):
    """A strategy's rhythm, in steps."""

    gap: int
    """From the start of one exchange to that of the next."""
    delay: int
    """By which a worker may get ahead of the others."""
    reach: int
    """For which one step of a slow worker may last before others wait."""
    in_flight: int
    """From the start of an exchange to its landing, at most."""


class Strategy:
    """One worker's side of an algorithm; a subclass overrides what it needs.

    The driver calls ``begin`` once. In every step it calls ``reduce`` during backward, then ``before_step``, and unless that
    returns False, the optimizer's step and ``after_step``. At the end it calls ``finish``.
    """

    averages_gradients: bool = False
    """Whether torch averages the gradients. A strategy that does something else with them overrides ``reduce``."""
    replicated: bool = False
    """Whether parameters and optimizer state are equal on all workers after every step."""
    one_result: bool = False
    """Whether ``evaluation()`` is equal on all workers during the run, as it is for replicated ones."""
    lockstep: bool = False
    """Whether workers are never more than a round apart, so that all can agree on a step to stop after."""
    sharded: bool = False
    """Whether a worker holds only a part of the parameters, and gathers the rest in every pass."""
    period: int = 1
    group_size: int = 1
    """Workers that train as one; the number of all workers must be a multiple of it."""
    find_unused_parameters: bool = False
    """Whether a parameter may go without a gradient in a step."""
    forward_only: bool = False
    """Whether a step needs losses only. The driver then calls :meth:`probe` in place of forward and backward."""
    temporary_copies: float = 1.0
    """About how many copies of all workers' vectors an exchange needs for a time; a simulation forecasts its memory by it."""
    total_steps: int | None = None
    """Local steps of the whole run; the driver sets it before :meth:`begin`, if it knows."""
    weights_have_16_bits: bool = False
    """Whether most weights have 16 bits, even if the vector is wider; the driver sets it before :meth:`begin`."""
    may_average_gradients: bool = True
    """Whether the loop lets torch average gradients, for a strategy that has the choice; set before :meth:`begin`."""
    work: Tensor | None = None
    """float64 ``[L]``: the samples or tokens that each worker trains on in a common step, on average. Its deltas count by
    that. None: workers count equally. The driver sets it before a step, and turns it on or off alike on all workers."""
    gradient_weights: Tensor | None = None
    """float64 ``[L]``: the factor of each worker's gradient before gradients are averaged. Those that are averaged together have
    a mean of 1. None: all count equally. The driver sets it before backward."""
    tell: Callable[[str], None] | None = None
    """Shows the user a choice that is made during the run. None: the logger does."""
    loss_scale: Callable[[], float] | None = None
    """Returns the GradScaler's factor of this step's loss. A strategy that stores gradients must divide them by it."""
    parameters_abroad: Mapping[str, Tensor] = {}
    """The module's parameters on another device than ``x``, as on a Mac, by their names. ``x`` has only copies of them."""
    may_be_late: bool = False
    """Whether the driver can put off :meth:`after_step`, and calls :meth:`count_step`; set before :meth:`begin`."""
    backlog: Backlog | None = None
    """Set by :meth:`begin` if workers train on while rounds are late. :meth:`after_step` is then a tick: `driver/ticks.py`."""
    given_step_seconds: float = 0.0
    """The time of a step, if the user has stated it."""
    optional_state: ClassVar[tuple[str, ...]] = ()
    """Entries of ``shared`` that a saved state may have or lack, depending on the optimizer that has begun its run."""

    def __init__(self, config: Any = None) -> None:
        self.config = config
        self.find_unused_parameters = getattr(config, "find_unused_parameters", False)

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        """Starts from the live parameters ``x [L, d]``, equal on all workers; ``seed`` is for the strategy's random numbers."""
        self.x, self.layout, self.world, self.seed = x, layout, world, seed
        self.gradients = world.lane("gradients", in_step=True) if self._overrides_reduce else None

    def follow(self, optimizer: Optimizer) -> None:
        """Sees the optimizer before its first step; in a simulation, that of each worker. Raises ValueError if it is unfit."""

    def probe(self, loss: Callable[[], Tensor]) -> Tensor:
        """Calls ``loss`` several times, which returns ``[L]`` losses with the present parameters; returns their mean."""
        raise NotImplementedError

    def reduce(self, units: Sequence[Unit], gradients: Sequence[Tensor]) -> list[Tensor]:
        """Turns the gradients of some parameters, each ``[L, d_unit]``, into those that the optimizer uses.

        The result is ``[L, d_unit]``, or ``[1, d_unit]`` where it is equal for all workers. This runs on the lane
        ``self.gradients`` during backward, once per DDP bucket. Results must not depend on which parameters share a bucket.
        """
        return list(gradients)

    def before_step(self) -> bool:
        """Applies exchanges that are due before the optimizer's step. Returns False if no worker's optimizer may move."""
        return True

    def after_step(self) -> None:
        """Runs after a local step: closes the round if it is complete, and starts the next exchange."""

    def count_step(self, is_missed: bool = False, row: int = 0) -> None:
        """Runs after every step of a worker with a backlog. It has missed a step that the run has made without it."""
        if self.backlog is not None and not is_missed:
            self.backlog.count_step(row)

    def agree(self, values: Tensor) -> Tensor:
        """Averages small float64 facts ``[L, k]`` (losses, a stop request) over workers in lockstep; others keep their own.

        The training loop has no collectives of its own: it agrees on facts by this method, in steps that are the same on every
        worker.
        """
        return self.world.mean(values) if self.lockstep else values

    def agree_later(self, values: Tensor) -> InFlight:
        """Like :meth:`agree` without waiting, where :attr:`agrees_late`; all take the result in the same later step."""
        raise NotImplementedError(f"{type(self).__name__} does not agree late")

    def allow_for_skips(self, spans: Sequence[int]) -> None:
        """Learns how many common steps one step of each worker spans; none if all make every step. All get the same."""

    def steps_in_rounds(self, steps: int) -> int:
        """Returns how many of the run's ``steps`` so far were made in rounds of the present length."""
        return steps

    def join(self) -> None:
        """Runs on a newcomer after it has copied another worker's state. Drops what only that other one may use."""

    def rejoin(self, row: int = 0) -> bool:
        """Runs before :meth:`join`. Returns whether the worker keeps its own model instead, for the work that is in it."""
        return False

    def recover(self) -> None:
        """Puts this worker back on the common model, because a guard has left out its delta. Nothing of its own work stays."""

    def restart(self, origin: Tensor) -> None:
        """Forgets the way so far, because the user has loaded other weights. It must not start an exchange.

        ``origin [1, d]`` replaces the model that all workers have in common, if there is one. The driver sees to it that all
        get the same.
        """

    def widen(self, x: Tensor, layout: Layout) -> None:
        """Goes on after :meth:`finish` with a longer vector, because more parameters are trained. All workers call it."""
        self.begin(x, layout, self.world, self.seed)

    def evaluation(self) -> Tensor:
        """Returns the parameters ``[1, d]`` to validate and export during the run."""
        return self.x[:1]

    def finish(self) -> Tensor:
        """Returns the result ``[1, d]``, after all pending exchanges have landed and the workers are merged."""
        return self.evaluation()

    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> None:
        """Builds this worker's ``local`` state from those of all saved workers, if their number has changed. ``shared`` is
        restored before. Raises ValueError if that is impossible."""
        if self.local:
            raise ValueError("each worker has a state of its own")

    @property
    def description(self) -> str:
        """The chosen settings, printed once at the start; empty if the name says it all."""
        return ""

    @property
    def warning(self) -> str:
        """A known risk of these settings, printed once at the start; empty if there is none."""
        return ""

    def share_of_ddp(self, sent: int, shards: int = 1) -> str:
        """Compares the bytes that a worker sends in a round with DDP's, for :attr:`description`."""
        entry_bytes = 2 if self.weights_have_16_bits else self.x.element_size()
        ddp = self.period * all_reduce_wire_bytes(entry_bytes * shards * self.layout.numel, self.world.size)
        return f", {100 * sent / ddp:.3g}% of DDP's" if ddp else ""

    @property
    def reduces_gradients(self) -> bool:
        """Whether gradients are exchanged in some steps; if not, the driver installs no hook."""
        return self.averages_gradients or self._overrides_reduce

    @property
    def _overrides_reduce(self) -> bool:
        return type(self).reduce is not Strategy.reduce

    @property
    def agrees_late(self) -> bool:
        """Whether workers should not wait for each other now, not even for small facts."""
        return False

    @property
    def gradients_due(self) -> bool:
        """Whether gradients are reduced in this step; the driver asks before backward."""
        return self.reduces_gradients

    @property
    def exchange_due(self) -> bool:
        """Whether an exchange of parameters may start in this step; the driver asks before :meth:`before_step`."""
        return True

    @property
    def lag(self) -> int:
        """The number of the latest steps that :meth:`evaluation` lacks."""
        return 0

    @property
    def cadence(self) -> Cadence:
        return Cadence(gap=self.period, delay=0, reach=self.period, in_flight=self.period)

    @property
    def steps_to_landing(self) -> int:
        """The delay of an exchange that has started in the last step; 0 if none has."""
        return 0

    @property
    def counted_steps(self) -> int:
        """The steps that this strategy's own state has been through, if it counts them as ``steps``; else 0."""
        return int(getattr(self, "steps", 0)) + self.steps_late

    @property
    def steps_late(self) -> int:
        """The steps so far that had no tick."""
        return 0 if self.backlog is None else self.backlog.late

    @property
    def flights_due(self) -> list[InFlight]:
        """The exchanges whose results the next tick needs."""
        return []

    @cached_property
    def step_timer(self) -> StepTimer:
        """The one timer of this worker's steps, from :meth:`begin` on. The driver counts steps on it; a strategy may read it."""
        return StepTimer(self.world.traffic)

    @cached_property
    def soundness(self) -> Soundness:
        """The driver counts steps on it, and finds there whether a guard has left out this worker's delta."""
        return Soundness(has_limits=getattr(self.config, "guard", True))

    @property
    def buffer_policy(self) -> Literal["local", "average", "recalibrate"]:
        return self.config.buffers if isinstance(self.config, StrategyConfig) else "local"

    @property
    def ends_merged(self) -> bool:
        """Whether all workers are to end with one model."""
        return True

    @property
    def merge_lane(self) -> Lane | None:
        """The lane over which :meth:`finish` computes a result that no worker has held; None if it computes none."""
        return None

    @property
    def gradient_lanes(self) -> Sequence[Lane]:
        """The lanes over which this step's gradients are averaged, each worker in one; empty: over all workers together."""
        return ()

    @property
    def metrics(self) -> dict[str, float]:
        return {}

    def settle(self) -> None:
        """Waits for what is in flight, and keeps it in the state until it is due; called before that is saved or restored.

        With a backlog it does not wait, and the state is as if late exchanges had not begun.
        """

    def backlog_state(self) -> dict[str, Any] | None:
        """Returns plain values that this worker saves beside :attr:`local`."""
        return None

    def restore_backlog(self, saved: dict[str, Any] | None) -> None:
        """Restores them, after :attr:`shared` and :attr:`local`."""

    @property
    def shared(self) -> dict[str, Tensor]:
        """State ``[1, ...]`` that is equal on all workers; saved once. It is restored by copying into these very tensors."""
        return {}

    @property
    def local(self) -> dict[str, Tensor]:
        """State ``[L, ...]``, a row for each worker; saved by each. It is restored by copying into these very tensors."""
        return {}


class StrategyConfig(ComponentConfig):
    state_depends_on: ClassVar[tuple[str, ...]] = ()
    """Settings that a resumed run must keep, because the saved state depends on them."""
    runs: ClassVar[type[Any]]
    """The strategy's class, which takes this config."""
    buffers: Literal["local", "average", "recalibrate"] = "local"
    """What happens to buffers such as the running statistics of BatchNorm. local: each worker keeps its own, and worker 0's are
    saved with the result. average: their mean is saved. recalibrate: they are computed again at the end, from training
    batches."""
    guard: bool = True
    """An elastic run leaves out a site's update if it is far larger than the usual ones, or than the weights. Other runs with
    rounds end if the mean update is. false: only updates that are not finite are treated so."""

    def check_steps(self, steps: int) -> None:
        """Raises ValueError if a run of ``steps`` steps makes no sense."""

    def check_gradients(self, passes: int, clip_norm: float | None) -> None:
        """Raises ValueError if a step's gradients cannot come from several passes, or be clipped."""

    def check_world(self, world_size: int) -> None:
        """Raises ValueError if the strategy does not work with ``world_size`` workers."""

    def needs(self) -> Iterator[Need]:
        """Yields what the strategy needs of its world. One that says nothing needs fixed workers with whole models."""
        yield Need(Facility.FIXED_MEMBERS, f"name={self.name}")
        yield Need(Facility.WHOLE_MODEL, f"name={self.name}")

    def check_elastic(self) -> None:
        """Raises ValueError unless workers may come and go."""
        refuse_unmet(self.needs(), ELASTIC)

    def build(self) -> Strategy:
        return type(self).runs(self)


strategies = Registry(StrategyConfig, "strategy")


@strategies.register
class LocalConfig(StrategyConfig):
    """Workers never exchange anything."""

    name: Literal["local"] = "local"
    runs: ClassVar = Strategy
