"""Spreads the GPU launches of a delayed exchange over the next step's forward and backward passes. Only nccl needs this.

Under a delay, a step's gradients are exchanged while the next step computes. If the whole exchange were launched at once, it
would fill the GPU's queue of launches, and block the host until most had been sent. And if the user sets
``NCCL_LAUNCH_ORDER_IMPLICIT``, FSDP's first all-gather would wait for nearly all of it.

Every worker must have launched the whole exchange by the end of its last pass. Otherwise a collective that the loop makes there
would follow the exchange on some workers, and precede it on others.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor, nn
from torch.compiler import disable as uncompiled

from disttrain.core.gradient_hooks import after_each_gradient
from disttrain.core.wrapping import UncopiedHook
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import MayDelayGradients

BUSY_SHARE = 0.9
"""The exchange is launched within this share of a step's passes, so that its end is hidden too."""
FORWARD_SHARE = 1 / 3
"""Backward takes twice as long as forward."""
MOST_HOOKS = 64
"""At most this many parameters, evenly spaced, get a hook that reports backward's progress."""


class LateSending:
    """Estimates how much of a step is done, and lets the strategy launch that share of its exchange.

    Each call of one of ``modules``, and each gradient of ``parameters``, counts as a fraction of a pass. A step is expected to
    have as many passes as the last one. While workers have unequal shares of the batch, all is launched in the first pass.
    """

    def __init__(self, strategy: Strategy, modules: Sequence[nn.Module], parameters: Sequence[Tensor], undo: ExitStack) -> None:
        assert isinstance(strategy, MayDelayGradients)
        self._send = strategy.send_late_gradients
        self._context = strategy.context
        self._context.paces_late_gradients = True
        self._passes = 0.0  # this step's progress so far, in passes
        self._expected = 1.0  # the passes of a whole step
        self._latest_modes: dict[nn.Module, bool] = {}  # each module's `training` flag in its last call
        self._modes_in_a_step: dict[nn.Module, bool] = {}  # the same at the last step; a call in the other mode evaluates
        watched = parameters[:: 1 + len(parameters) // MOST_HOOKS]
        if self._context.find_unused_parameters:  # their hooks may not run, so only forward counts
            watched = []
        forward_share = FORWARD_SHARE if watched else 1.0
        self._passes_per_call = forward_share / len(modules)
        for module in modules:
            undo.callback(module.register_forward_hook(UncopiedHook(uncompiled(self._after_forward))).remove)
        self._passes_per_gradient = (1 - FORWARD_SHARE) / max(1, len(watched))
        after_each_gradient(watched, self._after_gradient, undo)

    @property
    def _are_shares_equal(self) -> bool:
        return self._context.gradient_weights is None

    def _after_forward(self, module: nn.Module, *_: Any) -> None:
        if not torch.is_grad_enabled():
            return
        self._latest_modes[module] = module.training
        is_evaluation = module.training != self._modes_in_a_step.get(module, module.training)
        if not is_evaluation:  # a worker may evaluate alone
            self.advance(self._passes_per_call)

    def _after_gradient(self, _: Tensor) -> None:
        self.advance(self._passes_per_gradient)

    def advance(self, passes: float) -> None:
        """Adds a fraction of a pass to the step's progress, and launches what is due by then."""
        self._passes += passes
        expected = self._expected if self._are_shares_equal else min(1.0, self._expected)
        self._send(self._passes / (BUSY_SHARE * expected))

    def end_step(self) -> None:
        """Runs before each step of the optimizer, and takes this step's passes as the estimate for the next."""
        if self._passes and self._are_shares_equal:
            self._expected = self._passes
        self._passes = 0.0
        self._modes_in_a_step = dict(self._latest_modes)
