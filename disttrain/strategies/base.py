"""The interface of a strategy, which decides what workers exchange, and when.

A strategy works on flat parameter vectors ``[L, d]``. ``L`` workers live in this process: one under torchrun, and all in the
simulator. A strategy reaches the other workers only through its :class:`~disttrain.worlds.World`. It knows neither DDP nor
processes: the *driver*, in `driver/`, calls it from a real training loop. The driver's object for one model is called
``attached``.

The base class communicates nothing, and is the strategy ``local``.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, ClassVar, Literal

from torch import Tensor
from torch.optim import Optimizer

from disttrain.core.component import ComponentConfig, Registry
from disttrain.core.parameters import Layout, ParameterSlice
from disttrain.strategies.context import RunContext
from disttrain.strategies.needs import ELASTIC, Capability, Need, refuse_unmet
from disttrain.worlds.traffic import all_reduce_wire_bytes
from disttrain.worlds.world import World

MERGED = "all go on from the mean of their models, and the strategy's state of each worker begins anew"
"""What :meth:`Strategy.adopt` returns for the log, if it has averaged the workers' models."""


class Strategy:
    """One worker's side of a communication algorithm. A subclass overrides what it needs.

    The driver calls ``begin`` once. In every step it calls ``reduce`` during backward, and then ``before_step``. Unless that
    returns False, the optimizer's step and ``after_step`` follow. At the end the driver calls ``finish``. `roles.py` has what
    only some strategies add: rounds that overlap with steps, rounds that may be late, and steps without gradients.

    Threads: every method runs in the training loop's thread, except ``reduce`` and the jobs that the strategy passes to
    ``lane.start``. A lane runs its jobs in order on a background thread, or at once in the caller's thread in the simulator and
    over nccl. Strategies have no locks. Instead, nobody writes to a job's arguments until the loop has taken the job's result.
    All workers must start the same exchanges in the same order, and so must all processes of a sharded worker.

    Args:
        config: the :class:`StrategyConfig` that has built this strategy, if any.

    Attributes:
        config: the ``StrategyConfig`` that has built this strategy, with its settings.
        x: the live parameters ``[L, d]``. The strategy changes them in place.
        world: the workers, and the collectives between them.
    """

    averages_gradients: bool = False
    """Whether torch's own all-reduce averages the gradients. A strategy with another reduction overrides ``reduce``."""
    replicated: bool = False
    """Whether parameters and optimizer state are equal on all workers after every step."""
    one_result: bool = False
    """Whether ``evaluation()`` is equal on all workers during the run, as it is for replicated ones."""
    lockstep: bool = False
    """Whether workers are never more than a round apart, so that all can agree on a step to stop after."""
    period: int = 1
    """The steps in a round."""
    temporary_copies: float = 1.0
    """Temporary memory of an exchange, in copies of all workers' vectors, roughly. The simulator forecasts its memory by it."""
    work: Tensor | None = None
    """float64 ``[L]``: the samples or tokens that each worker trains on per step of the run, on average.

    A worker's deltas are weighted by its work. With None, all workers count equally. The driver sets this before a step, either
    on all workers or on none.
    """

    def __init__(self, config: Any = None) -> None:
        self.config = config

    @cached_property
    def context(self) -> RunContext:
        """The metadata of the run, which the driver fills in."""
        return RunContext(self.config)

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        """Starts the strategy. A subclass calls this method first, and then creates its lanes and its state.

        Args:
            x: the live parameters ``[L, d]``, equal on all workers.
            layout: the name, shape and offset of each parameter in ``x``.
            world: the workers to communicate with.
            seed: the seed of the strategy's random numbers.
        """
        self.x = x
        self.layout = layout
        self.world = world
        self.seed = seed
        self.context.begin(world)
        self.gradients = world.lane("gradients", in_step=True) if self._overrides_reduce else None

    def register_optimizer(self, optimizer: Optimizer) -> None:
        """Inspects the optimizer before its first step, or each worker's in a simulation. Raises ValueError if it is unfit."""

    def reduce(self, units: Sequence[ParameterSlice], gradients: Sequence[Tensor]) -> list[Tensor]:
        """Turns the local gradients of some parameters into the gradients that the optimizer uses.

        Under DDP and FSDP this runs during backward, for some parameters at a time, as a job on the lane ``self.gradients``.
        In elastic and simulated runs, and if a sharded worker's leader sends for all its processes, the loop's thread calls it
        after backward, with all parameters. Results must not depend on which parameters come together.
        A strategy with the role ``ReducesInPlace`` of `roles.py` gets a call of ``reduce_in_place`` instead, which needs no copy.

        Args:
            units: the parameters, each with its name, shape and offset in ``x``.
            gradients: a tensor ``[L, numel]`` for each parameter.

        Returns:
            A tensor for each parameter: ``[L, numel]``, or ``[1, numel]`` if it is equal for all workers.
        """
        return list(gradients)

    def before_step(self) -> bool:
        """Applies exchanges that are due before the optimizer's step. Returns False if no worker's optimizer may move."""
        return True

    def after_step(self) -> None:
        """Runs after a local step: closes the round if it is complete, and starts the next exchange."""

    def agree(self, values: Tensor) -> Tensor:
        """Averages a few float64 numbers ``[L, k]``, such as losses and stop requests. Without ``lockstep``, returns them as is.

        The training loop has no collectives of its own. It calls this method instead, in the same steps on every worker.
        """
        return self.world.side.mean(values) if self.lockstep else values

    def join(self) -> None:
        """Runs on a worker that joins a run, once it has copied another worker's state. Drops what is private to that worker."""
        if self.one_result:
            self.x.copy_(self.evaluation())

    def recover(self) -> None:
        """Puts this worker back on the common model, because a guard has left out its delta. Nothing of its own work stays."""
        self.settle()  # so that no exchange holds this worker's tensors
        self.join()

    def restart(self, origin: Tensor) -> None:
        """Discards the strategy's history, because the user has loaded other weights. It must not start an exchange.

        Args:
            origin: ``[1, d]``, equal on all workers. It replaces the model that they have in common, if there is one.
        """

    def widen(self, x: Tensor, layout: Layout) -> None:
        """Continues after :meth:`finish` with a longer vector, because more parameters are trained. All workers call it.

        Args:
            x: the new live parameters ``[L, d]``.
            layout: the layout of the new ``x``.
        """
        self.begin(x, layout, self.world, self.seed)

    def evaluation(self) -> Tensor:
        """Returns the parameters ``[1, d]`` to validate and export during the run."""
        return self.x[:1]

    def finish(self) -> Tensor:
        """Returns the result ``[1, d]``, after all pending exchanges are applied and the workers are merged."""
        return self.evaluation()

    def adopt(self, saved: Sequence[Mapping[str, Tensor]]) -> str:
        """Resumes a run whose set of workers has changed, or in which some saved states are lost. All workers call it.

        The weights and ``shared`` are restored before this call, and ``local`` is as :meth:`begin` has made it. For a replicated
        strategy, ``saved`` has the ``local`` of every saved worker. For any other, it has only that of the worker whose weights
        this one has loaded.

        Returns what it has reset, for the log. Raises ValueError if the state cannot be built.
        """
        if self.replicated and self.local:
            raise ValueError("each worker has a state of its own, so the strategy must define adopt() to go on with others")
        if self.replicated or not self.lockstep:
            for name, state in self.local.items():
                state.copy_(saved[0][name])
            return ""
        self.x.copy_(self.world.mean(self.x))
        self.restart(self.x[:1])
        return MERGED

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
        """The strategy's own metrics by name, which are logged with the run's."""
        return {}

    def settle(self) -> None:
        """Waits for the exchanges in flight, and keeps their results in the state until they are due.

        The driver calls this before it saves or restores ``shared`` and ``local``. A strategy that trains on while rounds are
        late does not wait: its state is then as if the late exchanges had not begun.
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


def share_of_ddp(strategy: Strategy, sent: int) -> str:
    """Compares the bytes that a worker sends in a round with DDP's, for a strategy's description."""
    entry_bytes = 2 if strategy.context.weights_have_16_bits else strategy.x.element_size()
    gradient_bytes = entry_bytes * strategy.world.part.whole(strategy.layout).numel
    ddp_bytes = strategy.period * all_reduce_wire_bytes(gradient_bytes, strategy.world.size)
    return f", {100 * sent / ddp_bytes:.3g}% of DDP's" if ddp_bytes else ""


class StrategyConfig(ComponentConfig):
    """The base of all strategies' configs. ``@strategies.register`` lets a config file choose a subclass by its ``name``.

    A subclass declares its settings as pydantic fields, and either sets ``runs`` or overrides :meth:`build`.

    Args:
        buffers: what happens to buffers, such as the running statistics of BatchNorm.
        guard: whether updates that are far too large are rejected, and not only updates that are not finite.
    """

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
        """Yields what the strategy needs of its world. By default, it needs a fixed set of workers and unsharded models."""
        if not self.runs_anywhere:
            yield Need(Capability.FIXED_MEMBERS, f"name={self.name}")
            yield Need(Capability.WHOLE_MODEL, f"name={self.name}")

    def check_elastic(self) -> None:
        """Raises ValueError unless the strategy works in an elastic run, where workers join and leave."""
        refuse_unmet(self.needs(), ELASTIC)

    def build(self) -> Strategy:
        """Returns a new strategy with these settings."""
        return type(self).runs(self)


strategies = Registry(StrategyConfig, "strategy")
"""``@strategies.register`` lets configs name a subclass of ``StrategyConfig``."""


@strategies.register
class LocalConfig(StrategyConfig):
    """Workers never exchange anything."""

    name: Literal["local"] = "local"
    runs: ClassVar = Strategy

    def needs(self) -> Iterator[Need]:
        yield Need(Capability.FIXED_MEMBERS, "name=local", "it has no common model to give a newcomer")
