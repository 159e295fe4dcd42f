"""Moves a loop's schedulers over the steps that an elastic run has made without it."""

import warnings
from collections.abc import Iterable
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau


def advance(scheduler: Any, steps: int) -> None:
    """Does to a scheduler what so many steps of its loop would do, however it is wrapped."""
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


class KeptSchedulers:
    """Serves a script with ``Run``, which does not say how often it steps its schedulers. Two steps in a row show that."""

    def __init__(self, kept: Iterable[Any]) -> None:
        self._kept = kept
        self._missed = 0
        self._followed: dict[LRScheduler, int] = {}
        self._counts: dict[LRScheduler, list[int]] = {}

    def miss_step(self) -> None:
        self._missed += 1

    def forget(self) -> None:
        """Notes that the schedulers have the state of another site's."""
        self._missed = 0
        self._followed.clear()
        self._counts.clear()

    def follow(self) -> None:
        """Runs after each of the script's own steps."""
        for scheduler in (each for each in self._kept if isinstance(each, LRScheduler)):
            counts = self._counts[scheduler] = [*self._counts.get(scheduler, [])[-2:], scheduler.last_epoch]
            if len(counts) == 3 and (rate := counts[2] - counts[1]) == counts[1] - counts[0] > 0:
                more = rate * (self._missed - self._followed.get(scheduler, 0))
                advance(scheduler, more)
                self._followed[scheduler] = self._missed
                self._counts[scheduler] = [count + more for count in counts]
