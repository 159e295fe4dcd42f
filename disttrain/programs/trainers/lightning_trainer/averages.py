"""Keeps the averages of Lightning's callbacks WeightAveraging and StochasticWeightAveraging equal on all workers.

An average of each worker's own weights would have to cross the link whole before every validation. So the callbacks average the
common weights instead, which all workers have already. Only under gossip, which has no common weights, are the averages sent.
"""

from collections.abc import Callable, Sequence
from typing import Any

from torch import nn

from disttrain.core.wrapping import wrapped
from disttrain.programs.trainers.hosted import HostedTraining

ENDINGS = ("_copy_average_to_current", "transfer_weights")
"""The methods by which these callbacks end training: they overwrite the model with the average."""


class Averages:
    """Wraps the weight-averaging callbacks among ``callbacks`` until ``training`` is closed."""

    def __init__(self, callbacks: Sequence[Any], training: HostedTraining) -> None:
        self._training = training
        self._models: list[nn.Module] = []
        for callback in callbacks:
            if isinstance(getattr(callback, "_average_model", None), nn.Module):
                self._follow(callback)

    def _follow(self, callback: Any) -> None:
        average, undo = callback._average_model, self._training.undo
        self._models.append(average)
        if self._training.site is not None:
            self._training.merge_average(average)
        for owner in (average, callback):
            if hasattr(owner, "update_parameters"):
                undo.enter_context(wrapped(owner, "update_parameters", self._update))
        for name in ENDINGS:
            if hasattr(callback, name):
                undo.enter_context(wrapped(callback, name, self._end))

    def make_equal(self) -> None:
        """Makes each averaged model equal on all workers. All must call it, before a validation."""
        training = self._training
        strategy = training.attached.strategy
        for average in self._models:
            if strategy.one_result or strategy.replicated:
                training.merge_statistics(average)
            else:
                training.merge_average(average)

    def _update(self, update: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        with self._training.common_weights():
            update(*args, **kwargs)

    def _end(self, overwrite: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        self._training.merge()
        for average in self._models:
            self._training.merge_average(average)
        overwrite(*args, **kwargs)
