"""Notices that the loop has gone on to another optimizer, as for a later stage. The strategy must follow it, or exchanges end."""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from weakref import WeakSet

from torch import nn
from torch.optim import Optimizer

from disttrain.core.errors import UserError
from disttrain.routes.optimizer_steps import stepped_ids, watch_steps

MOST_UNSEEN = 8
"""A run that cannot follow another optimizer stops at this step of it in a row. A script may rightly make a few."""
CANNOT_FOLLOW = (
    "another optimizer, of the class {kind}, has stepped the model {count} times in a row, and this run exchanges only in the "
    "steps of the one that it was given: change that one's param_groups, and build no new one"
)
PART_OF_A_LIST = (
    "a new {kind} steps the parameters of only some of the optimizers that attach() was given: change their param_groups, and "
    "build no new one, or call finish() and then attach() with the new list"
)
BESIDE_A_DELAY = (
    "a second optimizer, of the class {kind}, steps other parameters of the model. Here, gradients are exchanged only in the "
    "step of the first, so the workers' models would differ: give attach() a list of both, or use one optimizer"
)


class Successors:
    """Watches all optimizers of the process, until ``undo`` is closed, for one that steps ``module`` in place of the followed.

    A new optimizer of the followed one's parameters is its successor at once. Any other may be stepping beside it, and succeeds
    it only by stepping twice in a row.

    Args:
        follow: makes the driver follow an optimizer and its wrappers, from the step that is about to begin; None if it cannot.
        exchanges_in_step: returns whether gradients are still each worker's own when a step begins.
    """

    def __init__(
        self,
        module: nn.Module,
        follow: Callable[[Optimizer, Sequence[Optimizer]], None] | None,
        exchanges_in_step: Callable[[], bool],
        undo: ExitStack,
    ) -> None:
        self._module = module
        self._follow = follow
        self._exchanges_in_step = exchanges_in_step
        self._members: Sequence[Optimizer] = ()
        self._known = WeakSet[Optimizer]()
        self._wrappers = WeakSet[Optimizer]()
        self._unseen = Counter[int]()  # the steps since the followed optimizer's last, by the id of one of their parameters
        self._is_in_a_step = False  # the followed optimizer may step others inside its own step
        watch_steps(self._before_step, self._after_step, undo)

    def note_attached(self, members: Sequence[Optimizer]) -> None:
        self._members = members
        self._known |= members

    def _before_step(self, optimizer: Optimizer) -> None:
        if inner_optimizer(optimizer) is not None:
            self._wrappers.add(optimizer)
        elif optimizer not in self._members and not self._is_in_a_step:
            self._consider(optimizer)
        if optimizer in self._members:
            self._is_in_a_step = True
            self._unseen.clear()

    def _after_step(self, optimizer: Optimizer) -> None:
        if optimizer in self._members:
            self._is_in_a_step = False

    def _consider(self, optimizer: Optimizer) -> None:
        stepped = stepped_ids(optimizer) & set(map(id, self._module.parameters()))
        if not stepped:  # it trains another model
            return
        kind = type(optimizer).__name__
        self._unseen[min(stepped)] += 1
        in_a_row = self._unseen[min(stepped)]
        overlaps = [not stepped.isdisjoint(stepped_ids(member)) for member in self._members]
        if not any(overlaps) and self._exchanges_in_step():
            raise UserError(BESIDE_A_DELAY.format(kind=kind))
        if self._follow is None:
            if in_a_row >= MOST_UNSEEN:
                raise UserError(CANNOT_FOLLOW.format(kind=kind, count=in_a_row))
        elif in_a_row > 1 or (any(overlaps) and optimizer not in self._known):
            if any(overlaps) and not all(overlaps):
                raise UserError(PART_OF_A_LIST.format(kind=kind))
            self._follow(optimizer, [each for each in self._wrappers if inner_optimizer(each) is optimizer])


def inner_optimizer(optimizer: object) -> Optimizer | None:
    """Returns the optimizer inside a wrapper, such as Accelerate's, a Lookahead or SAM. That one's steps count."""
    inside = (getattr(optimizer, name, None) for name in ("optimizer", "base_optimizer"))
    return next((each for each in inside if isinstance(each, Optimizer)), None)
