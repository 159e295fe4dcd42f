"""Lets Lightning's Trainer skip steps on a slower worker: see ``trainers/skipping.py``."""

from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor
from torch.utils.data import RandomSampler

from disttrain.core.wrapping import wrapped
from disttrain.programs.trainers.hosted import HostedTraining


class LightningSkips:
    """Wraps ``training_step`` of Lightning's own ``trainer.strategy`` until ``training`` is closed.

    Every worker trains in its first step of a ``fit()``, and in the first of each epoch. Otherwise it might lack a metric that
    the others reduce when the epoch ends.
    """

    def __init__(self, trainer: Any, training: HostedTraining) -> None:
        self._trainer = trainer
        self._skipping = training.skipping
        self._outputs: Any = None
        self._applies = training.has_others or training.site is not None
        sampler = getattr(trainer.train_dataloader, "sampler", None)
        self._is_shuffled = isinstance(sampler, RandomSampler) or bool(getattr(sampler, "shuffle", False))
        if not trainer.lightning_module.automatic_optimization:
            self._applies = False
            training.attached.balancer.skip_obstacle = "the module steps its optimizer itself: set automatic_optimization=True"
        if self._applies:
            training.attached.balancer.asks = True
            training.undo.enter_context(wrapped(trainer.strategy, "training_step", self._training_step))

    def begin_batch(self, batch_idx: int) -> None:
        trainer = self._trainer
        if not self._applies or batch_idx % trainer.accumulate_grad_batches:
            return
        if batch_idx == 0 or self._outputs is None:
            self._skipping.skips = False
        else:
            self._skipping.ask(trainer.current_epoch, self._is_shuffled)

    def _training_step(self, training_step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """A skipped step returns the last outputs again, with a loss that depends on no weight."""
        if not self._skipping.skips:
            with self._skipping.training():
                outputs = training_step(*args, **kwargs)
            self._outputs = _detached(outputs)
            return outputs
        outputs = self._outputs
        loss = (outputs["loss"] if isinstance(outputs, Mapping) else outputs).clone().requires_grad_()
        loss.register_hook(lambda _: self._skipping.give_zero_gradients())  # Lightning drops gradients just before backward
        return {**outputs, "loss": loss} if isinstance(outputs, Mapping) else loss


def _detached(outputs: Any) -> Any:
    if isinstance(outputs, Mapping):
        return {name: _detached(value) for name, value in outputs.items()}
    return outputs.detach() if isinstance(outputs, Tensor) else outputs


def batch_size_of(trainer: Any, processes: int) -> int | None:
    """Returns the samples in a step of so many ``processes``; None if the loader has no known batch size."""
    size = getattr(getattr(trainer.train_dataloader, "batch_sampler", None), "batch_size", None)
    return processes * size * int(trainer.accumulate_grad_batches) if type(size) is int else None
