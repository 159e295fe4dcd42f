"""Watches the weights in an elastic run. It has all that differs from `driver/model_state/in_vector.py`.

The other workers do not wait for this one. So it needs no roll calls to end early, but it cannot make them load weights or train
more parameters.
"""

from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from disttrain.core.errors import UserError
from disttrain.core.hashes import sha256_of
from disttrain.driver.divergence import SPOILED_WEIGHT
from disttrain.driver.model_state.in_vector import WeightsInVector
from disttrain.driver.model_state.weights import LOADED_IN_THE_MIDDLE, NO_MORE_PARAMETERS


class ElasticWeights(WeightsInVector):
    """The weights of a site with a whole model. `sharded.py` has the same methods for a sharded site."""

    may_end_without_exchanges = True

    @property
    def worker(self) -> list[int]:
        return [0, 1]  # any site's state may begin a run anew

    def serve_a_script(self, also_exchanges: Callable[[int], bool]) -> bool:
        """Starts no roll calls, and only notes that the loop is a user's script."""
        self.watches_for_writes = True
        return False

    def restart_from_loaded_weights(self, steps_made: int) -> None:
        """Allows a load only before the first step and after the last."""
        has_begun = steps_made > 0 or self.world.is_newcomer  # a newcomer has the run's state by now
        if has_begun and steps_made != self.strategy.context.total_steps:
            raise UserError(LOADED_IN_THE_MIDDLE)
        super().restart_from_loaded_weights(steps_made)

    def before_widening(self, step: int) -> None:
        raise UserError(NO_MORE_PARAMETERS)

    def are_spoiled(self) -> bool:
        """Returns whether a weight is so large, or not finite, that only the common model can save this site."""
        return not bool(torch.linalg.vector_norm(self.strategy.x, float("inf")) < SPOILED_WEIGHT)

    # --- the whole model, as the run knows it --------------------------------------------------------------------------------
    # Snapshots and comparisons between sites are of whole models. Here, the process has all of it, so nothing is gathered.

    def frozen(self) -> Mapping[str, Tensor]:
        return {name: parameter for name, parameter in self.module.named_parameters() if not parameter.requires_grad}

    def sha256_of_the_vector(self) -> str:
        return sha256_of({"x": self.strategy.x})

    def entries(self, vector: Tensor, indices: slice) -> Tensor:
        return vector[0, indices].clone()

    def outline(self, states: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns tensors with the shapes that some of the strategy's ``states`` have for the whole model."""
        return dict(states)

    def gather(self, states: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns the strategy's ``states`` for the whole model. Only the result in the worker's leader is valid."""
        return dict(states)

    def own_part(self, states: Mapping[str, Tensor], wholes: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Returns this process's values for ``states``, from the leader's ``wholes``, which are states for the whole model."""
        return {name: wholes[name] for name in states}
