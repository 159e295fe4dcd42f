"""Watches the weights in an elastic run. It has all that differs from `driver/model_state/weights.py`.

The other workers do not wait for this one. So it needs no roll calls to end early, but it cannot make them load weights or train
more parameters.
"""

from collections.abc import Callable

from disttrain.core.errors import UserError
from disttrain.driver.model_state.in_vector import LOADED_IN_THE_MIDDLE, NO_MORE_PARAMETERS, TrainedWeights


class ElasticWeights(TrainedWeights):
    def start_roll_calls(self, also_exchanges: Callable[[int], bool]) -> bool:
        """Starts none, and only notes that the loop is a user's script."""
        self._watches_for_writes = True
        return False

    def _mark_baseline(self) -> None:
        super()._mark_baseline()
        if not self._watches_for_writes:  # a site that ends early makes no last exchanges, but must still notice loaded weights
            self._overwrites.after_a_move()

    def _restart_from_loaded_weights(self) -> None:
        has_begun = self._step > 0 or self._world.is_newcomer  # a newcomer has the run's state by now
        if has_begun and self._step != self._strategy.context.total_steps:
            raise UserError(LOADED_IN_THE_MIDDLE)
        super()._restart_from_loaded_weights()

    def _widen(self, step: int) -> None:
        raise UserError(NO_MORE_PARAMETERS)
