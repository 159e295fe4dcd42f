"""What a driver does about gradients that are not finite: it counts such steps, warns, and at last ends or resets the worker."""

from disttrain.core.log import logger
from disttrain.driver.model_state.buffers import RunningStatistics
from disttrain.driver.model_state.weights import ModelWeights
from disttrain.driver.optimizers.loss_scaling import LossScaling
from disttrain.driver.optimizers.resetting import OptimizerReset
from disttrain.driver.step_counts import StepCounts
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import rounds_of

MOST_NON_FINITE = 20
"""After this many steps in a row whose gradients are not finite, a worker ends as diverged."""
SPOILED_WEIGHT = 1e4
"""A weight of this magnitude shows that the model itself, and not a batch, causes gradients that are not finite."""


class Divergence:
    """The base of ``Stepping`` in `stepping.py`, which sets these attributes.

    A step whose gradients are not finite changes nothing. Where gradients are averaged, every worker sees the same ones and
    decides alike, so this needs no exchange.
    """

    strategy: Strategy
    weights: ModelWeights
    counts: StepCounts
    scaling: LossScaling
    fresh_steps: int
    _statistics: RunningStatistics
    _optimizer_reset: OptimizerReset

    def _count_step(self, is_finite: bool) -> None:
        """Records whether a step's gradients were finite. An overflow that a GradScaler explains is no fault."""
        strategy = self.strategy
        is_fault = not (is_finite or self.scaling.explains_overflows or self.scaling.shares_overflows)
        strategy.context.validity.count_step(is_finite, is_fault)  # it keeps the number of faults in a row
        if self._statistics.norms:
            self._statistics.after_step(is_finite, memory=self._steps_to_roll_back)
        is_first_fault = is_fault and strategy.context.validity.faults == 1
        if is_first_fault and strategy.lockstep and self._checks_own_gradients:
            self._warn_of_non_finite_gradients()

    @property
    def _steps_to_roll_back(self) -> int:
        """The steps by which :meth:`reset_optimizer_state` rolls BatchNorm's statistics back; 0 outside elastic runs."""
        return 0

    @property
    def _checks_own_gradients(self) -> bool:
        """Whether the gradients that are checked for NaN are this worker's or its group's, and not the mean of all."""
        return not self.strategy.replicated

    def _warn_of_non_finite_gradients(self) -> None:
        """Names this worker, or else its group: a group's gradients are a mean, which does not show whose fault it is."""
        world = self.strategy.world
        size = rounds_of(self.strategy).group_size
        who = world.own_label if size == 1 else f"the group of the workers {world.rank} to {world.rank + size - 1}"
        if world.rank % size == 0:
            logger.warning(f"step {self.counts.steps}: the gradients of {who} are not finite, so it leaves out this step; the "
                           "closing lines count such steps. Look for NaN in its data")  # fmt: skip

    def _check_for_divergence(self) -> None:
        skips = self.counts.consecutive_skips
        if skips >= MOST_NON_FINITE and not self.scaling.explains_overflows and not self.awaits_recovery():
            reason = f"the gradients have not been finite for {skips} steps, up to step {self.counts.steps}"
            self.strategy.world.give_up(reason)
            raise RuntimeError(f"diverged: {reason}")

    def awaits_recovery(self) -> bool:
        """Returns whether to go on despite non-finite gradients, because a guard will put this site back on the common model.

        Only an elastic run has guards.
        """
        return False

    def reset_optimizer_state(self) -> None:
        """Resets the optimizer's state, with a warm-up, and rolls the running statistics back by at least two rounds.

        An elastic run calls it when it puts a diverged worker back on the common model.
        """
        self._optimizer_reset.forget()
        self.weights.renew_copies()
        self.scaling.recover()
        self._statistics.go_back()
        self.fresh_steps = 0
        self.counts.consecutive_skips = 0
