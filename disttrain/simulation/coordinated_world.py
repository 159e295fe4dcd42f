"""A simulated world for replaying an elastic run in which a coordinator averaged some of the rounds.

It computes those rounds' means by ``PayloadAverager``, as a real coordinator does.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch
from torch import Tensor

from disttrain.elastic_runs.worlds.recorded_world import RecordedWorld
from disttrain.hub.averaging.coordinator_mean import PayloadAverager, codec_spec_of
from disttrain.worlds.messages import Attendance, Message, Result
from disttrain.worlds.weighing import Weights


class RoundOutcome(NamedTuple):
    """The outcome of a round: the rows that count, and the number of the coordinator that averaged them, if there was one."""

    rows: Sequence[int]
    coordinator: int | None = None


class CoordinatedWorld(RecordedWorld):
    """A ``RecordedWorld`` that also follows the recorded coordinators. ``next_round`` returns a fragment's next outcome."""

    def __init__(self, sites: Sequence[int], founders: int, next_round: Callable[[int], RoundOutcome]) -> None:
        super().__init__(sites, founders, self._rows_of_next)
        self._next_round = next_round
        self._coordinator: int | None = None
        self._averagers: dict[tuple[int, int, bytes], PayloadAverager] = {}

    def _rows_of_next(self, fragment: int) -> Sequence[int]:
        rows, self._coordinator = self._next_round(fragment)
        return rows

    def _close(self, message: Message, payloads: Tensor, attendance: Attendance) -> Result:
        fragment, _, update = message.header
        if update is None or self._coordinator is None or (codec_spec := codec_spec_of(message)) is None:
            return super()._close(message, payloads, attendance)
        key = self._coordinator, fragment, codec_spec.encode()
        if key not in self._averagers:
            self._averagers[key] = PayloadAverager(codec_spec)
        mean, work = self._averagers[key].mean([row.view(torch.uint8).numpy().data for row in payloads])
        self._averagers[key].commit()
        weights = attendance.weights if work is None else Weights.of(work)
        attendance = replace(attendance, weights=weights, coordinator=self._coordinator)
        return Result(torch.frombuffer(mean, dtype=payloads.dtype)[None], True, attendance)
