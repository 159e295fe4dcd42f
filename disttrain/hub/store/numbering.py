"""Counts numbered objects without a listing, and says which heartbeats no reader needs for that.

A round may stay open for days, as while a federated run's owner is away, and every site sends a heartbeat every few seconds.
Readers only count them, by :func:`first_missing`. A reader that keeps up goes on from its last count, and asks for recent ones.
Any other searches from 0, and finds at most 2 log2(count) on its way. So all the rest can be deleted, and readers need not know.
"""

import re
from collections.abc import Callable

RECENT_HEARTBEATS = 128
"""A sender's newest heartbeats that are kept. A search from 0 that began so many heartbeats ago is still right, too."""

_HEARTBEAT = re.compile(r"(?P<folder>(?:again/[0-9]+/)?round/[0-9]+/alive/[^/]+/)(?P<number>0|[1-9][0-9]{0,17})")


def first_missing(exists: Callable[[int], bool], start: int = 0) -> int:
    """Returns the first number from ``start`` on that does not exist, by a search that doubles its stride and then bisects.

    The search must not change: hubs keep only the heartbeats that it asks for, and serve sites of other releases.
    """
    taken = start - 1
    stride = 1
    while exists(taken + stride):
        taken += stride
        stride *= 2
    free = taken + stride
    while free - taken > 1:
        middle = (taken + free) // 2
        if exists(middle):
            taken = middle
        else:
            free = middle
    return free


def needless_after(name: str) -> list[str]:
    """Returns the heartbeats to delete once the object ``name`` exists; none if that is no heartbeat."""
    if (match := _HEARTBEAT.fullmatch(name)) is None:
        return []
    count = int(match["number"]) + 1 - RECENT_HEARTBEATS
    return [f"{match['folder']}{number}" for number in sorted(_found_on_the_way(count - 1) - _found_on_the_way(count))]


def _found_on_the_way(count: int) -> set[int]:
    """Returns the numbers that a search from 0 finds among ``count`` objects."""
    found: set[int] = set()

    def exists(number: int) -> bool:
        if number < count:
            found.add(number)
        return number < count

    first_missing(exists)
    return found
