"""Decides when the processes look for changes of a model's weights: once in each forward and each backward pass.

A look makes the host wait for a GPU, so it is made for all weights of a pass at its first gather. That would miss what a program
writes to a shard in the middle of a pass. So every gather looks again in the first step, and for good once such a write is found.
It knows no library.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn
from torch.autograd import Variable
from torch.compiler import disable as uncompiled

from disttrain.core.wrapping import UncopiedHook
from disttrain.strategies.full_shard.exchange import FullShard
from disttrain.strategies.full_shard.weights import CopiedPart, WeightCopy

FIRST_PASSES = 2
WRITES_IN_PASSES = (
    "note: the program changes weights after a forward pass has begun, and before its backward pass. From now on, every gather "
    "looks for changes, which takes more time"
)


class Passes:
    """Keeps the copy of a ``model``'s weights up to date for its gathers. All processes must make the same gathers.

    Args:
        parts_of: returns the parts of the copy that have a module's weights.

    Attributes:
        outermost: the module whose forward pass runs now.
    """

    outermost: nn.Module | None = None

    def __init__(self, model: nn.Module, exchange: FullShard, parts_of: Callable[[nn.Module], Sequence[CopiedPart]]) -> None:
        self.copy = WeightCopy(exchange)
        self._model = model
        self._exchange = exchange
        self._parts_of = parts_of
        self._in_forward: set[CopiedPart] | None = None  # the parts that the present pass has looked at, after its first gather
        self._in_backward: set[CopiedPart] | None = None
        self._in_the_last_forward: set[CopiedPart] = set()
        self._num_passes = 0
        self._writes_in_passes = False

    def watch(self, modules: Iterable[nn.Module], undo: ExitStack) -> None:
        """Hooks the modules that a program may call directly."""
        before = UncopiedHook(uncompiled(self._before_forward))
        after = UncopiedHook(uncompiled(self._after_forward))
        for module in modules:
            undo.enter_context(module.register_forward_pre_hook(before, prepend=True))  # before the library's
            undo.enter_context(module.register_forward_hook(after, always_call=True))

    def _before_forward(self, module: nn.Module, _: Any) -> None:
        begins_a_pass = self.outermost is None or module is self._model  # an interrupted pass has had no end
        if begins_a_pass and not is_in_backward():  # activation checkpoints repeat a forward pass there
            self.outermost = module
            self._in_forward = None
            self._in_backward = None

    def _after_forward(self, module: nn.Module, *_: Any) -> None:
        if module is self.outermost:
            self.outermost = None

    def _after_backward(self) -> None:
        self._in_backward = None
        self._in_the_last_forward = set()

    def before_gathering(self, parts: Sequence[CopiedPart]) -> None:
        """Looks for changes if it is time. A process may make a pass alone, as long as that gathers nothing."""
        if is_in_backward():
            if self._in_backward is None:
                Variable._execution_engine.queue_callback(self._after_backward)
                self._in_backward = self._begin(self._model, parts, self._in_the_last_forward)
            else:
                self._go_on(parts, self._in_backward)
        elif self.outermost is None:
            self.copy.look(parts)
        elif self._in_forward is None:
            self._in_forward = self._begin(self.outermost, parts, seen=set())
            self._in_the_last_forward = self._in_forward
        else:
            self._go_on(parts, self._in_forward)

    def _begin(self, module: nn.Module, parts: Sequence[CopiedPart], seen: set[CopiedPart]) -> set[CopiedPart]:
        self._num_passes += 1
        of_the_pass = list(dict.fromkeys([*self._parts_of(module), *parts]))
        self._look(of_the_pass, seen)
        return set(of_the_pass)

    def _go_on(self, parts: Sequence[CopiedPart], seen: set[CopiedPart]) -> None:
        looks_again = self._writes_in_passes or self._num_passes <= FIRST_PASSES
        wanted = [part for part in parts if looks_again or part not in seen]
        if wanted:
            self._look(wanted, seen)
            seen.update(wanted)

    def _look(self, parts: Sequence[CopiedPart], seen: set[CopiedPart]) -> None:
        if not self.copy.look(parts).isdisjoint(seen):
            self._writes_in_passes = True
            self._exchange.log_once(WRITES_IN_PASSES)


def is_in_backward() -> bool:
    return torch._C._current_graph_task_id() >= 0
