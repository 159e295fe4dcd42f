"""Applies the config's schedule to an optimizer's learning rates, on top of what the script does with them.

- If the script has a scheduler of torch, that owns the rates. We multiply them for the step, and restore them after it.
- Otherwise the schedule's rate stays in the parameter group. If a script changes it, as ``ReduceLROnPlateau`` does, the schedule
  goes on from there: all later rates change by the same factor.
"""

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any

from torch.optim import Optimizer

from disttrain.core.errors import UserError
from disttrain.core.log import logger

WARM_UP_STEPS = 12
"""The steps in which the rates of a worker that has joined a run rise from zero."""
SCHEDULED = ("lr", "betas", "momentum")
"""The keys of a parameter group that a scheduler may set."""


class LearningRates:
    """The learning rates of one optimizer. ``multiplier`` gives the share of the peak at update 0, 1, …; None is no schedule."""

    def __init__(self, optimizer: Optimizer, multiplier: Callable[[int], float] | None) -> None:
        if multiplier is not None and not all("lr" in group for group in optimizer.param_groups):
            raise ValueError(f"{type(optimizer).__name__} has no lr that a schedule could set: use schedule.name=constant")
        self._optimizer = optimizer
        self._multiplier = multiplier
        self._peaks = [group.get("lr", 0.0) for group in optimizer.param_groups]
        self._factors = [1.0 for _ in self._peaks]  # by which the script has changed each group's rate
        self._has_logged = False
        self._written = self._present()  # the rates as we have left them, to notice the script's changes
        self._borrowed: list[tuple[dict[str, Any], str, Any]] = []  # group, key and value, to restore after the step
        self._used: Any = None  # the first group's rate in the last step

    @property
    def first(self) -> Any:
        """The first group's rate, including the schedule's factor."""
        return self._optimizer.param_groups[0].get("lr") if self._used is None else self._used

    def set(self, update: int, warm_up: float = 1.0) -> None:
        """Sets the rates for an update; ``warm_up`` is a further factor. :meth:`give_back` must follow the step."""
        if self._multiplier is None and warm_up == 1:
            return
        share = warm_up * (1.0 if self._multiplier is None else self._multiplier(update))
        self._notice_changes()
        for group, peak, factor in zip(self._optimizer.param_groups, self._peaks, self._factors, strict=True):
            if self._multiplier is None or _has_scheduler(group):
                self._borrowed.append((group, "lr", group["lr"]))
                group["lr"] = group["lr"] * share
            else:
                group["lr"] = peak * share * factor
        self._written = self._present()
        if self._multiplier is not None:
            self._used = self._optimizer.param_groups[0]["lr"]

    def give_back(self) -> None:
        """Restores the settings that :meth:`set` or :meth:`lend` has changed for one step only."""
        while self._borrowed:
            group, key, value = self._borrowed.pop()
            group[key] = value

    def scheduled(self, update: int) -> tuple[float, ...]:
        """Returns the values of :data:`SCHEDULED` in an update, flat and group by group. Elastic workers send these."""
        self.set(update)
        numbers = tuple(float(number) for group, key in self._scheduled_keys for number in _numbers(group[key]))
        self.give_back()
        return numbers

    def lend(self, numbers: Sequence[float]) -> None:
        """Applies another worker's :meth:`scheduled` in this step. So a worker that replays steps needs no scheduler for them."""
        if len(numbers) != sum(len(_numbers(group[key])) for group, key in self._scheduled_keys):
            raise UserError("the workers' optimizers have other parameter groups, and must make the same steps: build them alike")
        remaining = iter(numbers)
        for group, key in self._scheduled_keys:
            own = _numbers(group[key])
            theirs = tuple(islice(remaining, len(own)))
            if theirs != tuple(map(float, own)):
                self._borrowed.append((group, key, group[key]))
                group[key] = theirs if isinstance(group[key], tuple | list) else theirs[0]

    @property
    def _scheduled_keys(self) -> list[tuple[dict[str, Any], str]]:
        return [(group, key) for group in self._optimizer.param_groups for key in SCHEDULED if group.get(key) is not None]

    def state(self) -> list[float]:
        """Returns each group's factor."""
        self._notice_changes()
        return list(self._factors)

    def restore(self, factors: list[float]) -> None:
        """Restores :meth:`state`, after the optimizer's own. Without factors, there were no changes."""
        self._peaks += [1.0] * (len(factors) - len(self._peaks))  # for groups that the saved run had added
        self._factors[: len(factors)] = factors
        self._written = self._present()

    def _notice_changes(self) -> None:
        """Turns the script's changes into factors. A group that it has added has the peak 1, and its rate as the factor."""
        if self._multiplier is None and len(self._optimizer.param_groups) == len(self._peaks):
            return
        present = self._present()
        for number, (group, rate) in enumerate(zip(self._optimizer.param_groups, present, strict=True)):
            if number == len(self._peaks):
                self._peaks.append(1.0)
                self._factors.append(rate)
                continue
            if self._multiplier is None or _has_scheduler(group):
                continue
            if self._written[number] != 0 and rate != self._written[number]:
                self._factors[number] *= rate / self._written[number]
                if not self._has_logged:
                    logger.info("the script has changed the learning rate: the config's schedule goes on from the new value")
                self._has_logged = True
        self._written = present

    def _present(self) -> list[float]:
        return [float(group.get("lr") or 0.0) for group in self._optimizer.param_groups]


def _has_scheduler(group: dict[str, Any]) -> bool:
    return "initial_lr" in group  # torch's schedulers add this key, except for ReduceLROnPlateau


def _numbers(setting: Any) -> Sequence[Any]:
    return setting if isinstance(setting, tuple | list) else (setting,)
