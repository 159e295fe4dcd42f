"""Lets each worker have its own factor in its gradients: a GradScaler's scale, as float16 needs it, or a number of summed passes.

A GradScaler leaves out ``optimizer.step()`` after an overflow. Workers that overflow in different steps would lose count of their
rounds, so that step is made all the same, without gradients. And gradients with different factors cannot be averaged, so each
worker divides by its own factor for the exchange.

Replicas with equal factors overflow together. For them, all stays as in torch's DDP.
"""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from disttrain.core.wrapping import replaced, wrapped
from disttrain.strategies.base import Strategy


class LossScaling:
    """Tracks the factor in one worker's gradients. Closing ``undo`` removes the wrapper around the scaler's ``step``.

    The loop's thread calls all methods. DDP's communication hook also calls :meth:`factor`, during backward.
    With ``sends_in_the_step``, gradients are exchanged only after they have been unscaled.

    Attributes:
        optimizers: the optimizer that steps, and then its wrappers.
    """

    def __init__(self, strategy: Strategy, undo: ExitStack, sends_in_the_step: bool = False) -> None:
        self.optimizers: list[Optimizer] = []
        self._strategy = strategy
        self._undo = undo
        self._sends_in_the_step = sends_in_the_step
        self.scaler: torch.amp.GradScaler | None = None
        self._passes = 1
        self.has_own_factor = False  # whether this worker's factor may differ from the others'
        self._has_overflowed = False  # true during a step that the scaler would have left out
        self._any_worker_scales = False
        self._steps = 0  # the calls of unscale(), which show whether the optimizer's hooks have run
        self._first_scale = 0.0

    def begin(self, scaler: torch.amp.GradScaler | None, passes: int, exchanges_gradients: bool) -> None:
        """Decides whether the workers' factors may differ.

        All workers must call it. A step's gradients are the sum of ``passes`` passes. The factors are compared only if DDP
        ``exchanges_gradients`` in backward, while they are still scaled.
        """
        strategy = self._strategy
        self.scaler = scaler if scaler is not None and scaler.is_enabled() else None
        self._passes = passes
        scale = 0.0 if self.scaler is None else self.scaler.get_scale()  # 0 tells the others that there is no scaler
        own = torch.tensor([[passes, scale]], dtype=torch.float32, device="cpu")
        everybody = strategy.world.gather(own) if exchanges_gradients else own
        self._any_worker_scales = bool(everybody[..., 1].any())
        has_own_gradients = not strategy.replicated or self._sends_in_the_step  # so its scaler does not see a common mean
        factors_differ = bool((everybody != own).any())
        may_overflow_alone = self.scaler is not None and strategy.lockstep and has_own_gradients
        has_a_factor = self.scaler is not None or passes > 1
        if factors_differ or may_overflow_alone:
            self.keep_own_factor()
        elif has_a_factor and not self._sends_in_the_step:  # the strategy gets scaled gradients, and must know by how much
            strategy.context.loss_scale = lambda: self.factor(strategy.x.device)

    def keep_own_factor(self) -> None:
        """Lets this worker's factor differ from the others'."""
        if not self.has_own_factor:
            self.has_own_factor = True
            self._strategy.context.loss_scale = None
            self.count_overflows(self.scaler)

    def prepare_for_a_skip(self) -> None:
        """Lets ``scaler.step()`` work in a step without backward, by a dummy loss and a zero gradient.

        A scaler refuses to step before it has scaled a loss, and without any gradient. The optimizer never sees the zero
        gradient.
        """
        if self.scaler is not None:
            parameter = next(p for group in self.optimizers[0].param_groups for p in group["params"] if p.requires_grad)
            self.scaler.scale(parameter.new_zeros(()))
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)

    def forget_the_pass(self) -> None:
        """Lets the script call ``unscale_`` and ``step`` in the next pass of the same step too."""
        for optimizer in self.optimizers:
            vars(optimizer).pop("grad_scale", None)  # otherwise a GradScaler multiplies it the next time
            if self.scaler is not None:
                self.scaler._per_optimizer_states.pop(id(optimizer), None)

    def count_overflows(self, scaler: torch.amp.GradScaler | None) -> None:
        """Makes the optimizer's hooks run also in the steps that ``scaler`` skips."""
        if scaler is not None and scaler.is_enabled():
            self.scaler = scaler
            self._first_scale = scaler.get_scale()
            self._undo.enter_context(wrapped(scaler, "step", self._step))

    def recover(self) -> None:
        """Restores the first scale, after a diverged worker has got valid weights again.

        The scaler has halved its scale in each step that was not finite, so valid gradients would now round to 0.
        """
        if self.scaler is not None and self.scaler.get_scale() < self._first_scale:
            self.scaler.load_state_dict(self.scaler.state_dict() | {"scale": self._first_scale})

    def _step(self, step: Callable[..., Any], optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
        """Wraps ``scaler.step``: calls ``optimizer.step()`` itself if the scaler has left it out after an overflow."""
        before = self._steps
        result = step(optimizer, *args, **kwargs)
        has_stepped = self._steps != before
        is_ours = any(optimizer is known for known in self.optimizers)
        if has_stepped or not is_ours:
            return result
        with replaced(self, "_has_overflowed", True):
            return optimizer.step(*args, **kwargs)

    def factor(self, device: torch.device) -> Tensor:
        """Returns the factor of the present gradients. It does not wait for a GPU."""
        passes = torch.full((), float(self._passes), device=device)
        return passes if self.scaler is None else self.scaler.scale(passes)

    def unscale(self, gradients: list[Tensor]) -> Tensor | float:
        """Divides by the scale, if the scaler has left that to the optimizer. Returns 0, or infinity after an overflow.

        Call it once in each step that has a scaler. The gradients themselves may not show an overflow any more, if the loop has
        clipped them by value.
        """
        self._steps += 1
        optimizer: Any = self.optimizers[0]
        # A GradScaler sets `grad_scale` and `found_inf` on an optimizer that unscales by itself, such as a fused one.
        if gradients and getattr(optimizer, "grad_scale", None) is not None:
            torch._foreach_div_(gradients, optimizer.grad_scale)
        found = getattr(optimizer, "found_inf", None)
        if hasattr(optimizer, "found_inf"):  # otherwise a fused kernel divides again, and others refuse to step
            optimizer.grad_scale = None
            optimizer.found_inf = None
        if isinstance(found, Tensor):
            return found.masked_fill(found > 0, torch.inf).reshape(())
        return torch.inf if self._has_overflowed else 0.0

    @property
    def explains_overflows(self) -> bool:
        """Whether gradients that are not finite may be due to the scale alone."""
        return self.scaler is not None and self.scaler.get_scale() > 1

    @property
    def shares_overflows(self) -> bool:
        """Whether another worker's scale may have caused an overflow, because this step's gradients are the mean of all."""
        return self.scaler is None and self._any_worker_scales and self._strategy.gradients_due
