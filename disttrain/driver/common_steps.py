"""Refuses a loop that leaves out a step on some workers only, as it may under a delay.

There, the loop sees its worker's own gradient. If it decides by that whether to call ``optimizer.step()``, the workers count
different steps, and would wait for each other for ever. So each worker tells the others what its loop does next, in a byte on a
lane of its own, and all compare these *moves*. A step reads the earlier ones, which arrive before the mean that it waits for
anyway.

The delay's first steps wait for their own mean, while a worker that has left one out may wait in a collective of the loop. So in
these steps, such collectives are moves too.
"""

import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from enum import IntEnum
from typing import NamedTuple

import torch
from torch import Tensor, nn

from disttrain.core.errors import UserError
from disttrain.core.gradient_hooks import after_each_gradient
from disttrain.core.parameters import shard_of
from disttrain.driver.collectives import watching
from disttrain.worlds.world import InFlight, World


class LoopMove(IntEnum):
    STEP = 0
    DROPPED_GRADIENTS = 1
    COLLECTIVE = 2
    END = 3


INSTEAD_OF_A_STEP = {
    LoopMove.STEP: "has called optimizer.step()",
    LoopMove.DROPPED_GRADIENTS: "has dropped its gradients",
    LoopMove.COLLECTIVE: "has gone on to a collective of the loop",
    LoopMove.END: "has ended",
}
FIX = (
    "Under delay=1 the loop sees its worker's own gradient, and all workers must make the same steps: all-reduce what the loop "
    "decides by, and give all equally many batches; or set delay=0"
)


class _Gradient(NamedTuple):
    """A parameter's gradient, as a backward pass has left it."""

    parameter: Tensor
    tensor: Tensor
    version: int


class CommonSteps:
    """One worker's side of the comparison, until ``undo`` is closed. All workers must build it in the same step.

    The loop's thread calls the public methods. Backward's thread notes gradients, while the loop's waits for it.

    Args:
        is_last_pass: returns false in a pass whose gradients the driver itself accumulates.
    """

    def __init__(
        self, world: World, module: nn.Module, parameters: Iterable[Tensor], is_last_pass: Callable[[], bool], undo: ExitStack
    ) -> None:
        self._lane = world.lane("moves")
        self._module = module
        self._is_last_pass = is_last_pass
        self._mode_of_steps = module.training
        self._unread: deque[InFlight] = deque()
        self._first: _Gradient | None = None  # of the present step
        self._steps = 0
        self._thread = threading.current_thread()
        self._watching = undo.enter_context(ExitStack())
        self._watches_collectives = False
        self._watch_collectives(True)
        after_each_gradient(parameters, self._after_gradient, undo)

    def before_step(self, steps: int, waits_for_its_mean: bool) -> None:
        """Raises a UserError if another worker has made other moves. This worker has made ``steps`` before the present one."""
        self._steps = steps
        self._first = None
        self._mode_of_steps = self._module.training
        self._tell(LoopMove.STEP)
        self._compare(keep=0 if waits_for_its_mean else 1)
        self._watch_collectives(waits_for_its_mean)

    def before_the_end(self) -> None:
        self._tell(LoopMove.END)
        self._compare(keep=0)

    def _watch_collectives(self, watches: bool) -> None:
        """The steps wait for their own means again after the loop has begun to train more parameters."""
        if watches and not self._watches_collectives:
            self._watching.enter_context(watching(self._before_collective))
        elif not watches:
            self._watching.close()
        self._watches_collectives = watches

    def _before_collective(self) -> None:
        """Notes a collective of the loop. Those of backward and of other threads have no place in its order."""
        if threading.current_thread() is self._thread and torch._C._current_graph_task_id() < 0:
            self._tell(LoopMove.COLLECTIVE)

    def _after_gradient(self, parameter: Tensor) -> None:
        """A pass in another mode than the last step's is an evaluation, which a worker may make alone."""
        if self._module.training != self._mode_of_steps or not self._is_last_pass() or parameter.grad is None:
            return
        if self._first is not None and _was_dropped(self._first, passes_since=int(parameter is self._first.parameter)):
            self._tell(LoopMove.DROPPED_GRADIENTS)
            self._first = None
        if self._first is None or parameter is self._first.parameter:
            self._first = _Gradient(parameter, parameter.grad, shard_of(parameter.grad)._version)

    def _tell(self, move: LoopMove) -> None:
        self._unread.append(self._lane.start(self._lane.gather, torch.tensor([[move]], dtype=torch.uint8, device="cpu")))

    def _compare(self, keep: int) -> None:
        while len(self._unread) > keep:
            moves = [LoopMove(each) for each in self._unread.popleft().take().flatten().tolist()]
            if len(set(moves)) > 1:
                one, other = moves.index(max(moves)), moves.index(min(moves))
                raise UserError(
                    f"around step {self._steps + 1}, worker {one} {INSTEAD_OF_A_STEP[moves[one]]} where worker {other} "
                    f"{INSTEAD_OF_A_STEP[moves[other]]}. {FIX}"
                )


def _was_dropped(gradient: _Gradient, passes_since: int) -> bool:
    """``zero_grad()`` removes a gradient, or writes to it. A pass that adds to it writes once."""
    if gradient.parameter.grad is not gradient.tensor:
        return True
    return shard_of(gradient.tensor)._version > gradient.version + passes_since
