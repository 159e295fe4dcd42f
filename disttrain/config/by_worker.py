"""Checks ``training.shares`` and ``training.pace``. Each has several forms, for which pydantic would list a mistake each."""

from typing import Any

LEAST_RATIO, MOST_RATIO = 1e-6, 1e9


def by_worker(value: Any, are_counts: bool) -> object:
    """Returns the value with tuples for lists. Raises ValueError if it has none of the forms."""
    if isinstance(value, str) and value in ("auto", "equal"):
        return value
    if isinstance(value, list | tuple) and value:
        kinds = (int,) if are_counts else (int, float)
        if all(type(each) in kinds and LEAST_RATIO <= each <= MOST_RATIO for each in value):
            return tuple(value)
        if all(_is_change(each, least=int(are_counts)) for each in value):
            steps = [step for step, _ in value]
            if steps != sorted(set(steps)):
                raise ValueError("must have rising steps")
            return tuple((step, tuple(numbers)) for step, numbers in value)
    numbers = "a positive whole number" if are_counts else "a positive number"
    raise ValueError(f'must be "auto", "equal", {numbers} for each worker such as [3, 1], or lists by step: [[9, [24, 8]]]')


def _is_change(entry: Any, least: int) -> bool:
    match entry:
        case [int(step), [*numbers]] if not isinstance(step, bool):
            return step >= 1 and len(numbers) >= least and all(type(each) is int and each >= least for each in numbers)
    return False
