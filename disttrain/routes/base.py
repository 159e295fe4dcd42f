"""The interface of a *route*: the way by which a step's gradients reach the strategy, and their mean comes back."""

import math
from collections.abc import Callable
from typing import Any, Protocol

from torch import Tensor
from torch.optim import Optimizer

from disttrain.driver.balance.balancer import Balancer
from disttrain.driver.model_state.weights import ModelWeights
from disttrain.driver.optimizers.loss_scaling import LossScaling
from disttrain.driver.step_counts import StepCounts
from disttrain.routes.account import BaselineTraffic


class TrainingLoop(Protocol):
    """The members of the driver that a route may read. `driver/stepping.py` describes the attributes."""

    optimizer: Optimizer
    weights: ModelWeights
    counts: StepCounts
    scaling: LossScaling
    passes: int
    completes: bool
    accumulates: Callable[[], bool]

    @property
    def balancer(self) -> Balancer: ...

    @property
    def is_in_join(self) -> bool: ...

    def own_clipping_factor(self) -> Tensor | float: ...


class GradientRoute:
    """The base class sends nothing, as under rounds. A subclass overrides what it needs.

    A route that sends in backward also works without a driver, as under ``comm_hook``. With a driver, each step calls
    :meth:`before_step`, :meth:`exchange` if :attr:`ends_in_the_step`, :meth:`check_the_step`, the optimizer, :meth:`after_step`
    and :meth:`prepare`. All of these run in the loop's thread.
    """

    baseline: BaselineTraffic | None = None
    """The bytes of the library's own collectives, if the route counts those that it replaces."""
    nearby: frozenset[int] = frozenset()
    """If the worker itself is sharded over the slow link: the processes on this side of that link."""

    def follow(self, loop: TrainingLoop) -> None:
        """Begins to serve a driver, which has its optimizer now."""

    def follow_a_new_optimizer(self) -> None:
        """Runs when the driver has another optimizer, before that makes its first step."""

    def follow_new_parameters(self) -> None:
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
    def synced_passes(self) -> int:
        """The backward passes so far in which DDP has handed its buckets over. Without ``no_sync()``, a step has several."""
        return 0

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

    def take_back(self) -> None:
        """Undoes what the route has done to the weights for a pass, in case no step has followed."""

    def expect_waiting(self) -> None:
        """Runs after a step, if the driver may wait for all workers at the end of the next."""

    def before_waiting(self) -> None:
        """Runs before the driver waits for all workers at the end of a step."""

    def before_the_end(self) -> None:
        """Runs after the loop's last step."""

    def before_saving(self) -> None:
        """Runs when the loop asks for the state, before anything waits for the exchanges in flight."""

    def settle(self) -> None:
        """Completes the strategy's state, before that is saved."""

    def state(self) -> dict[str, Any]:
        """Returns the route's entries in the driver's state."""
        return {}

    def restore(self, saved: dict[str, Any]) -> None:
        """Restores :meth:`state`, after the strategy's."""

    @property
    def keeps_errors(self) -> bool:
        """Whether the route itself has error feedback, which :meth:`process_state` returns."""
        return False

    def process_state(self) -> dict[str, Tensor]:
        """Returns what each process of a sharded worker must save for itself."""
        return {}

    def restore_process_state(self, saved: dict[str, Tensor]) -> None:
        """Restores :meth:`process_state`, of this process or of another run's."""
