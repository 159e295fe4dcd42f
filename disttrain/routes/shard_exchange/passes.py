"""Decides when the processes look for changes of a model's weights: once in each forward and each backward pass.

A look makes the host wait for a GPU, so one look at a pass's first gather serves all of its weights. That would miss what a
program writes to a shard in the middle of a forward pass. So every gather looks again in the first pass, and in all passes once
such a write was found. If the writes begin later, the look of backward finds them, or else one at the end of forward.

This file does not depend on FSDP2 or DeepSpeed.
"""

from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import nn
from torch.autograd import Variable
from torch.compiler import disable as uncompiled

from disttrain.core.wrapping import UncopiedHook
from disttrain.routes.shard_exchange.exchange import FullShard
from disttrain.routes.shard_exchange.weights import CopiedPart, WeightCopy

EVALUATIONS_TO_A_LOOK = 32
"""Of so many passes without gradients, one looks at its end too. A generated token is such a pass."""
WRITES_IN_PASSES = "note: the program changes weights during a forward pass, so every gather looks for changes. That takes time"
FOUND_LATE = (
    "the program has changed weights after a forward pass had begun, and before its backward pass. If it has done so during the "
    "forward pass, that pass has computed with their earlier values. From now on, every gather looks for changes"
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
        self._in_forward: set[CopiedPart] | None = None  # the parts that the latest pass has looked at; None before it gathers
        self._in_backward: set[CopiedPart] | None = None
        self._has_gradients = False  # in the latest forward pass
        self._num_passes = {False: 0, True: 0}  # the forward passes that have gathered, without and with gradients
        self._backward_gathers = False
        self._writes_in_passes = False

    def watch(self, modules: Iterable[nn.Module], undo: ExitStack) -> None:
        """Hooks the modules that a program may call directly."""
        hooks = (self._before_forward, self._after_a_complete_forward, self._after_forward)
        before, after_a_complete_one, after = (UncopiedHook(uncompiled(hook)) for hook in hooks)
        for module in modules:
            undo.enter_context(module.register_forward_pre_hook(before, prepend=True))  # before the library's
            undo.enter_context(module.register_forward_hook(after_a_complete_one))
            undo.enter_context(module.register_forward_hook(after, always_call=True))

    def _before_forward(self, module: nn.Module, _: Any) -> None:
        begins_a_pass = self.outermost is None or module is self._model  # an interrupted pass has had no end
        if begins_a_pass and not is_in_backward():  # activation checkpoints repeat a forward pass there
            self.outermost = module
            self._has_gradients = torch.is_grad_enabled()
            self._in_forward = None
            self._in_backward = None

    def _after_a_complete_forward(self, module: nn.Module, *_: Any) -> None:
        if module is not self.outermost or not self._in_forward or self._every_gather_looks:
            return
        is_due = not self._backward_gathers if self._has_gradients else self._num_passes[False] % EVALUATIONS_TO_A_LOOK == 0
        if is_due:
            self._look_for_earlier_writes(self._parts_of(module))

    def _after_forward(self, module: nn.Module, *_: Any) -> None:
        if module is self.outermost:
            self.outermost = None

    def _after_backward(self) -> None:
        self._in_backward = None
        if self.outermost is None:  # a forward pass may call autograd too
            self._in_forward = None

    @property
    def _every_gather_looks(self) -> bool:
        return self._writes_in_passes or self._num_passes[self._has_gradients] == 1

    def before_gathering(self, parts: Sequence[CopiedPart]) -> None:
        """Looks for changes if it is time. A process may make a pass alone, as long as that gathers nothing."""
        if is_in_backward():
            self._gather_in_backward(parts)
        elif self.outermost is None:
            self.copy.find_changes(parts)
        elif self._in_forward is None:
            self._num_passes[self._has_gradients] += 1
            of_the_pass = [*self._parts_of(self.outermost), *parts]
            self.copy.find_changes(of_the_pass)
            self._in_forward = set(of_the_pass)
        else:
            self._go_on(parts, self._in_forward, looks_again=self._every_gather_looks)

    def look_before_a_write(self, parts: Sequence[CopiedPart]) -> None:
        """Looks for changes, for a gather after which the program may write to these parts. Their next gather looks again."""
        self.copy.find_changes(parts)
        for seen in (self._in_forward, self._in_backward):
            if seen is not None:
                seen.difference_update(parts)

    def _gather_in_backward(self, parts: Sequence[CopiedPart]) -> None:
        if self._in_backward is not None:
            self._go_on(parts, self._in_backward, looks_again=self._writes_in_passes)
            return
        Variable._execution_engine.queue_callback(self._after_backward)
        self._backward_gathers = True
        of_the_pass = [*self._parts_of(self._model), *parts]
        self._look_for_earlier_writes(of_the_pass)
        self._in_backward = set(of_the_pass)

    def _go_on(self, parts: Sequence[CopiedPart], seen: set[CopiedPart], looks_again: bool) -> None:
        wanted = [part for part in parts if looks_again or part not in seen]
        if wanted and not self.copy.find_changes(wanted).changed.isdisjoint(seen) and not self._writes_in_passes:
            self._writes_in_passes = True
            self._exchange.log_once(WRITES_IN_PASSES)
        seen.update(wanted)

    def _look_for_earlier_writes(self, parts: Sequence[CopiedPart]) -> None:
        changed = self.copy.find_changes(parts).changed
        if not changed.isdisjoint(self._in_forward or ()) and not self._every_gather_looks:
            self._writes_in_passes = True
            self._exchange.warn(FOUND_LATE)


def is_in_backward() -> bool:
    return torch._C._current_graph_task_id() >= 0
