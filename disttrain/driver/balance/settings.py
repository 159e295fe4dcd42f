"""Parses the settings ``shares`` and ``pace``, checks that they fit a run, and turns them into changes of the table of work.

``shares=[3, 1]`` gives worker 0 three quarters of each batch. ``pace=[3, 1]`` lets worker 1 train in a third of the steps. Either
setting may also be a list of changes: ``[[9, [24, 8]]]`` means ``[24, 8]`` from step 9 on. The table that `balancer.py` fills
from them is in `allocation.py`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypeAlias

from disttrain.core.errors import users_mistakes
from disttrain.driver.balance.allocation import Change, divide
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import rounds_of
from disttrain.worlds.world import World

SharesSetting: TypeAlias = Literal["auto", "equal"] | tuple[float, ...] | tuple[Change, ...]
PaceSetting: TypeAlias = Literal["auto", "skip", "equal"] | Sequence[int] | Sequence[Change] | Mapping[int, Sequence[int]]
"""The workers' counts: one list for all steps, or several lists, each with the first step for which it holds."""
MEASURED_PACES = ("auto", "skip")
"""The values of ``pace`` that follow the workers' speeds. In a fixed run, ``auto`` skips no step whose samples would be lost."""
LEAST_RATIO = 1e-6
MOST_RATIO = 1e9
"""The bounds of a worker's number in a plain list, such as ``[3, 1]``."""


def by_worker(value: Any, are_counts: bool) -> Any:
    """Validates ``pace`` (``are_counts``) or ``shares``, and returns it with tuples in place of lists.

    A bad value raises a single ValueError. pydantic would report one for each form that the setting may have.
    """
    words = (*MEASURED_PACES, "equal") if are_counts else ("auto", "equal")
    if isinstance(value, str) and value in words:
        return value
    if isinstance(value, list | tuple) and value:
        kinds = (int,) if are_counts else (int, float)
        if all(type(number) in kinds and LEAST_RATIO <= number <= MOST_RATIO for number in value):
            return tuple(value)
        if all(_is_change(entry, are_counts) for entry in value):
            steps = [step for step, _ in value]
            if steps != sorted(set(steps)):
                raise ValueError("must have rising steps")
            return tuple((step, tuple(numbers)) for step, numbers in value)
    numbers = "a positive whole number" if are_counts else "a positive number"
    quoted = ", ".join(f'"{word}"' for word in words)
    raise ValueError(f"must be {quoted}, {numbers} for each worker such as [3, 1], or lists by step: [[9, [24, 8]]]")


def _is_change(entry: Any, are_counts: bool) -> bool:
    """Returns whether ``entry`` is ``[step, [numbers]]``. Shares may be 0 or an empty list, and counts may not."""
    match entry:
        case [int(step), [*numbers]] if not isinstance(step, bool) and step >= 1:
            if not all(type(number) is int for number in numbers):
                return False
            if are_counts:
                return bool(numbers) and all(count >= 1 for count in numbers)
            return all(share >= 0 for share in numbers)
    return False


def given_pace(setting: Any) -> list[Change]:
    """Returns the changes that a :data:`PaceSetting` means. Raises a ValueError if ``setting`` has none of its forms."""
    value = setting
    if isinstance(setting, Mapping) and all(str(step).isdecimal() for step in setting):  # JSON makes strings of the steps
        by_step = {max(1, int(step)): setting[step] for step in sorted(setting, key=int)}
        value = list(by_step.items()) if by_step else "equal"
    try:
        value = by_worker(value, are_counts=True)
    except ValueError as error:
        raise ValueError(f"pace {error}; got {setting!r:.80}") from None
    if isinstance(value, str):
        return []
    are_changes = isinstance(value[0], tuple)
    return list(value) if are_changes else [_from_the_start(value)]


def _from_the_start(numbers: Sequence[int]) -> Change:
    return 1, tuple(numbers)


def check_pace(pace: Sequence[Change], strategy: Strategy) -> None:
    """Raises ValueError if counts that were set by hand do not fit a strategy that has begun."""
    world = strategy.world
    for _, numbers in pace:
        counts = list(numbers)
        if len(counts) != world.size and not world.elastic:
            raise ValueError(f"pace={counts} has {len(counts)} counts, and there are {world.size} workers: give one for each")
        if len(set(counts)) > 1:
            reason = why_no_skipping(strategy)
            if reason:
                raise ValueError(f"pace={counts} cannot be kept, because {reason}")


def why_no_skipping(strategy: Strategy) -> str:
    """Returns why no worker can skip steps under a strategy, and the fix; empty if workers can skip."""
    if strategy.replicated:
        return "this strategy needs every worker in every step: use thin_link"
    if not strategy.one_result:
        return "this strategy counts every worker's model equally: use thin_link"
    if rounds_of(strategy).group_size > 1:
        return "the workers of a group need each other in every step: set group_size=1"
    return ""


@dataclass(frozen=True)
class BatchRules:
    """The rules by which a run's batches may be divided among the workers."""

    setting: SharesSetting = "equal"
    slot: int = 1
    """Each worker's samples in a step, if shares are equal."""
    least: int = 1
    """The fewest samples of a pass."""
    obstacle: str = ""
    """The reason why shares cannot differ; empty if they can."""
    unit: int = 1
    """Shares are multiples of this."""
    fills_gaps: bool = False
    """Whether the others train on the samples of a worker that skips a step."""

    def given_shares(self, world: World) -> list[Change]:
        """Returns the changes that the setting means. Raises a UserError if they do not fit the run."""
        if isinstance(self.setting, str):
            return []
        # The setting has either changes or ratios.
        changes = [entry for entry in self.setting if isinstance(entry, tuple)]
        ratios = [entry for entry in self.setting if not isinstance(entry, tuple)]
        if ratios:
            changes = self._changes_for(ratios)
            given_lists: list[Sequence[float]] = [ratios]
        else:
            given_lists = [shares for _, shares in changes if shares]  # an empty list returns to equal shares
        with users_mistakes("training.shares: "):
            for numbers in given_lists:
                _check_one_for_each_worker(numbers, world)
            self._check_changes(changes)
        return changes

    def _changes_for(self, ratios: Sequence[float]) -> list[Change]:
        """Returns the one change that divides all batches by ``ratios``; none if the shares come out equal."""
        costs = [1 / ratio for ratio in ratios]  # divide() takes each worker's time for a sample
        samples = divide(self.slot * len(ratios), costs, unit=self.unit, least=self.unit * self.least)
        return [_from_the_start(samples)] if len(set(samples)) > 1 else []

    def _check_changes(self, changes: Sequence[Change]) -> None:
        if changes and self.obstacle:
            raise ValueError(f"must be auto or equal, because {self.obstacle}")
        for step, shares in changes:
            self._check_sum(step, list(shares))

    def _check_sum(self, step: int, samples: list[int]) -> None:
        total = self.slot * _count_nonzero(samples)
        if sum(samples) != total:
            raise ValueError(f"{samples} of step {step} must add up to {total} samples: use the recorded run's batch_size")
        if any(share % self.unit for share in samples):
            raise ValueError(f"{samples} of step {step} must be multiples of training.gradient_accumulation={self.unit}")


def _check_one_for_each_worker(numbers: Sequence[float], world: World) -> None:
    if world.elastic:  # its number of workers changes
        return
    named = _count_nonzero(numbers)
    if named != world.size or len(numbers) != world.size:
        raise ValueError(f"names {named} workers, and the run has {world.size}: give one number for each")


def _count_nonzero(numbers: Sequence[float]) -> int:
    return len(numbers) - numbers.count(0)
