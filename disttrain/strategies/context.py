"""The metadata and callbacks that the driver gives a strategy, as ``strategy.context``."""

from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from disttrain.core.log import logger
from disttrain.strategies.optimizer_kind import KindInRun
from disttrain.strategies.validity import Validity
from disttrain.worlds.timer import StepTimer
from disttrain.worlds.world import World


class RunContext:
    """The driver sets these attributes before the strategy begins, unless their docstrings say otherwise.

    The training loop's thread writes them. ``Strategy.reduce`` may also read them on a lane's thread, during backward.

    Attributes:
        find_unused_parameters: whether a parameter may go without a gradient in a step.
        optimizer_kind: finds the kind of this worker's optimizer.
        validity: the driver counts steps on it, and learns from it whether a guard has left out this worker's update.
    """

    total_steps: int | None = None
    """Local steps of the whole run, if they are known."""
    weights_have_16_bits = False
    """Whether most weights have 16 bits, even if the vector is wider."""
    parameters_outside_vector: Mapping[str, Tensor] = {}
    """The parameters that are no views of the vector, by name: sharded, in channels_last, or on another device, as on a Mac."""
    may_average_gradients = True
    """Whether the loop lets torch average gradients, for a strategy that has the choice."""
    knows_the_loop = True
    """Whether the loop is ours or a Trainer's, and so never decides by a gradient whether to make a step."""
    waits_for_the_slowest = False
    """Whether a slower worker never gets less work, so that rounds would wait for it too. It is set before the first step."""
    has_sparse_gradients = False
    """Whether some gradients are sparse, which only torch's own all-reduce averages."""
    may_be_late = False
    """Whether the driver can put off ``after_step`` while a round is late."""
    gradient_weights: Tensor | None = None
    """float64 ``[L]``: the factor of each worker's gradient before gradients are averaged. It is set before each backward.

    The factors of workers that average together have a mean of 1. With None, all workers count equally.
    """
    loss_scale: Callable[[], Tensor | float] | None = None
    """Returns the GradScaler's factor of this step's loss. A strategy that stores gradients must divide them by it."""
    before_undoing_drift: Callable[[], None] = staticmethod(lambda: None)
    """All workers call it before a strategy makes their weights equal again, so the driver can find why they have drifted."""
    paces_late_gradients = False
    """Whether the driver says when a delayed exchange begins. It may be set at any time before a step."""

    def __init__(self, config: Any) -> None:
        self.notify: Callable[[str], None] = logger.info
        """Logs a message for the user, such as a choice that is made during the run."""
        self.find_unused_parameters: bool = getattr(config, "find_unused_parameters", False)
        self.validity = Validity(has_limits=getattr(config, "guard", True))
        self.optimizer_kind = KindInRun(getattr(config, "optimizer_kind", None))

    def note_optimizer(self, optimizer: Optimizer) -> None:
        """Gives the guards the kind of this worker's optimizer, unless the driver has already set the kind of the run."""
        if self.validity.optimizer is None:
            self.validity.optimizer = self.optimizer_kind.find(optimizer)

    def begin(self, world: World) -> None:
        self._traffic = world.traffic
        self.validity.measure = world.part.measure

    @cached_property
    def step_timer(self) -> StepTimer:
        """The one timer of this worker's steps, once the strategy has begun. The driver counts steps on it."""
        return StepTimer(self._traffic)
