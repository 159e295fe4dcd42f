"""Lets Lightning's ``gradient_clip_val`` clip the workers' mean, as under DDP, also where only the optimizer's step exchanges.

That is so under a delay, which ``auto`` may choose by itself. Lightning clips before the step, and would see its own gradient.
"""

from collections.abc import Callable
from typing import Any

from disttrain.core.wrapping import wrapped
from disttrain.programs.trainers.hosted import HostedTraining

HOOKS_ON_GRADIENTS = ("on_after_backward", "on_before_optimizer_step", "configure_gradient_clipping")


def changes_gradients_itself(package: Any, trainer: Any) -> bool:
    """Returns whether anything but clipping by the norm may act on the gradients. ``auto`` then does not delay them."""
    bases = [(trainer.lightning_module, package.LightningModule), *((each, package.Callback) for each in trainer.callbacks)]
    has_hooks = any(_overrides(owner, base, name) for owner, base in bases for name in HOOKS_ON_GRADIENTS)
    return has_hooks or bool(trainer.gradient_clip_val and trainer.gradient_clip_algorithm == "value")


def _overrides(owner: Any, base: type, name: str) -> bool:
    return name in vars(owner) or getattr(type(owner), name, None) is not getattr(base, name, None)


class Clipping:
    """Leaves a trainer's clipping by the norm to the driver, in the steps that need it, until ``training`` is closed.

    The sites of an elastic run may have different bounds, so `driver/in_step/loops_clipping.py` serves them as it does any loop.
    """

    def __init__(self, package: Any, trainer: Any, training: HostedTraining) -> None:
        self._attached = training.attached
        self._bound: float | None = None
        is_by_norm = trainer.gradient_clip_algorithm in (None, "norm")
        is_the_trainers = not _overrides(trainer.lightning_module, package.LightningModule, "configure_gradient_clipping")
        if training.site is None and is_by_norm and is_the_trainers and (trainer.gradient_clip_val or 0) > 0:
            self._bound = float(trainer.gradient_clip_val)
            training.undo.enter_context(wrapped(trainer.precision_plugin, "clip_grad_by_norm", self._clip))

    def begin_batch(self) -> None:
        """Decides who clips. A worker that skips the batch calls no clipping, but must clip the mean as the others do."""
        self._attached.clip_norm = self._bound if self._attached.averages_gradients_in_step else None

    def _clip(self, clip: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        if self._attached.clip_norm is None:
            clip(*args, **kwargs)
