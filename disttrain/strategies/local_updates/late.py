"""The engine's side of training on while rounds are late. The rules are in `strategies/backlog.py`."""

from typing import Any

import torch
from torch import Tensor

from disttrain.parameters import Layout
from disttrain.strategies.backlog import LONG_ROUNDS, Backlog
from disttrain.strategies.local_updates.engine import LocalUpdates
from disttrain.strategies.local_updates.fragments import Fragment
from disttrain.worlds.messages import Header
from disttrain.worlds.world import CPU, InFlight, World


class LateUpdates(LocalUpdates):
    """Has a backlog in an elastic run, unless the config says that it ``waits``. A subclass calls :meth:`_note_landing`."""

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        trains_on = world.elastic and self.may_be_late and not self.config.waits
        self.backlog = Backlog(len(x), len(self.fragments)) if trains_on else None

    @property
    def flights_due(self) -> list[InFlight]:
        tick = self.steps + 1
        turns = enumerate(zip(self.timetable.ages(tick), self.timetable.landings(tick), strict=True))
        return self._pending.flights(number for number, (age, lands) in turns if lands or not age)

    @property
    def lag(self) -> int:
        return max(super().lag, 0 if self.backlog is None else self.backlog.longest())

    def _describe(self, fragment: Fragment) -> Header:
        header = number, work, update = super()._describe(fragment)
        if self.backlog is None or update is None:
            return header
        claims = self.backlog.claims(number, self.steps, self.period)
        shares = torch.tensor([each.share for each in claims], dtype=torch.float64, device=CPU)
        long_rows = tuple(row for row, each in enumerate(claims) if each.is_long)
        update = update._replace(steps=max(update.steps, *(each.span for each in claims)), long_rows=long_rows)
        return Header(number, shares if work is None else work * shares, update)

    def _note_landing(self, fragment: Fragment) -> tuple[list[int], list[int]]:
        """Returns the rows that the mean has left out, and those of them whose models it must not move."""
        return ([], []) if self.backlog is None else self.backlog.land(fragment.number, self.period)

    def _late_steps(self, fragment: Fragment, row: int) -> int:
        """Returns the steps of a worker that a fragment of the anchor lacks, if the next tick leaves it behind; otherwise 0."""
        if self.backlog is None:
            return 0
        account = self.backlog.rows[row][fragment.number]
        return account.steps * (account.is_apart or account.steps > self.steps + 1 - account.counted_at)

    # --- coming back -------------------------------------------------------------------------------------------------

    def join(self) -> None:
        super().join()
        self._clear_backlog()

    def rejoin(self, row: int = 0) -> bool:
        if self.backlog is None:
            return super().rejoin(row)
        self._forget_own_state(row)
        if self.backlog.longest(row) > LONG_ROUNDS * self.period:
            self.backlog.set_apart(row)
            return True
        self.x[row].copy_(self.anchor[0])
        self.backlog.clear(row, self.steps)
        return False

    def recover(self) -> None:
        if self.backlog is not None:
            self._pending.settle()  # late exchanges hold this worker's tensors too
        super().recover()

    def _clear_backlog(self) -> None:
        if self.backlog is not None:
            for row in range(len(self.x)):
                self.backlog.clear(row, self.steps)

    # --- checkpoints -------------------------------------------------------------------------------------------------

    def backlog_state(self) -> dict[str, Any] | None:
        if self.backlog is None:
            return None
        return self.backlog.state() | {"tick": self.steps, "settled": self._pending.settled_slots}

    def restore_backlog(self, saved: dict[str, Any] | None) -> None:
        """Workers save at one step. The one that has written the shared state may have been at another tick then."""
        if self.backlog is None or saved is None:
            self._clear_backlog()
            return
        self.backlog.restore(saved)
        if (saved["tick"], saved["settled"]) != (self.steps, self._pending.settled_slots):
            self.backlog.late += saved["tick"] - self.steps
            self.backlog.set_apart(0)
            self._lose_estimates(0)
