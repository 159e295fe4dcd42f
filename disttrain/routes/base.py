"""The interface of a *route*: a replacement for the collectives by which a library trains one model on several processes."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from disttrain.core.formatting import readable_bytes
from disttrain.core.summary import DDP
from disttrain.routes.program_traffic import ProgramTraffic, ranks_nearby
from disttrain.strategies.base import Strategy, StrategyConfig
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.world import World

LossScale = Callable[[torch.device], Tensor | float]
"""Returns the factor by which the present loss was multiplied."""
UNSAVED_ERRORS = (
    "note: {name} keeps {errors} in each process, which the program does not save. It begins empty after a restart: what was "
    "not yet sent of the last gradients is lost, and the run does not repeat bitwise. quantized with 4 bits has no state"
)


@dataclass(frozen=True)
class RouteSetup:
    """The arguments of ``route_for``, beside the model. Several models may share them."""

    config: StrategyConfig
    traffic: Traffic = field(default_factory=Traffic)
    """The counters to which the route adds its bytes and its waiting."""
    seed: int = 0
    strategy: Strategy | None = None
    """A strategy that a driver has begun, among workers that each have a model. Without one, the route begins the ``config``."""
    precision: str | None = None
    """The precision of a config's autocast."""
    copies: float = 1.0
    """The number of a library's process groups that send alike from each host, such as the rows of a mesh."""

    @classmethod
    def of(cls, strategy: Strategy) -> "RouteSetup":
        return cls(strategy.config, strategy.world.traffic, strategy=strategy)


@dataclass
class BaselineTraffic:
    """The bytes that the program would have sent in the same steps: between hosts if there are several, else from a worker."""

    name: str = DDP
    is_estimate: bool = False
    num_bytes: int = 0
    cast_bytes: int = 0
    """The bytes of ``ddp_cast``. While they are 0, no gradients have passed the route, and the run reports no gain."""
    codes_weights: bool = False
    """Whether the route also compresses the weights' changes. ``ddp_cast`` would spend that time too."""
    copies: float = 1.0
    """Scales both counters to the host's, as in :class:`RouteSetup`."""

    def times(self, factor: float) -> "BaselineTraffic":
        return replace(self, num_bytes=round(self.num_bytes * factor), cast_bytes=round(self.cast_bytes * factor))


class Route:
    """Replaces a library's collectives among the processes of a ``world``, until :meth:`close`. The base class replaces none.

    A subclass installs its hooks when it is built, and registers their removal with ``undo``. These hooks must keep it alive
    for as long as the model lives. The program keeps its loop and its optimizer, and need call nothing. Only a scaled loss
    must be made known, by :meth:`set_loss_scale`.

    Attributes:
        baseline: the route adds to it what each collective that it replaces would have sent. None: it replaces none.
        nearby: the processes of this host, if neither the ``world`` nor the launcher's variables show them.
    """

    baseline: BaselineTraffic | None = None
    nearby: frozenset[int] = frozenset()

    def __init__(self, world: World, undo: ExitStack | None = None) -> None:
        self.world = world
        self._undo = undo or ExitStack()

    @property
    def replaces_collectives(self) -> bool:
        return self.baseline is not None

    @property
    def description(self) -> str:
        """Says what travels, or else why the library keeps its collectives."""
        return ""

    @property
    def error_feedback(self) -> str:
        """Names the error feedback that each process keeps; empty if there is none."""
        return ""

    def announcement(self, name: str, is_the_default: bool = False) -> Iterator[str]:
        """Yields the lines that a program without a driver gets at its start. ``name`` is the strategy's."""
        if not self.replaces_collectives:
            yield self.description
            return
        default = ", the default for this program," if is_the_default else ""
        yield f"{name}{default} averages the model's gradients: {self.description}".rstrip(": ")
        if self.error_feedback:
            yield UNSAVED_ERRORS.format(name=name, errors=self.error_feedback)

    def set_loss_scale(self, loss_scale: LossScale) -> None:
        """Takes the scale of a GradScaler, which must enter no error feedback."""

    def program_traffic(self) -> ProgramTraffic:
        """Returns a counter for the collectives that pass this route by, and cross the same link."""
        return ProgramTraffic(self.world.traffic, self.nearby or ranks_nearby(self.world), self.world.shard_group.size)

    def report_steps(self, before_pass: Callable[[], None], after_step: Callable[[], None]) -> None:
        """Takes two callbacks of the account. Only a library that makes the optimizer's steps itself calls them."""

    def close(self) -> None:
        """Gives the library its own collectives back. All processes must call it, between two steps."""
        self._undo.close()

    # --- under a driver ------------------------------------------------------------------------------------------------------
    # A route for `disttrain attach` needs none of the following. In each step, a driver calls before_step(), exchange() if the
    # route ends_in_the_step, check_the_step(), the optimizer, after_step() and prepare(), all in the loop's thread.

    def bind(self, loop: "TrainingLoop") -> None:
        """Begins to serve a driver, which has its optimizer now."""

    def on_new_optimizer(self) -> None:
        """Runs when the driver has another optimizer, before that makes its first step."""

    def on_new_parameters(self) -> None:
        """Runs when the loop has begun to train more parameters."""

    @property
    def ends_in_the_step(self) -> bool:
        """Whether ``optimizer.step()`` makes the exchange, or completes it. A worker then steps even if it has not trained."""
        return False

    @property
    def waits_for_the_step(self) -> bool:
        """Whether only the step exchanges, so that the loop sees its own gradients after backward."""
        return False

    @property
    def loops_bound(self) -> float:
        """The norm to which the driver must clip the mean, because the route has undone the loop's own clipping."""
        return math.inf

    @property
    def are_means(self) -> bool:
        """Whether backward has averaged the present gradients, although the route ends in the step."""
        return False

    @property
    def needs_all_workers(self) -> bool:
        """Whether the exchange is part of a backward pass, in which a worker whose loop has ended cannot take part."""
        return False

    def before_step(self) -> None:
        """Runs first in ``optimizer.step()``."""

    def exchange(self, has_gradients: bool) -> Tensor:
        """Replaces the gradients by the workers' mean, and returns its norm. A worker without gradients sends zeros."""
        raise NotImplementedError

    def check_the_step(self) -> None:
        """Raises a UserError if the optimizer must not step. The host has just waited for the GPU, so reading costs nothing."""

    def after_step(self) -> None:
        """Runs when the optimizer has moved the weights."""

    def prepare(self) -> None:
        """Gets ready for the next step, after the strategy's state has changed."""

    def restore_weights(self) -> None:
        """Undoes what the route has done to the weights for a pass, in case no step has followed."""

    def expect_waiting(self) -> None:
        """Runs after a step, if the driver may wait for all workers at the end of the next."""

    def before_waiting(self) -> None:
        """Runs before the driver waits for all workers at the end of a step."""

    def before_the_end(self) -> None:
        """Runs after the loop's last step."""

    def before_saving(self) -> None:
        """Runs when the loop asks for the state, before anything waits for the exchanges in flight."""

    def flush(self) -> None:
        """Completes the strategy's state, before that is saved."""

    def state(self) -> dict[str, Any]:
        """Returns the route's entries in the driver's state."""
        return {}

    def restore(self, saved: dict[str, Any]) -> None:
        """Restores :meth:`state`, after the strategy's."""

    def process_state(self) -> dict[str, Tensor]:
        """Returns what each process of a sharded worker must save for itself."""
        return {}

    def restore_process_state(self, saved: dict[str, Tensor]) -> None:
        """Restores :meth:`process_state`, of this process or of another run's."""


class StrategyRoute(Route):
    """A route that hands gradients to a ``strategy`` which has begun, as under DDP and in a hybrid shard."""

    def __init__(self, strategy: Strategy, undo: ExitStack | None = None) -> None:
        super().__init__(strategy.world, undo)
        self.strategy = strategy

    @property
    def description(self) -> str:
        return self.strategy.description

    @property
    def error_feedback(self) -> str:
        num_bytes = sum(state.nbytes for state in self.strategy.local.values())
        return f"{readable_bytes(num_bytes)} of error feedback" if num_bytes else ""

    def set_loss_scale(self, loss_scale: LossScale) -> None:
        if self.strategy.local:
            device = self.strategy.x.device
            self.strategy.context.loss_scale = lambda: loss_scale(device)


class LoopWeights(Protocol):
    """The members of a driver's weights that a route may use. `driver/model_state/weights.py` describes them."""

    module: nn.Module
    parameters: Mapping[str, nn.Parameter]
    ignored: Sequence[Tensor]
    is_whole: bool
    undo: ExitStack

    def norm(self, gradients: list[Tensor]) -> Tensor: ...

    def before_exchange(self, step: int) -> None: ...

    def before_another_exchange(self) -> None: ...

    def have_some_ended(self) -> bool: ...


class TrainingLoop(Protocol):
    """The members of a driver that a route may read. `driver/stepping.py` describes them."""

    optimizer: Optimizer
    passes: int
    completes: bool
    accumulates: Callable[[], bool]

    @property
    def weights(self) -> LoopWeights: ...

    @property
    def steps_made(self) -> int: ...

    @property
    def has_skipped(self) -> bool: ...

    @property
    def has_even_shares(self) -> bool: ...

    @property
    def is_in_join(self) -> bool: ...

    def own_loss_factor(self, device: torch.device) -> Tensor | None: ...

    def own_clipping_factor(self) -> Tensor | float: ...
