"""Tracks the best value of the metric that ``checkpoint.best`` names."""

import math
from collections.abc import Mapping
from typing import Any

from disttrain.config.directions import HIGHEST, known_direction
from disttrain.core.versions import migration


class Best:
    """The best value so far of ``metric``, and its step. Without a ``direction``, the metric must be a usual one.

    Attributes:
        found: the ``value``, its ``step`` and the ``direction`` by which it was chosen; empty before the first value.
    """

    def __init__(self, metric: str, direction: str | None = None) -> None:
        self.metric = metric
        self.found: dict[str, Any] = {}
        self.direction = direction or known_direction(metric)

    def beaten_by(self, value: Any, step: int) -> bool:
        """Returns whether ``value`` is the best so far, and remembers it if so."""
        sign = -1 if self.direction == HIGHEST else 1
        better = isinstance(value, int | float) and sign * value < sign * self.found.get("value", sign * math.inf)
        if better:
            self.found = {"value": value, "step": step, "direction": self.direction}
        return better

    def restore(self, found: Mapping[str, Any], metric: str | None) -> str:
        """Goes on from what an earlier start has ``found`` for its ``metric``. Returns a note if that does not count any more."""
        self.found = {}
        if not found:
            return ""
        direction = found.get("direction") or migration("steps").assumed_direction(metric or "")
        if (metric, direction) == (self.metric, self.direction):
            self.found = dict(found)
            return ""
        if not self.metric:
            return ""
        return (
            f"best.safetensors has the weights with the {direction} {metric}. From now on the {self.direction} "
            f"{self.metric} counts, so its next value replaces that file"
        )
