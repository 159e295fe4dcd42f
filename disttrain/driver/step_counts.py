"""The counters of a worker's steps."""

from collections.abc import Mapping
from dataclasses import dataclass


@dataclass
class StepCounts:
    """The driver and the balancer share one object, so it is restored in place."""

    steps: int = 0
    updates: int = 0
    """Steps in which the optimizer moved; the schedule counts these."""
    consecutive_skips: int = 0
    """Steps in a row whose gradients were not finite. Checkpoints store the field under this name."""

    def restore(self, saved: Mapping[str, int]) -> None:
        vars(self).update(vars(StepCounts(**saved)))
