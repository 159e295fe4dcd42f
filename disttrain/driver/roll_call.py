"""Lets workers end after different numbers of steps: a worker that is out of data takes part in exchanges with nothing to add.

Exchanges are matched by their order alone. So a worker that has ended must learn whether the others' next exchange is an ordinary
one, or begins the final merge. With each exchange, the workers therefore make a *roll call*: on a separate lane, they gather a
row of three int64 numbers from each::

    its step · whether it goes on, has ended, or trains more parameters from now on · a hash of the weights it has last loaded

A worker that goes on does not wait for the rows. A worker that has ended waits for them, makes empty steps up to the others'
step, and starts the next roll call, until all have ended. If all end in the same step, no empty step is made.
"""

from collections.abc import Callable
from enum import IntEnum
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.core.errors import UserError
from disttrain.routes.hybrid.ended_hosts import UNEQUAL_EXCHANGES
from disttrain.worlds.world import InFlight, World


class Intent(IntEnum):
    """A worker's answer in a roll call. To *widen* is to train more parameters from this step on."""

    GOES_ON = 0
    HAS_ENDED = 1
    WIDENS = 2


STEP, INTENT, ORIGIN = range(3)  # the columns of a row


class _EarlyAnswer(NamedTuple):
    """A roll call that this worker has answered after its loop's end, before it has reached the others' ``step``."""

    step: int
    rows: Tensor


class RollCall:
    """One worker's side of the roll calls. The loop's thread calls it, and only the gathers run on the lane.

    With ``compares``, every worker reads each roll call at the next one, to check that all have loaded the same weights.
    ``before_waiting`` runs before a worker that has ended waits for a roll call. It must send what this worker still owes, such
    as delayed gradients, or the others would never reach that roll call.

    Attributes:
        origin: a hash of the weights that this worker has last loaded, and of the step of that load; 0 if it has loaded none.
    """

    def __init__(self, world: World, compares: bool, before_waiting: Callable[[], None] = lambda: None) -> None:
        self.origin = 0
        self._before_waiting = before_waiting
        self._lane = world.lane("roll call")
        self._compares = compares
        self._unread: InFlight | Tensor | None = None  # the last roll call: its gather, or its rows
        self._answered: _EarlyAnswer | None = None

    def go_on(self, step: int) -> bool:
        """Announces that this worker makes ``step``. Returns :meth:`origins_differ` of the previous roll call."""
        # An empty step of catch_up() comes here too. Its roll call was answered there, and must not start a second time.
        if self._answered is not None and self._answered.step == step:
            present: InFlight | Tensor = self._answered.rows
        else:
            present = self._start(step, Intent.GOES_ON)
        differ = self.origins_differ()
        # If they differ, the caller now makes the weights equal. The present roll call has the old hashes, so it is dropped.
        self._unread = None if differ else present
        return differ

    def origins_differ(self) -> bool:
        """Reads the last roll call. Returns whether workers have loaded different weights; then all must repair that now."""
        unread = self._unread
        self._unread = None
        if unread is None or not self._compares:
            return False
        rows = unread if isinstance(unread, Tensor) else unread.take()[0]
        _check_widening(rows)
        differ = bool((rows[:, ORIGIN] != rows[0, ORIGIN]).any())
        if differ:
            self.origin = 0
        return differ

    def have_some_ended(self) -> bool:
        """Reads the last roll call. Raises a UserError if the workers that go on have answered it in different steps."""
        if self._unread is None:
            return False
        if not isinstance(self._unread, Tensor):
            self._unread = self._unread.take()[0]
        have_ended = self._unread[:, INTENT] == Intent.HAS_ENDED
        if len(self._unread[~have_ended, STEP].unique()) > 1:
            raise UserError(UNEQUAL_EXCHANGES)
        return bool(have_ended.any())

    def catch_up(self, step: Callable[[], int], skip_step: Callable[[], None]) -> None:
        """Makes empty steps by ``skip_step`` until all workers have ended, and have the same ``step``."""
        all_ended = False
        while not all_ended:
            self._before_waiting()
            rows = self._start(step(), Intent.HAS_ENDED).take()[0]
            _check_widening(rows)
            target = int(rows[:, STEP].max())
            all_ended = bool((rows[:, INTENT] == Intent.HAS_ENDED).all())
            self._answered = None if all_ended else _EarlyAnswer(target, rows)
            while step() < target:
                skip_step()
        self._unread = rows

    def widen(self, step: int) -> None:
        """Waits until all workers want to train more parameters in ``step``. Raises a UserError if some do not."""
        self._unread = self._start(step, Intent.WIDENS).take()[0]
        _check_widening(self._unread)

    def _start(self, step: int, intent: Intent) -> InFlight:
        """Starts a roll call. Its result is ``[1, workers, 3]``."""
        return self._lane.start(self._lane.gather, torch.tensor([[step, intent, self.origin]], device="cpu"))


def _check_widening(rows: Tensor) -> None:
    """Raises a UserError if some workers begin to train more parameters, and others do not do so in the same step."""
    widening = (rows[:, INTENT] == Intent.WIDENS).nonzero().flatten().tolist()
    if not widening:
        return
    first = widening[0]
    disagrees = (rows[:, STEP] != rows[first, STEP]) | (rows[:, INTENT] != Intent.WIDENS)
    others = disagrees.nonzero().flatten().tolist()
    if others:
        raise UserError(
            f"worker {first} trains more parameters from step {int(rows[first, STEP])} on, and worker {others[0]} does not: "
            "unfreeze or add parameters on all workers in the same step"
        )
