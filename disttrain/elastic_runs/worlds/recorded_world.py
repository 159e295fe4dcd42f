"""Simulates an elastic run in one process. Workers are rows of tensors, and each round's contributors are known beforehand."""

from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from disttrain.worlds.messages import Attendance, Message, Result
from disttrain.worlds.stacked_world import StackedLane
from disttrain.worlds.weighing import Weights
from disttrain.worlds.world import Lane

Contributors = Callable[[int], Sequence[int]]
"""Returns the rows that count in the next round of a fragment, in order."""


class RecordedWorld(StackedLane):
    """A stacked world that is its own lane, because an elastic run has only one. Only exchanges of deltas leave out rows.

    ``sites`` has each row's site number. As in a real run, ``size`` is the number of workers that began it.
    """

    elastic = True

    def __init__(self, sites: Sequence[int], founders: int, contributors: Contributors) -> None:
        super().__init__(torch.tensor(sites, device="cpu"), torch.arange(len(sites), device="cpu"), debug=False)
        self.size = founders
        self._contributors = contributors

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        return self

    def exchange_update(self, message: Message) -> Result:
        fragment, _, update = message.header
        everybody = range(len(message.rows))
        rows = list(everybody if update is None else self._contributors(fragment))
        indices = [rows.index(row) if row in rows else None for row in everybody]
        has_long_delta = update is not None and any(row in rows for row in update.long_rows)
        has_changed_sender = update is not None and any(row in rows for row in update.changed_rows)
        attendance = Attendance(rows, indices, Weights(len(rows)), None, has_long_delta, has_changed_sender)
        needed = rows if message.needs is None else [rows[index] for index in message.needs(rows, indices)]
        return self._close(message, self.gather(message.payloads())[0, needed], attendance)

    def _close(self, message: Message, payloads: Tensor, attendance: Attendance) -> Result:
        return message.result(payloads, attendance)
