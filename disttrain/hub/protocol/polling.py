"""When to look for an object in a bucket, which cannot tell that one has come, and bills every look.

The first look is made when such objects have lately been there. After a miss, the pause is a share of the time waited so far.
So a long wait takes few looks, and ends at most that share too late. No time here decides whether workers agree.
"""

import math

PAUSE_SHARE = 1 / 3
SHORTEST_PAUSE = 1 / 32
"""As a share of the longest."""
DARING = 0.003
"""A habit shrinks by this share for each hit in a row. About one first look in fifteen then misses."""


class Habit:
    """The ``seconds`` after which objects of one kind have lately been there."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._hits = 0

    def note_hit(self) -> None:
        self._hits += 1
        self.seconds *= max(0.5, 1 - DARING * self._hits)

    def note_miss(self, found_after: float, longest: float) -> None:
        """Grows at most twofold, so that one late object does not delay many later ones."""
        self._hits = 0
        self.seconds = min(found_after, max(2 * self.seconds, longest / 8), longest)


class PollSchedule:
    """The looks for one object, which may have come ``since`` some time. No pause is longer than ``longest``.

    Attributes:
        due: the time of the next look.
        found_at: the time at which the look began that has found the object.
        was_hurried: whether a look was made early, on word that the object is there. That happens only once.
    """

    def __init__(self, since: float, longest: float, habit: Habit | None = None, shortest: float | None = None) -> None:
        self._since, self._longest, self._habit = since, longest, habit or Habit()
        self._shortest = SHORTEST_PAUSE * longest if shortest is None else shortest
        self._has_missed = self.was_hurried = False
        self.due = since + self._habit.seconds
        self.found_at = math.inf

    def note_miss(self, now: float) -> None:
        self._has_missed = True
        self.due = now + pause_after(now - self._since, self._shortest, self._longest)

    def note_find(self, asked_at: float) -> None:
        self.found_at = asked_at
        if self._has_missed:
            self._habit.note_miss(asked_at - self._since, self._longest)
        else:
            self._habit.note_hit()


def pause_after(waited: float, shortest: float, longest: float) -> float:
    return min(max(PAUSE_SHARE * waited, shortest), longest)
