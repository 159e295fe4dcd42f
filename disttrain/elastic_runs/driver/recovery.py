"""Puts a site back on the common model when the guards have left out its delta, or ends the site if that keeps happening."""

from torch import Tensor

from disttrain.core.log import logger
from disttrain.driver.attachment import Attachment
from disttrain.hub.protocol.guards import NOT_FINITE
from disttrain.worlds.messages import Refusal

MOST_RECOVERIES = 2
"""A site that needs more recoveries in a row ends."""
ROUNDS_TO_FORGIVE = 10
"""After so many rounds without a refusal, the earlier ones no longer count."""


class Recovery:
    """Checks after each step whether a guard has refused this site's update, and then resets its model and optimizer.

    Attributes:
        count: how often the site has gone back to the common model.
        failure: why the site has to end; empty if it may go on.
    """

    def __init__(self, attached: Attachment) -> None:
        self._attached = attached
        self.count = self._in_a_row = self._last_step = 0
        self.failure = ""

    def after_step(self) -> None:
        attached, strategy = self._attached, self._attached.strategy
        if (refusal := strategy.context.validity.refusal) is None:
            return

        def go_back() -> Tensor:
            strategy.recover()
            return strategy.x

        attached.overwrite_weights(go_back)
        if not attached.averages_gradients_in_step:  # otherwise the optimizer is the common one, and has seen nothing unsound
            attached.reset_optimizer_state()
        strategy.context.validity.refusal = None  # this also drops the refusals of deltas that were in flight
        strategy.context.validity.forget_steps()
        step = attached.counts.steps
        is_forgiven = step - self._last_step > ROUNDS_TO_FORGIVE * strategy.period
        self._in_a_row = 1 if is_forgiven else self._in_a_row + 1
        self._last_step = step
        self.count += 1
        self._report(refusal, step)

    def _report(self, refusal: Refusal, step: int) -> None:
        what = f"the update of {self._attached.strategy.world.own_label} is {refusal.reason}"
        if self._in_a_row <= MOST_RECOVERIES:
            then = "The site goes back to the run's model, with a fresh optimizer. " * (
                not self._attached.averages_gradients_in_step
            )
            logger.warning(f"step {step}: {what}, and is left out. {then}{self._likely_cause(refusal)}")
        else:
            whole = "the run has diverged, for no site sends a sound update: " if refusal.is_of_all else ""
            self.failure = f"{whole}{what}, for the third time in a row. {self._likely_cause(refusal)}"

    def _likely_cause(self, refusal: Refusal) -> str:
        rate = self._attached.optimizer.param_groups[0].get("lr")
        too_high = "a learning rate that is too high" + ("" if rate is None else f" (it is {float(rate):.3g} here)")
        if refusal.reason == NOT_FINITE:
            return f"Likely causes: {too_high}, an overflow in float16, or faulty memory"
        meant = "; if such updates are meant, set the strategy's guard=false" if refusal.is_of_all else ""
        return f"Likely causes: {too_high}, or data on another scale{meant}"
