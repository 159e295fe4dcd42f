"""The parts that all strategies with rounds share: their base class, and the holder of their exchanges in flight."""

from collections.abc import Callable, Iterable, Sequence

import torch
from torch import Tensor

from disttrain.core.parameters import Layout
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import Rounds
from disttrain.worlds.site_group import SiteGroup
from disttrain.worlds.world import InFlight, World


class Pending:
    """Holds exchanges in flight, each in a slot of its own, until their results are due.

    A checkpoint cannot hold an exchange in flight. So :meth:`settle` waits for the exchanges, and keeps their results in
    :attr:`state`, in host memory. :meth:`take` returns them from there when they are due.

    Only the training loop's thread uses this class, and ``land`` runs there too.

    Args:
        sizes: the number of entries in each slot's result.
        like: a tensor with the ``R`` rows, the dtype and the device of the results.
        land: waits for an exchange, and returns its result ``[R, size]``.
    """

    def __init__(self, sizes: Sequence[int], like: Tensor, land: Callable[[InFlight], Tensor]) -> None:
        self._sizes, self._like, self._land = list(sizes), like, land
        self._flights: dict[int, InFlight] = {}
        self._landed: Tensor | None = None
        self._has_landed = torch.zeros(len(like), len(sizes), dtype=torch.bool, device="cpu")

    def post(self, slot: int, flight: InFlight) -> None:
        assert slot not in self._flights, "the last exchange of a slot is taken before the next one is posted"
        self._flights[slot] = flight
        if not self._has_landed.any():
            self._landed = None  # no checkpoint needs it any more

    def take(self, slot: int) -> Tensor | None:
        """Returns the slot's result once, as a tensor of its own, and waits for it if necessary; None if there is none."""
        if self._has_landed[0, slot]:
            self._has_landed[:, slot] = False
            return self._part(slot).to(self._like.device, copy=True)
        flight = self._flights.pop(slot, None)
        return None if flight is None else self._land(flight)

    def flights(self, slots: Iterable[int]) -> list[InFlight]:
        return [self._flights[slot] for slot in slots if slot in self._flights]

    @property
    def settled_slots(self) -> list[int]:
        return [slot for slot, has_landed in enumerate(self._has_landed[0]) if has_landed]

    def settle(self, waits: bool = True, site: SiteGroup = World.site) -> None:
        """Moves the results of the exchanges in flight into :attr:`state`. Without ``waits``, moves only the finished ones.

        All processes of a sharded ``site`` must call this. They may see different exchanges finished, so the leader chooses for
        all.
        """
        if self._landed is None:
            self._landed = self._like.new_zeros(len(self._like), sum(self._sizes), device="cpu")
        arrived = site.from_leader(lambda: [slot for slot, flight in self._flights.items() if waits or flight.has_run])
        for slot in arrived:
            self._part(slot).copy_(self._land(self._flights[slot]))
            self._has_landed[:, slot] = True
            del self._flights[slot]

    def _part(self, slot: int) -> Tensor:
        assert self._landed is not None
        return self._landed.split(self._sizes, dim=1)[slot]

    def discard(self) -> None:
        """Waits for what is in flight, and forgets all results."""
        for slot in range(len(self._sizes)):
            self.take(slot)

    def drop(self) -> None:
        """Forgets all exchanges and results, without waiting."""
        self._flights.clear()
        self._has_landed.zero_()

    @property
    def state(self) -> dict[str, Tensor]:
        """The results that have landed early because of a checkpoint, ``[R, ...]``."""
        return {} if self._landed is None else {"landed": self._landed, "has_landed": self._has_landed}


class InRounds(Rounds, Strategy):
    """The base of strategies with rounds, whose workers do not wait for all others in every step. It counts the steps.

    Losses and stop requests are averaged in the background, on a lane of their own.
    """

    lockstep = True

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self._status_lane = world.lane("facts")
        self._steps = torch.zeros(1, 1, dtype=torch.int64, device="cpu")

    @property
    def steps(self) -> int:
        return int(self._steps)

    def before_step(self) -> bool:
        if self.steps == 0:
            self.open()
        return True

    def open(self) -> None:
        """Starts the first round at the present parameters, which may have been loaded after :meth:`begin`."""

    def restart(self, origin: Tensor) -> None:
        self.open()

    def widen(self, x: Tensor, layout: Layout) -> None:
        steps = self._steps
        super().widen(x, layout)
        self._steps = steps

    @property
    def exchange_due(self) -> bool:
        return (self.steps + 1) % self.period == 0

    @property
    def agrees_late(self) -> bool:
        return True

    def agree_later(self, values: Tensor) -> InFlight:
        return self._status_lane.start(self._status_lane.mean, values)
