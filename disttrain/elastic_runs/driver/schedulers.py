"""Advances a loop's learning rate schedulers over the steps that an elastic run has made without this worker."""

import warnings
from collections.abc import Iterable
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau


def advance(scheduler: Any, steps: int) -> None:
    """Advances a scheduler as ``steps`` steps of its loop would, also if Accelerate has wrapped it."""
    if hasattr(scheduler, "split_batches"):  # Accelerate's, which also looks at the state of the loop
        from accelerate.state import AcceleratorState

        is_scaled = scheduler.step_with_optimizer and not scheduler.split_batches
        advance(scheduler.scheduler, steps * (AcceleratorState().num_processes if is_scaled else 1))
    elif not isinstance(scheduler, ReduceLROnPlateau):
        if hasattr(scheduler, "total_steps") and hasattr(scheduler, "last_epoch"):  # OneCycleLR refuses more
            steps = min(steps, scheduler.total_steps - scheduler.last_epoch)
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*lr_scheduler.step")  # a newcomer's optimizer has made no step yet
            for _ in range(steps):
                scheduler.step()


class SchedulerCatchUp:
    """Advances the schedulers among the objects of ``Run.keep()`` over missed steps.

    A script does not say how often it steps a scheduler. The rate counts as known once two steps in a row have advanced it
    equally.
    """

    def __init__(self, kept: Iterable[Any]) -> None:
        self._kept = kept
        self._missed = 0
        self._followed: dict[LRScheduler, int] = {}
        self._counts: dict[LRScheduler, list[int]] = {}

    def miss_step(self) -> None:
        self._missed += 1

    def forget(self) -> None:
        """Forgets the missed steps, because the schedulers have loaded a state that includes them."""
        self._missed = 0
        self._followed.clear()
        self._counts.clear()

    def catch_up(self) -> None:
        """Advances each scheduler whose rate is known over the missed steps. Call it after each of the script's own steps."""
        for scheduler in (each for each in self._kept if isinstance(each, LRScheduler)):
            counts = self._counts[scheduler] = [*self._counts.get(scheduler, [])[-2:], scheduler.last_epoch]
            if len(counts) == 3 and (rate := counts[2] - counts[1]) == counts[1] - counts[0] > 0:
                more = rate * (self._missed - self._followed.get(scheduler, 0))
                advance(scheduler, more)
                self._followed[scheduler] = self._missed
                self._counts[scheduler] = [count + more for count in counts]
