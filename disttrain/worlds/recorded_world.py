"""An elastic world of stacked rows, in which records that are known beforehand say who is in each round."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from disttrain.worlds.stacked_world import StackedLane, rank_ordered_mean
from disttrain.worlds.world import InFlight, Lane, Update

Contributors = Callable[[int], Sequence[int]]
"""Returns the rows that count in the next round of a fragment, in order."""


class RecordedWorld(StackedLane):
    """It is its own lane, as all lanes of an elastic run are one. Gathers of anything but deltas have all rows.

    ``sites`` has each row's. As in a real run, ``size`` is the number of workers that began it.
    """

    elastic = True

    def __init__(self, sites: Sequence[int], founders: int, contributors: Contributors) -> None:
        super().__init__(torch.tensor(sites, device="cpu"), torch.arange(len(sites), device="cpu"), debug=False)
        self.size = founders
        self._contributors = contributors
        self._update: Update | None = None
        self._left_out: set[int] = set()

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        return self

    def start(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        flight = super().start(job, *arguments)
        flight.left_out_rows = sorted(self._left_out)
        self._update, self._left_out = None, set()
        return flight

    def guard(self, update: Update) -> None:
        self._update = update

    def _gather(self, x: Tensor) -> Tensor:
        if self._update is None:
            return super()._gather(x)
        rows = list(self._contributors(self._update.fragment))
        self._left_out |= set(range(len(x))) - set(rows)
        self.has_long_delta = any(row in rows for row in self._update.long_rows)
        return x[rows][None]

    def _mean(self, x: Tensor) -> Tensor:
        return rank_ordered_mean(self._gather(x)[0])[None]
