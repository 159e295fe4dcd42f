"""A simulated world in one process: N workers are the rows of tensors ``[N, ...]``. Nothing is sent, but bytes are counted.

Each collective of `world.py` is a plain tensor operation here. ``L`` is the number of workers in this process.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from disttrain.worlds.in_flight import name_of
from disttrain.worlds.lane_rules import LaneError
from disttrain.worlds.messages import ONE_VECTOR, Codec
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.weighing import rank_ordered_mean
from disttrain.worlds.world import InFlight, Lane, MixingRound, World, members_of, row_bytes

RECEIVED_BYTES = 512 << 10
"""Size of a slice in :meth:`StackedWorld.exchange_by_rows`: slice and intermediate results fit into a core's cache."""


class StackedWorld(World):
    """``size`` workers that all live in this process (``L = size``); ``traffic`` is what worker 0 would have as a process."""

    def __init__(self, size: int, debug: bool = False) -> None:
        self.size = size
        self.rank = 0
        self.debug = debug
        self.traffic = Traffic()
        self.positions = torch.arange(size, device="cpu")
        self.ids = self.positions

    def exchange_by_rows(self, x: Tensor, round: MixingRound, codec: Codec = ONE_VECTOR) -> Iterator[tuple[slice, Tensor]]:
        """Yields slices of :data:`RECEIVED_BYTES`, or of one row if a row is larger."""
        round.check(self.size)
        self.traffic.add(row_bytes(x), row_bytes(x) * len(round.receivers(self.rank)))
        num_rows = max(1, RECEIVED_BYTES // max(1, row_bytes(x) * round.senders.shape[1]))
        for start in range(0, len(x), num_rows):
            rows = slice(start, start + num_rows)
            peers = round.senders[rows]
            received = x.index_select(0, peers.flatten().to(x.device))  # rows as a whole: x[peers] takes twice as long
            yield rows, received.view(*peers.shape, *x.shape[1:])

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        """Returns a lane of all rows, or of the rows ``ranks``. It needs no thread: every job is done when it is started."""
        members = members_of(ranks, self.size)
        lane = StackedLane(self.ids[members], torch.tensor(members, device="cpu"), self.debug)
        if self.rank in members:  # otherwise the counted worker is no member, and sends nothing here
            lane.traffic = self.traffic
            lane.rank = members.index(self.rank)
        return lane

    def _mean(self, x: Tensor) -> Tensor:
        return rank_ordered_mean(x)[None]

    def _gather(self, x: Tensor) -> Tensor:
        return x.clone(memory_format=torch.contiguous_format)[None]

    def _transpose(self, x: Tensor) -> Tensor:
        return x.transpose(0, 1).clone(memory_format=torch.contiguous_format)

    def _broadcast(self, x: Tensor) -> Tensor:
        return x[:1].clone()

    def _exchange(self, x: Tensor, senders: Tensor, receivers: list[int]) -> Tensor:
        return x[senders]


class StackedLane(StackedWorld, Lane):
    """Some workers of a stacked world. Jobs run at once in the caller's thread; by the rules in `world.py`, no result changes."""

    def __init__(self, ids: Tensor, rows: Tensor, debug: bool) -> None:
        super().__init__(len(ids), debug)
        self.ids = ids
        self.rows = rows
        self._busy = False

    @property
    def is_inside(self) -> bool:
        return self._busy

    def start(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        if self._busy:
            raise LaneError(f"{name_of(job)} was started by a job on its own lane, and would wait for it for ever: call it")
        in_flight = InFlight(self.traffic, job, arguments, debug=self.debug)
        self._busy = True
        in_flight.run()
        in_flight.seconds = 0.0  # nothing was sent
        self._busy = False
        return in_flight


class AbsentLane(StackedLane):
    """A lane of ``size`` other processes. This one is not a member, so all its tensors have no rows (``L = 0``).

    ``TorchWorld.lane`` returns it, so that members and others can run the same code. Its collectives return empty tensors.
    """

    def __init__(self, size: int) -> None:
        nobody = torch.empty(0, dtype=torch.int64, device="cpu")
        super().__init__(nobody, nobody, debug=False)
        self.size = size
        self.positions = nobody

    def _mean(self, x: Tensor) -> Tensor:
        return x.clone()

    def _gather(self, x: Tensor) -> Tensor:
        return x[:, None].expand(-1, self.size, *x.shape[1:]).clone()

    def _transpose(self, x: Tensor) -> Tensor:
        return x.clone()
