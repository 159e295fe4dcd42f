"""Holds a strategy's exchanges from their start until their results are due, also across a checkpoint.

An exchange runs in the background, and is in flight until the training loop takes its result. ``InFlight`` is its future.
"""

from collections.abc import Callable, Iterable, Sequence

import torch
from torch import Tensor

from disttrain.worlds.shard_group import BaseShardGroup
from disttrain.worlds.world import InFlight, World


class Pending:
    """Holds exchanges in flight, each in a slot of its own, until their results are due.

    A ``slot`` is a number that the strategy chooses, such as a fragment's. It holds one exchange at a time.

    A checkpoint cannot hold an exchange in flight. So :meth:`settle` waits for the exchanges, and keeps their results in
    :attr:`state`, in host memory. Their slots are then settled, until :meth:`take` returns the results from there.

    Only the training loop's thread uses this class, and ``land`` runs there too.

    Args:
        sizes: the number of entries in each slot's result.
        like: a tensor with the ``R`` rows, the dtype and the device of the results.
        land: waits for an exchange, and returns its result ``[R, size]``.
    """

    def __init__(self, sizes: Sequence[int], like: Tensor, land: Callable[[InFlight], Tensor]) -> None:
        self._sizes = list(sizes)
        self._like = like
        self._receive = land
        self._flights: dict[int, InFlight] = {}
        self._settled: Tensor | None = None  # the results that settle() has kept, one slot after another
        # All rows are equal. There are R of them, because a checkpoint saves the flags row by row, like the results.
        self._is_settled = torch.zeros(len(like), len(sizes), dtype=torch.bool, device="cpu")

    def post(self, slot: int, flight: InFlight) -> None:
        assert slot not in self._flights, "the last exchange of a slot is taken before the next one is posted"
        self._flights[slot] = flight
        if not self._is_settled.any():
            self._settled = None  # no checkpoint needs it any more

    def take(self, slot: int) -> Tensor | None:
        """Returns the slot's result once, as a tensor of its own, and waits for it if necessary; None if there is none."""
        if self._is_settled[0, slot]:
            self._is_settled[:, slot] = False
            return self._settled_result(slot).to(self._like.device, copy=True)
        flight = self._flights.pop(slot, None)
        return None if flight is None else self._receive(flight)

    def flights(self, slots: Iterable[int]) -> list[InFlight]:
        return [self._flights[slot] for slot in slots if slot in self._flights]

    @property
    def settled_slots(self) -> list[int]:
        return [slot for slot, is_settled in enumerate(self._is_settled[0]) if is_settled]

    def settle(self, waits: bool = True, shard_group: BaseShardGroup = World.shard_group) -> None:
        """Moves the results of the exchanges in flight into :attr:`state`. Without ``waits``, moves only the finished ones.

        All processes of a ``shard_group`` must call this. They may see different exchanges finished, so the leader chooses for
        all.
        """
        if self._settled is None:
            self._settled = self._like.new_zeros(len(self._like), sum(self._sizes), device="cpu")
        arrived = shard_group.from_leader(lambda: [slot for slot, flight in self._flights.items() if waits or flight.has_run])
        for slot in arrived:
            self._settled_result(slot).copy_(self._receive(self._flights[slot]))
            self._is_settled[:, slot] = True
            del self._flights[slot]

    def _settled_result(self, slot: int) -> Tensor:
        assert self._settled is not None
        return self._settled.split(self._sizes, dim=1)[slot]

    def discard(self) -> None:
        """Waits for what is in flight, and forgets all results."""
        for slot in range(len(self._sizes)):
            self.take(slot)

    def zero_results(self) -> None:
        """Waits for what is in flight, and sets all results to zero. :meth:`take` then returns zeros, and not None."""
        self.settle()
        assert self._settled is not None
        self._settled.zero_()

    def drop(self) -> None:
        """Forgets all exchanges and results, without waiting."""
        self._flights.clear()
        self._is_settled.zero_()

    @property
    def state(self) -> dict[str, Tensor]:
        """The settled results and their flags, ``[R, ...]``, by their names in a checkpoint."""
        return {} if self._settled is None else {"landed": self._settled, "has_landed": self._is_settled}
