"""Decides when to poll a bucket for an object. A bucket cannot notify a reader, and bills every request.

The first poll comes after the time that such objects have lately taken. After a miss, the pause is a share of the time waited so
far. So a long wait takes few polls, and ends at most that share too late. No time here decides whether workers agree.
"""

import math

PAUSE_SHARE = 1 / 3
SHORTEST_PAUSE = 1 / 32
"""The shortest pause, as a share of the longest."""
SHRINK_PER_HIT = 0.003
"""An estimate shrinks by this share for each hit in a row. About one first poll in fifteen then misses."""


class ArrivalEstimate:
    """An estimate of the ``seconds`` until an object of some kind appears. A *hit* is a first poll that finds the object."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._hits = 0

    def note_hit(self) -> None:
        self._hits += 1
        self.seconds *= max(0.5, 1 - SHRINK_PER_HIT * self._hits)

    def note_miss(self, found_after: float, longest: float) -> None:
        """Grows at most twofold, so that one late object does not delay many later ones."""
        self._hits = 0
        self.seconds = min(found_after, max(2 * self.seconds, longest / 8), longest)


class PollSchedule:
    """The times of the polls for one object, which may appear from the time ``since`` on. No pause is longer than ``longest``.

    Attributes:
        due: the time of the next poll.
        found_at: the time at which the successful poll began.
        was_hurried: whether a poll was made early, because the object was said to exist. That happens only once.
    """

    def __init__(
        self, since: float, longest: float, estimate: ArrivalEstimate | None = None, shortest: float | None = None
    ) -> None:
        self._since, self._longest, self._estimate = since, longest, estimate or ArrivalEstimate()
        self._shortest = SHORTEST_PAUSE * longest if shortest is None else shortest
        self._has_missed = self.was_hurried = False
        self.due = since + self._estimate.seconds
        self.found_at = math.inf

    def note_miss(self, now: float) -> None:
        self._has_missed = True
        self.due = now + pause_after(now - self._since, self._shortest, self._longest)

    def note_find(self, asked_at: float) -> None:
        self.found_at = asked_at
        if self._has_missed:
            self._estimate.note_miss(asked_at - self._since, self._longest)
        else:
            self._estimate.note_hit()


def pause_after(waited: float, shortest: float, longest: float) -> float:
    return min(max(PAUSE_SHARE * waited, shortest), longest)
