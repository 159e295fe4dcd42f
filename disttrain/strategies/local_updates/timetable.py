"""Computes the steps in which rounds close, and in which their means are due. `engine.py` asks it after every step.

When a fragment's round closes, its exchange starts.
"""

from collections.abc import Sequence
from typing import NamedTuple

import torch

SINCE, PERIOD, DELAY = range(3)
"""The first three columns of ``Timetable.state``."""


class _ClosedRound(NamedTuple):
    """The step at which a round has closed, and the step at which its mean is due."""

    closed: int
    due: int


class Timetable:
    """Rounds of ``period`` local steps, whose means are due ``delay`` steps after they close.

    A fragment's rounds close earlier by its *lead*, so that the fragments take turns. Everything follows from the number of
    steps, so there is nothing to save until :meth:`change` is called.

    Attributes:
        state: int64 ``[1, 3 + 3 F]``. It begins with the step from which the rounds count, the period and the delay. Each of the
            F fragments then has its lead, and the steps at which its last round before a change closed and is due.
    """

    def __init__(self, period: int, delay: int, leads: Sequence[int] = (0,)) -> None:
        row = [0, period, delay]
        for lead in leads:
            row += [lead, 0, 0]
        self.state = torch.tensor([row], device="cpu")

    def ages(self, steps: int) -> list[int]:
        """Returns the age of each fragment's open round after ``steps`` steps: 0 if one has just closed."""
        return [steps - closed for closed, _ in self._latest(steps)]

    def landings(self, steps: int) -> list[bool]:
        """Returns for each fragment whether a mean is due in this step. If its round closes now, ``close`` applies the mean."""
        return [due == steps and closed < steps for closed, due in self._latest(steps)]

    def _latest(self, steps: int) -> list[_ClosedRound]:
        """Returns each fragment's latest closed round."""
        since, period, delay, *fragments = self.state[0].tolist()
        latest = []
        for lead, closed, due in zip(fragments[::3], fragments[1::3], fragments[2::3], strict=True):
            rounds = (steps - since + lead) // period
            if rounds > 0:  # otherwise the latest round is the one before the change
                closed = since + rounds * period - lead
                due = closed + delay
            latest.append(_ClosedRound(closed, due))
        return latest

    def change(self, steps: int, period: int, delay: int, anew: bool = False) -> None:
        """Changes the rounds that close after ``steps`` steps. Exchanges in flight stay due in the same steps.

        The fragments keep their turns, the oldest first. With ``anew``, all their rounds begin now.
        """
        latest = self._latest(steps)
        if anew:
            latest = [_ClosedRound(closed=steps, due=0)] * len(latest)  # as if all had just closed; 0: no mean is due
        closed_at = [closed for closed, _ in latest]
        # The fragment that has waited longest gets the largest lead, and so closes first.
        youngest_first = sorted(range(len(latest)), key=lambda number: -closed_at[number])
        leads = {number: index * period // len(latest) for index, number in enumerate(youngest_first)}
        earliest_start = steps + 1 + max(leads.values()) - period  # so that no close is in the past
        since = max(*closed_at, earliest_start)
        row = [since, period, delay]
        for number, (closed, due) in enumerate(latest):
            row += [leads[number], closed, due]
        self.state.copy_(torch.tensor([row], device="cpu"))
