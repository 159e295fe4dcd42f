"""Refuses a loop that leaves out a step on some workers only, as it may under a delay.

Under the delay, the loop sees its worker's own gradient. If it decides by that whether to call ``optimizer.step()``, the workers
count different steps, and would wait for each other for ever. So the workers gather a code for each of the loop's *moves*, such
as a step, and compare them. A step compares only the moves before it. Those arrive before the previous step's mean, so the
comparison adds no waiting. A step also tells the bound of the loop's clipping, so that all workers clip its mean alike.

The first steps of a run are not delayed: each waits for its own mean. A worker that has left such a step out may meanwhile wait
in one of the script's own collectives, and send no further move. So during these steps, those collectives count as moves too.
The same holds for a step that may end with a merge of buffers, or with a comparison of the replicas.
"""

import math
import threading
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from enum import IntEnum
from typing import NamedTuple

import torch
from torch import Tensor, nn

from disttrain.core.dtensors import shard_of
from disttrain.core.errors import UserError
from disttrain.core.gradient_hooks import after_each_gradient
from disttrain.routes.collectives import watching
from disttrain.worlds.world import InFlight, World


class LoopMove(IntEnum):
    STEP = 0
    DROPPED_GRADIENTS = 1
    COLLECTIVE = 2
    END = 3
    SAVE = 4


INSTEAD_OF_A_STEP = {
    LoopMove.STEP: "has called optimizer.step()",
    LoopMove.DROPPED_GRADIENTS: "has dropped its gradients",
    LoopMove.COLLECTIVE: "has gone on to a collective of the loop",
    LoopMove.END: "has ended",
    LoopMove.SAVE: "has gone on to save its state",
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

    Attributes:
        bound: the least of the workers' bounds in the last step that was compared, whose mean is the next to be applied.
    """

    def __init__(
        self, world: World, module: nn.Module, parameters: Iterable[Tensor], is_last_pass: Callable[[], bool], undo: ExitStack
    ) -> None:
        self._lane = world.lane("moves")
        self._module = module
        self._is_last_pass = is_last_pass
        self._mode_of_steps = module.training  # a pass in the other mode is an evaluation
        self._unread: deque[InFlight] = deque()
        self._first_gradient: _Gradient | None = None  # of the present step; it shows whether the loop calls zero_grad()
        self.bound = math.inf
        self._steps = 0
        self._thread = threading.current_thread()
        self._watching = undo.enter_context(ExitStack())
        self._watches_collectives = False
        self.watch_collectives(True)
        after_each_gradient(parameters, self._after_gradient, undo)

    def before_step(self, steps: int, waits_for_its_mean: bool, bound: float) -> None:
        """Raises a UserError if another worker has made other moves. This worker has made ``steps`` before the present one."""
        self._steps = steps
        self._first_gradient = None
        self._mode_of_steps = self._module.training
        self._send(LoopMove.STEP, bound)
        self.compare(leave_unread=0 if waits_for_its_mean else 1)
        self.watch_collectives(waits_for_its_mean)

    def before_saving(self) -> None:
        """Compares the last step too. Saving waits for its mean, which never comes if another worker has left that step out."""
        if self._first_gradient is not None:
            self._send(LoopMove.SAVE)
        self.compare(leave_unread=0)

    def before_the_end(self) -> None:
        self._send(LoopMove.END)
        self.compare(leave_unread=0)

    def watch_collectives(self, watches: bool) -> None:
        """Starts or stops watching. It starts again when the loop trains more parameters, as steps then wait for their means."""
        if watches and not self._watches_collectives:
            self._watching.enter_context(watching(self._before_collective))
        elif not watches:
            self._watching.close()
        self._watches_collectives = watches

    def _before_collective(self) -> None:
        """Notes a collective of the loop. Those of backward and of other threads have no place in its order."""
        is_in_backward = torch._C._current_graph_task_id() >= 0
        if threading.current_thread() is self._thread and not is_in_backward:
            self._send(LoopMove.COLLECTIVE)

    def _after_gradient(self, parameter: Tensor) -> None:
        """Notices if the loop has dropped the gradients of an earlier pass without a step."""
        is_evaluation = self._module.training != self._mode_of_steps  # which a worker may make alone
        if is_evaluation or not self._is_last_pass() or parameter.grad is None:
            return
        first = self._first_gradient
        if first is not None and _was_dropped(first, passes_since=1 if parameter is first.parameter else 0):
            self._send(LoopMove.DROPPED_GRADIENTS)
            self._first_gradient = None
        if self._first_gradient is None or parameter is self._first_gradient.parameter:
            self._first_gradient = _Gradient(parameter, parameter.grad, shard_of(parameter.grad)._version)

    def _send(self, move: LoopMove, bound: float = math.inf) -> None:
        message = torch.tensor([[move, bound]], dtype=torch.float32, device="cpu")
        self._unread.append(self._lane.start(self._lane.gather, message))

    def compare(self, leave_unread: int) -> None:
        """Waits for all gathers but the newest ``leave_unread``, and raises a UserError if the workers' moves differ in one."""
        while len(self._unread) > leave_unread:
            codes, bounds = self._unread.popleft().take()[0].T.tolist()
            moves = [LoopMove(int(code)) for code in codes]
            if moves[0] is LoopMove.STEP:
                self.bound = min(bounds)
            if len(set(moves)) > 1:
                one = moves.index(max(moves))
                other = moves.index(min(moves))
                raise UserError(
                    f"around step {self._steps + 1}, worker {one} {INSTEAD_OF_A_STEP[moves[one]]} where worker {other} "
                    f"{INSTEAD_OF_A_STEP[moves[other]]}. {FIX}"
                )


def _was_dropped(gradient: _Gradient, passes_since: int) -> bool:
    """Returns whether ``zero_grad()`` has removed or zeroed a gradient.

    Each of the ``passes_since`` has raised its version by 1, by adding to it. Any further write is taken for ``zero_grad()``.
    """
    if gradient.parameter.grad is not gradient.tensor:
        return True
    return shard_of(gradient.tensor)._version > gradient.version + passes_since
