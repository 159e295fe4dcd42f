"""Uneven workers in somebody else's loop.

A Trainer goes through every common step on every worker, so its counter, schedule, epochs, logs and checkpoints stay as they are.
In a step that a slower worker skips, only forward and backward are left out. That step's batches are not trained on.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

import torch

from disttrain.balance.allocation import Row
from disttrain.balance.settings import PaceSetting, given_pace
from disttrain.driver.attachment import Attachment
from disttrain.errors import UserError, users_mistakes
from disttrain.random import Stream, key

COLLECTIVES = (
    "the training step itself exchanges something among the workers, as SyncBatchNorm, GRPO and self.log(sync_dist=True) do"
)


@dataclass(frozen=True)
class Pacing:
    """The arguments of ``attach`` for uneven workers. Raises a UserError if they make no sense."""

    setting: PaceSetting = "auto"
    batch_size: int | None = None
    loop_weighs_gradients: bool = False
    """Whether the loop itself scales its loss by its part of all workers' tokens."""

    def __post_init__(self) -> None:
        with users_mistakes("attach(): "):
            given_pace(self.setting)
            if self.batch_size is not None and (type(self.batch_size) is not int or self.batch_size < 1):
                raise ValueError(f"batch_size must be the number of this worker's samples in a step, got {self.batch_size!r}")

    def or_batch_size(self, batch_size: int | None, loop_weighs_gradients: bool = False) -> "Pacing":
        """Returns these arguments with a trainer's own batch size, unless the user has given one."""
        return replace(self, batch_size=self.batch_size or batch_size, loop_weighs_gradients=loop_weighs_gradients)

    def begin(self, attached: Attachment) -> None:
        """Compares the workers' settings and batch sizes, and begins to balance. All workers must call it before they train."""
        world = attached.strategy.world
        setting = str({step: list(counts) for step, counts in given_pace(self.setting)} or self.setting)
        everybody = world.exchange_facts({"pace": setting, "batch": self.batch_size})
        if others := {each["pace"] for each in everybody} - {setting}:
            raise UserError(f"this worker has pace={setting}, and another pace={others.pop()}: give every worker the same")
        sizes = [each["batch"] for each in everybody]
        if not world.elastic and None in sizes and any(sizes):
            raise UserError(f"worker {sizes.index(None)} has no batch_size: give attach() one on every worker, or on none")
        batches = None
        if sizes[0]:  # a site that does not know its batch counts as the first one does
            batches = Row(self.batch_size or sizes[0], {} if world.elastic else dict(enumerate(sizes)))
        attached.balancer.begin(self.setting, batches, weighs_gradients=not self.loop_weighs_gradients)


AUTOMATIC = Pacing()


class Skipping:
    """Leaves out forward and backward of a Trainer's steps, where ``trains`` says so.

    Attributes:
        skips: whether the present step is skipped.
    """

    def __init__(self, attached: Attachment, trains: Callable[[], bool]) -> None:
        self.skips = False
        self._attached = attached
        self._trains = trains
        self._is_inside = False

    def ask(self, epoch: int, is_shuffled: bool) -> None:
        """Decides on the step that begins. Data that come in a fixed order get another pattern in each epoch."""
        self._attached.balancer.table.shift = 0 if is_shuffled or not epoch else key(0, Stream.ORDER, epoch) % 2**20
        self.skips = not self._trains()

    @contextmanager
    def training(self) -> Iterator[None]:
        """Context of what a slower worker would leave out."""
        self._is_inside = True
        try:
            yield
        finally:
            self._is_inside = False

    def note_collective(self) -> None:
        """Runs before each of the trainer's own collectives. A worker that skips would miss one inside the step."""
        if not self._is_inside:
            return
        balancer = self._attached.balancer
        balancer.hindrance = f"{COLLECTIVES}: remove that, or give the slower worker a smaller batch"
        if balancer.table.has_skips(balancer.step + 1) and not self._attached.strategy.gradients_due:
            raise UserError(f'a slower worker skips steps, and {COLLECTIVES}: remove that, or set attach(pace="equal")')

    def give_zero_gradients(self) -> None:
        """Serves callbacks that read the gradients. The optimizer does not see them."""
        for group in self._attached.optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.requires_grad and parameter.grad is None:
                    parameter.grad = torch.zeros_like(parameter)
