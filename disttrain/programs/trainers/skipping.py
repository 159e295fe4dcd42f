"""Lets a slower worker skip steps of a Trainer.

A Trainer goes through every common step on every worker, so its counter, schedule, epochs, logs and checkpoints stay as they are.
In a step that a slower worker skips, only forward and backward are left out. That step's batches are not trained on.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager

import torch

from disttrain.core.errors import UserError
from disttrain.core.random import Stream, key
from disttrain.core.wrapping import replaced
from disttrain.driver.attachment import Attachment

COLLECTIVES = (
    "the training step itself exchanges something among the workers, as SyncBatchNorm, GRPO and self.log(sync_dist=True) do"
)


class Skipping:
    """Decides which of a Trainer's steps this worker skips, by asking ``trains``. Each Trainer's `skips.py` then skips them.

    Attributes:
        skips: whether the present step is skipped.
    """

    def __init__(self, attached: Attachment, trains: Callable[[], bool]) -> None:
        self.skips = False
        self._attached = attached
        self._trains = trains
        self._is_inside = False

    @property
    def is_in_effect(self) -> bool:
        """Whether some workers skip steps now. Without ``join``, it is the same on all workers."""
        return self._attached.balancer.table.has_skips(self._attached.balancer.step + 1)

    def ask(self, epoch: int, is_shuffled: bool) -> None:
        """Decides whether to skip the step that begins. With unshuffled data, each epoch skips other batches."""
        self._attached.balancer.table.shift = 0 if is_shuffled or not epoch else key(0, Stream.ORDER, epoch) % 2**20
        self.skips = not self._trains()

    def training(self) -> AbstractContextManager[None]:
        """Returns a context that marks the code which a slower worker would skip: the Trainer's ``training_step``."""
        return replaced(self, "_is_inside", True)

    def without_obstacles(self) -> AbstractContextManager[None]:
        """Returns a context for a collective that is not called while workers skip steps, and so does not rule that out."""
        return replaced(self, "_is_inside", False)

    def note_collective(self) -> None:
        """Runs before each of the trainer's own collectives. A collective inside ``training_step`` rules out skipping.

        A worker that skips would miss that collective, and the others would wait for it.
        """
        if not self._is_inside:
            return
        self._attached.balancer.skip_obstacle = f"{COLLECTIVES}: remove that, or give the slower worker a smaller batch"
        if self.is_in_effect and not self._attached.strategy.gradients_due:
            raise UserError(f'a slower worker skips steps, and {COLLECTIVES}: remove that, or set attach(pace="equal")')

    def give_zero_gradients(self) -> None:
        """Fills missing gradients with zeros, for callbacks that read them in a skipped step. The optimizer does not see them."""
        for group in self._attached.optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.requires_grad and parameter.grad is None:
                    parameter.grad = torch.zeros_like(parameter)
