"""Spreads the launches of a delayed exchange over the passes of the next step, where nccl sends.

If all were launched at once, the delay would hide little. The host would stand at the lane's full queue of launches until most
of them had been sent. And with ``NCCL_LAUNCH_ORDER_IMPLICIT``, FSDP's first all-gather would wait for nearly all of them.

Every worker must have launched all by the end of its last pass. Otherwise a collective that the loop makes there would follow
the exchange on some workers, and precede it on others.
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


class LateSending:
    """Counts a step's passes, in fractions, by the calls of ``modules`` and the gradients of ``parameters``.

    It expects as many as the last step had. While workers have unequal shares, it launches all in the first pass.
    """

    def __init__(self, strategy: Strategy, modules: Sequence[nn.Module], parameters: Sequence[Tensor], undo: ExitStack) -> None:
        assert isinstance(strategy, MayDelayGradients)
        self._send, self._context = strategy.send_late_gradients, strategy.context
        self._context.paces_late_gradients = True
        self._passes, self._expected = 0.0, 1.0
        self._latest_modes: dict[nn.Module, bool] = {}
        self._modes_in_a_step: dict[nn.Module, bool] = {}
        watched = [] if self._context.find_unused_parameters else parameters[:: 1 + len(parameters) // MOST_HOOKS]
        self._for_a_call = (FORWARD_SHARE if watched else 1.0) / len(modules)
        for module in modules:
            undo.callback(module.register_forward_hook(UncopiedHook(uncompiled(self._after_forward))).remove)
        self._for_a_gradient = (1 - FORWARD_SHARE) / max(1, len(watched))
        after_each_gradient(watched, self._after_gradient, undo)

    @property
    def _are_shares_equal(self) -> bool:
        return self._context.gradient_weights is None

    def _after_forward(self, module: nn.Module, *_: Any) -> None:
        """A pass in another mode than the last step's is an evaluation, which a worker may make alone."""
        if not torch.is_grad_enabled():
            return
        self._latest_modes[module] = module.training
        if self._modes_in_a_step.get(module, module.training) == module.training:
            self.advance(self._for_a_call)

    def _after_gradient(self, _: Tensor) -> None:
        self.advance(self._for_a_gradient)

    def advance(self, passes: float) -> None:
        self._passes += passes
        expected = self._expected if self._are_shares_equal else min(1.0, self._expected)
        self._send(self._passes / (BUSY_SHARE * expected))

    def end_step(self) -> None:
        if self._passes and self._are_shares_equal:
            self._expected = self._passes
        self._passes = 0.0
        self._modes_in_a_step = dict(self._latest_modes)
