"""The route of ``delay: 1``: a step sends its own gradients, and applies the mean of the previous step's."""

import math
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

from torch import Tensor, nn

from disttrain.core.errors import UserError
from disttrain.driver.in_step.common_steps import CommonSteps
from disttrain.driver.in_step.late_sending import LateSending
from disttrain.driver.in_step.route import StepRoute
from disttrain.driver.in_step.trial_steps import TrialSteps
from disttrain.routes.base import Route, TrainingLoop
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import late_gradients_of


class DelayedRoute(Route):
    """Adds to the route ``in_step`` what a delay needs: trial steps, a paced exchange, and a comparison of the workers' steps.

    Over nccl, the calls of the ``modules`` and the gradients of the ``parameters`` show how far a pass has come. The hooks stay
    until ``undo`` is closed.
    """

    def __init__(
        self,
        strategy: Strategy,
        in_step: StepRoute,
        trials: TrialSteps,
        modules: Sequence[nn.Module],
        parameters: Sequence[Tensor],
        undo: ExitStack,
    ) -> None:
        super().__init__(strategy.world, undo)
        self._strategy = strategy
        self._in_step = in_step
        self._trials = trials
        self._late_sending: LateSending | None = None
        self._common_steps: CommonSteps | None = None
        if strategy.gradients is not None and strategy.gradients.runs_inline:  # a lane of nccl
            trained = [parameter for parameter in parameters if parameter.requires_grad]
            self._late_sending = LateSending(strategy, modules, trained, undo)

    def bind(self, loop: TrainingLoop) -> None:
        self._loop = loop
        self._in_step.bind(loop)
        world = self._strategy.world
        if world.size > 1 and not self._strategy.context.knows_the_loop:  # such a loop may omit steps
            trained = [p for group in loop.optimizer.param_groups for p in group["params"] if p.requires_grad]
            self._common_steps = CommonSteps(world, loop.weights.module, trained, lambda: loop.completes, self._undo)

    @property
    def loops_bound(self) -> float:
        return math.inf if self._common_steps is None else self._common_steps.bound

    @property
    def ends_in_the_step(self) -> bool:
        return True

    @property
    def waits_for_the_step(self) -> bool:
        return True

    def before_step(self) -> None:
        if self._loop.is_in_join:
            raise UserError("join() cannot stand in for a worker under delay=1: set delay=0, or remove join()")
        self._in_step.before_step()
        self._trials.before_step()
        if self._late_sending is not None:
            self._late_sending.end_step()

    def exchange(self, has_gradients: bool) -> Tensor:
        if self._common_steps is not None:
            late = late_gradients_of(self._strategy)
            assert late is not None
            own_bound = self._in_step.loops_bound if has_gradients else math.inf
            self._common_steps.before_step(self._loop.steps_made - 1, bool(late.waits_left), own_bound)
        return self._in_step.exchange(has_gradients)

    def check_the_step(self) -> None:
        self._trials.check_writes()

    def after_step(self) -> None:
        self._trials.after_step(self._loop.optimizer, self._loop.own_clipping_factor())

    def restore_weights(self) -> None:
        self._trials.restore_weights()

    def expect_waiting(self) -> None:
        if self._common_steps is not None:
            self._common_steps.watch_collectives(True)

    def before_waiting(self) -> None:
        if self._common_steps is not None:
            self._common_steps.compare(leave_unread=0)

    def before_the_end(self) -> None:
        """Compares the workers' ends. A sharded host may end early, because it then goes on to make steps without gradients."""
        if self._common_steps is not None and self._loop.weights.is_whole:
            self._common_steps.before_the_end()

    def before_saving(self) -> None:
        if self._common_steps is not None:
            self._common_steps.before_saving()

    def flush(self) -> None:
        self._trials.flush()

    def state(self) -> dict[str, Any]:
        return self._trials.state() | ({"loops_bound": self.loops_bound} if self.loops_bound < math.inf else {})

    def restore(self, saved: dict[str, Any]) -> None:
        self._trials.restore(saved)
        if self._common_steps is not None:
            self._common_steps.bound = saved.get("loops_bound", math.inf)
