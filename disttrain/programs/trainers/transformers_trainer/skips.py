"""Lets the Trainer of transformers skip steps on a slower worker: see ``trainers/skipping.py``."""

from collections.abc import Callable
from typing import Any

import torch
import transformers.trainer
from torch import Tensor

from disttrain.core.wrapping import wrapped
from disttrain.programs.trainers.hosted import HostedTraining


class TrainerSkips:
    """Wraps a trainer's ``training_step``, and its collectives for logging, until ``training`` is closed.

    While some workers skip steps, they are seldom in the same step at the same time. So logging does not synchronise them, and
    each logs its own loss.
    """

    def __init__(self, trainer: Any, training: HostedTraining) -> None:
        self._trainer = trainer
        self._training = training
        self._skipping = training.skipping
        self._loss: Tensor | None = None
        strategy = getattr(trainer.args, "train_sampling_strategy", "random")
        self._is_shuffled = hasattr(trainer.train_dataset, "__len__") and strategy != "sequential"
        if not training.has_others and training.site is None:
            return
        training.undo.enter_context(wrapped(trainer, "training_step", self._training_step))
        if training.site is None:
            training.undo.enter_context(wrapped(trainer, "store_flos", self._store_flos))
            if hasattr(transformers.trainer, "nested_gather"):
                training.undo.enter_context(wrapped(transformers.trainer, "nested_gather", self._gather_loss))

    def begin_step(self) -> None:
        self._skipping.ask(int(self._trainer.state.epoch or 0), self._is_shuffled)

    def _training_step(self, training_step: Callable[..., Tensor], *args: Any, **kwargs: Any) -> Tensor:
        """A skipped step reports the last loss again. Before there is one, NaN makes the trainer take its running mean."""
        if not self._skipping.skips:
            with self._skipping.training():
                self._loss = training_step(*args, **kwargs)
            return self._loss
        self._skipping.give_zero_gradients()
        unknown = float("nan") if self._trainer.args.logging_nan_inf_filter else 0.0
        return torch.tensor(unknown, device=self._trainer.args.device) if self._loss is None else self._loss

    def _gather_loss(self, gather: Callable[..., Tensor], loss: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        return loss if self._skipping.is_in_effect else gather(loss, *args, **kwargs)

    def _store_flos(self, store: Callable[[], None]) -> None:
        trainer = self._trainer
        if not self._skipping.is_in_effect:
            store()
            return
        balancer = self._training.attached.balancer
        rates = [balancer.table.rate(worker, balancer.step) for worker in range(self._training.world.size)]
        trainer.state.total_flos += trainer.current_flos * sum(rates)  # it counts the batches of skipped steps, too
        trainer.current_flos = 0

    def tokens_of_all(self, logs: dict[str, Any]) -> int:
        """Estimates the tokens of all workers from a log, which assumes that all train as much as this one; 0 without a count."""
        balancer, world = self._training.attached.balancer, self._training.world
        tokens = logs.get("num_tokens") or logs.get("num_input_tokens_seen") or 0
        if world.elastic:  # the Trainer has counted only this site's
            return int(tokens * world.size)
        if not balancer.table.pace or not balancer.totals:
            return int(tokens)
        works = [balancer.totals[worker].work for worker in range(world.size)]
        own = works[world.rank] if logs.get("num_tokens") else max(works)  # only TRL leaves out the steps that were skipped
        return int(tokens * sum(works) / len(works) / max(1, own))
