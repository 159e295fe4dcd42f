"""The interface of a strategy: the messages that workers exchange, and when.

A strategy is written over vectors ``[L, d]``, where ``L`` workers live in this process. It reaches the other workers only through
its :class:`~disttrain.worlds.World`. It knows neither DDP nor processes: ``driver/`` runs it in a real training loop.
By default nothing is communicated, which is the strategy ``local``.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, ClassVar, Literal

from torch import Tensor
from torch.optim import Optimizer

from disttrain.core.component import ComponentConfig, Registry
from disttrain.core.parameters import Layout, Unit
from disttrain.strategies.context import RunContext
from disttrain.strategies.needs import ELASTIC, Facility, Need, refuse_unmet
from disttrain.worlds.traffic import all_reduce_wire_bytes
from disttrain.worlds.world import World


class Strategy:
    """One worker's side of an algorithm; a subclass overrides what it needs.

    The driver calls ``begin`` once. In every step it calls ``reduce`` during backward, then ``before_step``, and unless that
    returns False, the optimizer's step and ``after_step``. At the end it calls ``finish``. `roles.py` has what only
    some strategies add: rounds that overlap, rounds that may be late, and steps without gradients.
    """

    averages_gradients: bool = False
    """Whether torch averages the gradients. A strategy that does something else with them overrides ``reduce``."""
    replicated: bool = False
    """Whether parameters and optimizer state are equal on all workers after every step."""
    one_result: bool = False
    """Whether ``evaluation()`` is equal on all workers during the run, as it is for replicated ones."""
    lockstep: bool = False
    """Whether workers are never more than a round apart, so that all can agree on a step to stop after."""
    period: int = 1
    temporary_copies: float = 1.0
    """About how many copies of all workers' vectors an exchange needs for a time; a simulation forecasts its memory by it."""
    work: Tensor | None = None
    """float64 ``[L]``: the samples or tokens that each worker trains on in a common step, on average. Its deltas count by
    that. None: workers count equally. The driver sets it before a step, and turns it on or off alike on all workers."""

    def __init__(self, config: Any = None) -> None:
        self.config = config

    @cached_property
    def context(self) -> RunContext:
        """The facts of the run that the driver gives this strategy."""
        return RunContext(self.config)

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        """Starts from the live parameters ``x [L, d]``, equal on all workers; ``seed`` is for the strategy's random numbers."""
        self.x, self.layout, self.world, self.seed = x, layout, world, seed
        self.context.begin(world)
        self.gradients = world.lane("gradients", in_step=True) if self._overrides_reduce else None

    def follow(self, optimizer: Optimizer) -> None:
        """Sees the optimizer before its first step; in a simulation, that of each worker. Raises ValueError if it is unfit."""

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

    def agree(self, values: Tensor) -> Tensor:
        """Averages small float64 facts ``[L, k]`` (losses, a stop request) over workers in lockstep; others keep their own.

        The training loop has no collectives of its own: it agrees on facts by this method, in steps that are the same on every
        worker.
        """
        return self.world.side.mean(values) if self.lockstep else values

    def join(self) -> None:
        """Runs on a newcomer after it has copied another worker's state. Drops what only that other one may use."""
        if self.one_result:
            self.x.copy_(self.evaluation())

    def recover(self) -> None:
        """Puts this worker back on the common model, because a guard has left out its delta. Nothing of its own work stays."""
        self.settle()  # so that no exchange holds this worker's tensors
        self.join()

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

    @property
    def reduces_gradients(self) -> bool:
        """Whether gradients are exchanged in some steps; if not, the driver installs no hook."""
        return self.averages_gradients or self._overrides_reduce

    @property
    def _overrides_reduce(self) -> bool:
        return type(self).reduce is not Strategy.reduce

    @property
    def gradients_due(self) -> bool:
        """Whether gradients are reduced in this step; the driver asks before backward."""
        return self.reduces_gradients

    @property
    def exchange_due(self) -> bool:
        """Whether an exchange of parameters may start in this step; the driver asks before :meth:`before_step`."""
        return True

    @property
    def metrics(self) -> dict[str, float]:
        return {}

    def settle(self) -> None:
        """Waits for what is in flight, and keeps it in the state until it is due; called before that is saved or restored.

        With a backlog it does not wait, and the state is as if late exchanges had not begun.
        """

    @property
    def shared(self) -> dict[str, Tensor]:
        """State ``[1, ...]`` that is equal on all workers; saved once. It is restored by copying into these very tensors."""
        return {}

    @property
    def local(self) -> dict[str, Tensor]:
        """State ``[L, ...]``, a row for each worker; saved by each. It is restored by copying into these very tensors."""
        return {}


def buffer_policy(strategy: Strategy) -> Literal["local", "average", "recalibrate"]:
    return strategy.config.buffers if isinstance(strategy.config, StrategyConfig) else "local"


def share_of_ddp(strategy: Strategy, sent: int, shards: int = 1) -> str:
    """Compares the bytes that a worker sends in a round with DDP's, for a strategy's description."""
    entry_bytes = 2 if strategy.context.weights_have_16_bits else strategy.x.element_size()
    whole = entry_bytes * shards * strategy.world.part.whole(strategy.layout).numel
    ddp = strategy.period * all_reduce_wire_bytes(whole, strategy.world.size)
    return f", {100 * sent / ddp:.3g}% of DDP's" if ddp else ""


class StrategyConfig(ComponentConfig):
    state_depends_on: ClassVar[tuple[str, ...]] = ()
    """Settings that a resumed run must keep, because the saved state depends on them."""
    runs: ClassVar[type[Any]]
    """The strategy's class, which takes this config."""
    runs_anywhere: ClassVar[bool] = False
    """Promises that the strategy treats all entries of its vector alike, and exchanges only means of such vectors. It then also
    runs sharded, through a hub and in private runs."""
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
        if not self.runs_anywhere:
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

    def needs(self) -> Iterator[Need]:
        yield Need(Facility.FIXED_MEMBERS, "name=local", "it has no common model to give a newcomer")
