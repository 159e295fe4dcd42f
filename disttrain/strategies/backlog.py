"""Counts the steps that have not reached the anchor yet, for workers that keep training while rounds are late.

``thin_link`` and ``auto`` use it in elastic runs, through `thin_link/late_rounds.py`. A delta *counts* if it is part of its
round's mean; otherwise it is *left out*.

Each worker has two counters. One has the steps of its training loop. The other has the *ticks*: the steps of the strategy's
timetable, which are the same for all workers. A tick follows each step, unless the tick needs a mean that is late. Three rules
follow from the two counters:

- A delta is weighted by its number of steps per tick.
- A *long* delta, which has the steps of several rounds, gets a plain outer step: no outer learning rate, and no momentum.
- A worker whose long delta is left out of a round stays *apart*: its model does not follow the anchor. The others learn much the
  same meanwhile, so the two models are averaged when the worker is back. A short delta is kept on top of the anchor.

Only the training loop's thread uses this module. `docs/contributors/late_rounds.md` has the measurements.
"""

from collections.abc import Sequence
from dataclasses import astuple, dataclass
from typing import Any, NamedTuple

LONG_ROUNDS = 3
"""A delta is long if it has the steps of more than so many rounds."""


class Claim(NamedTuple):
    """One worker's description of its delta."""

    share: float
    """A factor for the worker's weight in the mean: its steps per tick. It is 1 if nothing was late."""
    span: int
    """The steps by which an absence may have taken the worker's model from the anchor. The guards allow for these steps."""
    is_long: bool


@dataclass
class _Account:
    """One worker's work on one fragment."""

    counted_at: int
    """The tick of the last delta that has counted."""
    closed_at: int
    """The tick of the last delta whose round is over, whether it has counted or not."""
    sent_at: int
    """The tick of the last delta that was sent."""
    steps: int = 0
    """The worker's steps since ``counted_at``, which the anchor lacks."""
    sent_steps: int = 0
    """The part of ``steps`` that the last sent delta contains."""
    # `share` and `span` are those of the last Claim. The span shrinks again with each delta that counts.
    share: float = 1.0
    span: int = 0
    is_left_out: bool = False
    is_apart: bool = False

    def claim(self, tick: int, period: int) -> Claim:
        """Notes that a delta is sent in this ``tick``, and describes it."""
        ticks_since_counted = tick - self.counted_at
        ticks_since_closed = tick - self.closed_at
        if self.is_apart:
            ticks = ticks_since_counted
        else:
            # Steps that are carried over from a left-out round count with that round's ticks, so they add no weight.
            ticks = min(max(self.steps, ticks_since_closed), ticks_since_counted)
        if ticks > 0:  # a further exchange in the same tick, at the run's end, keeps the last weight
            self.share = self.steps / ticks
        self.sent_at = tick
        self.sent_steps = self.steps
        is_long = self.is_apart or self.steps > LONG_ROUNDS * max(period, ticks_since_closed)
        if is_long:
            self.span = max(self.span, self.steps)
        if self.is_apart:
            self.span = max(self.span, ticks_since_counted)
        return Claim(self.share, self.span, is_long)

    def land(self, period: int) -> None:
        """Notes that the mean of the last sent delta's round is applied."""
        self.closed_at = self.sent_at
        self.is_apart = self.is_left_out and (self.is_apart or self.steps > LONG_ROUNDS * period)
        if not self.is_left_out:
            self.steps -= self.sent_steps
            self.counted_at = self.sent_at
            self.sent_steps = 0
            self.span = 2 * self.span // 3  # compression to signs leaves about this share of a delta for the next one


class Backlog:
    """The accounts of the workers that live in this process, by row and fragment.

    Attributes:
        late: the steps of this process, minus the ticks. `elastic_runs/driver/ticks.py` counts it.
    """

    def __init__(self, num_rows: int, num_fragments: int) -> None:
        self.late = 0
        self.rows = [[_Account(0, 0, 0) for _ in range(num_fragments)] for _ in range(num_rows)]

    def count_step(self, row: int) -> None:
        for account in self.rows[row]:
            account.steps += 1

    def longest(self, row: int = 0) -> int:
        """Returns the most steps of a worker that some fragment of the anchor lacks."""
        return max(account.steps for account in self.rows[row])

    # --- a round -----------------------------------------------------------------------------------------------------

    def claims(self, fragment: int, tick: int, period: int) -> list[Claim]:
        """Closes a fragment's round, and describes each worker's delta."""
        return [accounts[fragment].claim(tick, period) for accounts in self.rows]

    def note_arrival(self, fragment: int, left_out: Sequence[int]) -> None:
        for row, accounts in enumerate(self.rows):
            accounts[fragment].is_left_out = row in left_out

    def land(self, fragment: int, period: int) -> tuple[list[int], list[int]]:
        """Notes that a fragment's mean is applied. Returns the rows that it has left out, and those of them that stay apart."""
        accounts = [of_row[fragment] for of_row in self.rows]
        for account in accounts:
            account.land(period)
        left_out = [row for row, account in enumerate(accounts) if account.is_left_out]
        return left_out, [row for row in left_out if accounts[row].is_apart]

    # --- when the anchor is replaced ---------------------------------------------------------------------------------

    def clear(self, row: int, tick: int) -> None:
        """Notes that a worker's model is the anchor."""
        self.rows[row] = [_Account(tick, tick, tick) for _ in self.rows[row]]

    def set_apart(self, row: int) -> None:
        """Notes that a worker keeps its model, although it has loaded the anchor and the pending means of another worker."""
        for account in self.rows[row]:
            account.is_left_out = True
            account.is_apart = True

    def state(self) -> dict[str, Any]:
        return {"late": self.late, "rows": [[astuple(account) for account in accounts] for accounts in self.rows]}

    def restore(self, saved: dict[str, Any]) -> None:
        self.late = saved["late"]
        self.rows = [[_Account(*account) for account in accounts] for accounts in saved["rows"]]
