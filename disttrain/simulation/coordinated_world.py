"""A recorded world in which coordinators have closed some rounds. It makes their means with the class that they run."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.compression.averaging import Averager
from disttrain.elastic.protocol.messages import Recipe
from disttrain.worlds.recorded_world import RecordedWorld
from disttrain.worlds.world import Heard, NormOf


class Closed(NamedTuple):
    """The rows that count in a round, and the number of the coordinator that has averaged them."""

    rows: Sequence[int]
    coordinator: int | None = None


class CoordinatedWorld(RecordedWorld):
    """``next_round`` returns how the next round of a fragment closes."""

    def __init__(self, sites: Sequence[int], founders: int, next_round: Callable[[int], Closed]) -> None:
        super().__init__(sites, founders, self._rows_of_next)
        self._next_round = next_round
        self._coordinator: int | None = None
        self._averagers: dict[tuple[int, int, bytes], Averager] = {}

    def _rows_of_next(self, fragment: int) -> Sequence[int]:
        rows, self._coordinator = self._next_round(fragment)
        return rows

    def hear_deltas(self, x: Tensor, norm_of: NormOf, recipe: Recipe | None) -> Heard:
        heard = super().hear_deltas(x, norm_of, recipe)
        if recipe is None or self._update is None or self._coordinator is None:
            return heard
        key = self._coordinator, self._update.fragment, recipe.encode()
        if key not in self._averagers:
            self._averagers[key] = Averager(recipe)
        mean, work = self._averagers[key].mean([row.view(torch.uint8).numpy().data for row in heard.rows])
        self._averagers[key].commit()
        return Heard(torch.frombuffer(mean, dtype=x.dtype)[None], True, work)
