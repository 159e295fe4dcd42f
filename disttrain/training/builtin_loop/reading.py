"""Reads a worker's samples for the built-in loop.

A step's batch is cut into one *slot* for each worker, all of one size. The balancer's ``Row`` says how many samples each worker
takes in a step. If these shares are uneven, a worker takes them from the slots laid end to end. Its share is then cut into
passes.
"""

from collections.abc import Sequence
from functools import partial

import torch
from torch import Tensor

from disttrain.config.batches import slot_among
from disttrain.core.tensors import to_device
from disttrain.driver.balance.allocation import Row
from disttrain.tasks.data import Dataset, Order
from disttrain.tasks.data.base import Task
from disttrain.tasks.objectives.base import Objective
from disttrain.tasks.objectives.logits import units_in
from disttrain.tasks.passes import Pass, batch_groups, loss_factors, passes_of, weigher
from disttrain.training.worker.own_data import OwnOrder
from disttrain.training.worker.session import Session


class BatchReader:
    """Reads this worker's samples for each pass of a step. While a GPU computes, the loop's thread prefetches the next pass."""

    def __init__(self, session: Session, dataset: Dataset, order: Order, objective: Objective) -> None:
        self._session, self._dataset, self._order = session, dataset, order
        self._balancer = session.attached.balancer
        self._weigh = weigher(objective, dataset)
        self._targets: list[Tensor] = []  # of the batches whose tokens are not counted yet
        self._ahead: tuple[Tensor, tuple[Tensor, Tensor]] | None = None  # the indices of a prefetched batch, and that batch

    def indices(self, steps_made: int, row: Row, worker: int | None = None) -> Tensor:
        """Returns the sample indices of a worker, by default this one, for the step after ``steps_made`` steps."""
        worker = self._session.world.rank if worker is None else worker
        order = self._order.of(worker) if isinstance(self._order, OwnOrder) else self._order
        return row.indices(worker, partial(slot_of, self._session, order, steps_made))

    def loss_factor(self) -> float:
        """Returns the factor for this worker's loss in the next step, by which every token of the batch counts alike."""
        if self._weigh is len:
            return 1.0
        session, rank = self._session, self._session.world.rank
        workers = session.sharing_data if session.config.training.own_data else session.members
        group = next(each for each in batch_groups(session.strategy, sorted({rank, *workers})) if rank in each)
        parts = [self.indices(session.step, self._balancer.row, worker) for worker in group]
        return loss_factors(parts, self._weigh)[group.index(rank)]

    def passes(self, factor: float = 1.0) -> list[Pass]:
        """Returns the passes of the next step, whose loss has this ``factor``."""
        return self._passes(self._session.step, self._balancer.row, factor)

    def _passes(self, steps_made: int, row: Row, factor: float = 1.0) -> list[Pass]:
        size = row.slot // self._session.config.training.gradient_accumulation
        return passes_of(self.indices(steps_made, row), size, self._weigh, self._balancer.rules.least, factor)

    def take(self, indices: Tensor) -> tuple[Tensor, Tensor]:
        """Returns the inputs and targets of these samples, on the worker's device."""
        ahead, self._ahead = self._ahead, None  # the prefetch is useless if steps were skipped, or shares have changed
        batch = ahead[1] if ahead is not None and torch.equal(ahead[0], indices) else self._dataset.batch(indices)
        self._targets.append(batch[1])
        return to_device(self._session.device, batch)

    def read_ahead(self, left: Sequence[Pass]) -> None:
        """Prefetches the first of the passes ``left``, or else of the next step, into pinned memory. Does nothing on a CPU."""
        session = self._session
        if session.device.type == "cuda":
            following = (left or self._passes(session.step + 1, self._balancer.table.usual(session.step + 2)))[0]
            inputs, targets = self._dataset.batch(following.indices)
            self._ahead = following.indices, (inputs.pin_memory(), targets.pin_memory())

    def count_tokens(self, task: Task) -> int:
        """Returns the number of tokens that were taken since the last call, without padding."""
        tokens = sum(units_in(task, targets) for targets in self._targets)
        self._targets.clear()
        return tokens


def slot_of(session: Session, order: Order, steps_made: int, worker: int) -> Tensor:
    """Returns the sample indices in a worker's slot, for the step after ``steps_made`` steps."""
    world = session.world
    return slot_among(order, session.config.training, world.size, world.lacks_founders, steps_made, worker)
