"""The part of ``thin_link`` that lets workers train on while rounds are late. The rules are in `strategies/backlog.py`.

A tick is put off while a mean is late, but a worker's own steps go on. `strategies/backlog.py` counts the steps that the anchor
still lacks. A worker that is apart keeps its own model until one of its deltas is part of a mean again.

Two counters have similar names: ``engine.steps`` counts ticks, and an account's ``steps`` counts a worker's own steps.
"""

from typing import Any

import torch

from disttrain.core.parameters import Fragment
from disttrain.strategies.backlog import LONG_ROUNDS, Backlog
from disttrain.strategies.local_updates.engine import LocalUpdates
from disttrain.worlds.messages import Header
from disttrain.worlds.world import CPU


class LateRounds:
    """Connects a :class:`Backlog` to an ``engine`` that has begun. Only the training loop's thread calls it.

    Attributes:
        backlog: None if workers wait for every round, as they do outside elastic runs. Nothing is late then.
        waits_against_the_config: whether the user has set ``waits=false`` in a run whose workers always wait.
    """

    def __init__(self, engine: LocalUpdates) -> None:
        self._engine = engine
        self.backlog: Backlog | None = None
        self.waits_against_the_config = False
        if engine.config.waits:
            return
        if not engine.world.elastic:
            self.waits_against_the_config = True
        elif engine.context.may_be_late:
            self.backlog = Backlog(len(engine.x), len(engine.fragments))

    def describe(self, header: Header) -> Header:
        """Closes a fragment's round in the backlog, and returns the header with each delta weighted by the steps in it.

        Each worker makes a *claim* about its delta. Its ``share`` multiplies the worker's weight in the mean, the ``work``. Its
        ``span`` tells the guards for how many steps to allow.
        """
        number, work, update = header
        if self.backlog is None or update is None:
            return header
        claims = self.backlog.claims(number, self._engine.steps, self._engine.period)
        shares = torch.tensor([claim.share for claim in claims], dtype=torch.float64, device=CPU)
        long_rows = tuple(row for row, claim in enumerate(claims) if claim.is_long)
        update = update._replace(steps=max(update.steps, *(claim.span for claim in claims)), long_rows=long_rows)
        return Header(number, shares if work is None else work * shares, update)

    def note_landing(self, fragment: Fragment) -> tuple[list[int], list[int]]:
        """Returns the rows that the mean has left out, and those of them whose models it must not move."""
        if self.backlog is None:
            return [], []
        return self.backlog.land(fragment.number, self._engine.period)

    def steps_behind(self, fragment: Fragment, row: int) -> int:
        """Returns how many of a worker's steps a fragment of the anchor lacks; 0 if ticks keep up, and it is not apart."""
        if self.backlog is None:
            return 0
        account = self.backlog.rows[row][fragment.number]
        ticks = self._engine.steps + 1 - account.counted_at  # since the last delta that was part of a mean
        is_behind = account.is_apart or account.steps > ticks
        return account.steps if is_behind else 0

    # --- coming back -------------------------------------------------------------------------------------------------

    def clear(self) -> None:
        """Notes that all models are the anchor."""
        if self.backlog is not None:
            for row in range(len(self._engine.x)):
                self.backlog.clear(row, self._engine.steps)

    def rejoin(self, row: int) -> bool:
        """Resets a worker to a loaded snapshot's anchor. One with many unsent steps is set apart instead, and gets True."""
        if self.backlog is None:
            return False
        engine = self._engine
        engine.forget_own_state(row)
        if self.backlog.longest(row) > LONG_ROUNDS * engine.period:
            self.backlog.set_apart(row)
            return True
        engine.x[row].copy_(engine.anchor[0])
        self.backlog.clear(row, engine.steps)
        return False

    # --- checkpoints -------------------------------------------------------------------------------------------------

    def state(self, settled: list[int]) -> dict[str, Any] | None:
        """Returns the backlog for a checkpoint. ``settled`` are the fragments whose means have arrived, and are saved too."""
        if self.backlog is None:
            return None
        return self.backlog.state() | {"tick": self._engine.steps, "settled": settled}

    def restore(self, saved: dict[str, Any] | None, settled: list[int]) -> None:
        """Restores the backlog from a checkpoint.

        Workers save at the same step, but the writer of the shared state may have been at another tick, or have had other
        means. This worker's model then does not fit the restored anchor, so it is set apart.
        """
        if self.backlog is None or saved is None:
            self.clear()
            return
        self.backlog.restore(saved)
        if (saved["tick"], saved["settled"]) != (self._engine.steps, settled):
            self.backlog.late += saved["tick"] - self._engine.steps  # ticks + late must still give this worker's steps
            self.backlog.set_apart(0)  # a real process has only row 0
            self._engine.lose_estimates(0)  # those of the error feedback
