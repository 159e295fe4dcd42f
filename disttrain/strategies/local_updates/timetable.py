"""The steps at which each fragment's rounds close, and at which their exchanges land."""

from collections.abc import Sequence

import torch

SINCE, PERIOD, DELAY = range(3)


class Timetable:
    """Rounds of ``period`` local steps, whose exchanges land ``delay`` steps after they close.

    A fragment's rounds close earlier by its *lead*, so that the fragments take turns. Everything follows from the number of
    steps, so there is nothing to save until :meth:`change` is called.

    Attributes:
        state: int64 ``[1, 3 + 3 F]``. It begins with the step from which the rounds count, the period and the delay. Each of the
            F fragments then has its lead, and the steps at which its last round before a change closed and lands.
    """

    def __init__(self, period: int, delay: int, leads: Sequence[int] = (0,)) -> None:
        self.state = torch.tensor([[0, period, delay, *(each for lead in leads for each in (lead, 0, 0))]], device="cpu")

    def ages(self, steps: int) -> list[int]:
        """Returns the age of each fragment's open round after ``steps`` steps: 0 if one has just closed."""
        return [steps - closed for closed, _ in self._latest(steps)]

    def landings(self, steps: int) -> list[bool]:
        """Returns for each fragment whether an exchange lands in this step, other than as part of a round's close."""
        return [closed < lands == steps for closed, lands in self._latest(steps)]

    def _latest(self, steps: int) -> list[tuple[int, int]]:
        """Returns the steps at which each fragment's latest round has closed, and at which it lands."""
        since, period, delay, *fragments = self.state[0].tolist()
        latest = []
        for lead, closed, lands in zip(fragments[::3], fragments[1::3], fragments[2::3], strict=True):
            if (rounds := (steps - since + lead) // period) > 0:
                closed = since + rounds * period - lead
                lands = closed + delay
            latest.append((closed, lands))
        return latest

    def change(self, steps: int, period: int, delay: int, anew: bool = False) -> None:
        """Changes the rounds that close after ``steps`` steps. Exchanges in flight land when they were due.

        The fragments keep their turns, the oldest first. With ``anew``, all their rounds begin now.
        """
        latest = [(steps, 0) if anew else each for each in self._latest(steps)]
        youngest_first = sorted(range(len(latest)), key=lambda number: -latest[number][0])
        leads = {number: place * period // len(latest) for place, number in enumerate(youngest_first)}
        since = max(latest[youngest_first[0]][0], steps + 1 + max(leads.values()) - period)  # so that no close is in the past
        fragments = (each for number, before in enumerate(latest) for each in (leads[number], *before))
        self.state.copy_(torch.tensor([[since, period, delay, *fragments]], device="cpu"))
