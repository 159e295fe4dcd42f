"""How far the coordinator of a private run believes a site's head. One site among several must not be able to end the run."""

from collections.abc import Iterator, Sequence
from typing import Any

from disttrain.elastic.protocol.messages import INLINE_BYTES, Contribution

LARGEST_COUNT, LARGEST_FIGURE = 2**62, 1e100


def is_well_formed(head: Contribution) -> bool:
    if (order := head.order) is None or not all(_are_in_range(head.model_dump())):
        return False
    is_small = head.size <= INLINE_BYTES
    has_a_form = len(head.inline) == head.size * is_small and (is_small or bool(order.recipe))
    has_measures = (order.scale is None or order.scale > 0) and order.leeway > 0 and (head.progress.norm or 0) >= 0
    return has_a_form and has_measures and head.late <= head.step


def _are_in_range(value: Any) -> Iterator[bool]:
    if isinstance(value, dict | tuple):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _are_in_range(each)
    elif isinstance(value, int | float):
        yield abs(value) < (LARGEST_COUNT if isinstance(value, int) else LARGEST_FIGURE)


def form_of(head: Contribution) -> tuple[object, ...]:
    """Returns what all heads of a round must have in common."""
    assert head.order is not None
    return head.tick, head.size, head.progress.fragment, head.order.recipe, head.order.shows_norm


def believed(parts: Sequence[Contribution], num_sites: int) -> list[Contribution]:
    """Returns a round's contributions without a wish to end that most sites do not share, or a step that no second has made."""
    step = _second_highest([each.step for each in parts])
    lag = _second_highest([each.progress.lag for each in parts])
    most_wish = 2 * sum(each.progress.wish is not None for each in parts) > num_sites
    figures = [each.progress.validation for each in parts]
    most_have_enough = 2 * sum(each is not None and each.is_enough for each in figures) > num_sites

    def believe(part: Contribution) -> Contribution:
        said, ahead = part.progress, max(0, part.step - step)
        figure = said.validation
        if figure is not None and not most_have_enough:
            figure = figure.model_copy(update={"is_enough": False})
        progress = said.model_copy(update={"wish": said.wish if most_wish else None, "lag": lag, "validation": figure})
        return part.model_copy(update={"step": part.step - ahead, "late": part.late - ahead, "progress": progress})

    return [believe(each) for each in parts]


def _second_highest(values: list[int]) -> int:
    return sorted(values)[-2:][0]
