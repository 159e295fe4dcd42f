"""Says which gradients may still hold the last exchange's mean, because no optimizer has stepped with it yet.

A backward pass that finds such a gradient accumulates. Its route then sends only what the pass adds, because a compressor would
round the earlier mean again, and lose the small terms beside it.
"""

from collections.abc import Iterable
from contextlib import ExitStack

from torch import Tensor
from torch.optim import Optimizer

from disttrain.driver.optimizers.steps import stepped_ids, watch_steps


class WaitingMeans:
    """Follows the steps of all optimizers until ``undo`` is closed. It never looks at a gradient.

    A parameter that is in no optimizer, as beside master weights, ceases to wait with any step.
    """

    def __init__(self, undo: ExitStack) -> None:
        self._has_exchanged = False
        self._stepped: set[int] = set()  # the ids of the parameters that have been stepped since the last exchange
        self._ever_stepped: set[int] = set()
        watch_steps(None, self._after_step, undo)

    def note_an_exchange(self) -> None:
        self._has_exchanged = True
        self._stepped = set()

    def expect_steps_of(self, optimizer: Optimizer) -> None:
        """Notes that only the ``optimizer`` ends the wait of its parameters, also before its first step."""
        self._ever_stepped |= stepped_ids(optimizer)

    def have_an_optimizer(self, parameters: Iterable[Tensor]) -> bool:
        """Returns whether an optimizer is known to step any of the ``parameters`` in this process."""
        return not self._ever_stepped.isdisjoint(map(id, parameters))

    def among(self, parameters: Iterable[Tensor]) -> list[Tensor]:
        """Returns the ``parameters`` whose mean waits for a step. The loop may have discarded it."""
        if not self._has_exchanged:
            return []
        if not self._stepped:
            return list(parameters)
        return [each for each in parameters if id(each) in self._ever_stepped and id(each) not in self._stepped]

    def _after_step(self, optimizer: Optimizer) -> None:
        stepped = stepped_ids(optimizer)
        self._stepped |= stepped
        self._ever_stepped |= stepped
