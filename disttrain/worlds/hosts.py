"""Says which workers share a host, and how many bytes of a collective leave that host. Those cross the slow link.

A worker counts for its whole host, by the collective's formula, so the count needs no message. Every ``World`` and every ``Lane``
has its ``hosts``.

If the ranks of a host are scattered, an *order* lists the ranks group after group. None stands for the ranks' own order.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Mapping, Sequence
from itertools import chain, groupby, pairwise
from math import gcd
from typing import NamedTuple

IN_PLACE = "rank in place "
"""Begins the keys under which a checkpoint stores an order."""


class Hosts(NamedTuple):
    """The hosts of a world's workers. The default is one machine, which nothing leaves."""

    numbers: tuple[int, ...] = ()
    """The number of each worker's host, by rank; empty if the hosts are not known."""
    own: int = 0
    """The number of this worker's host."""
    copies: float = 1.0
    """Scales this lane's bytes to the host's. If the lane has one of a host's four workers, four such lanes send alike."""

    @classmethod
    def of(cls, names: Sequence[Hashable], rank: int) -> "Hosts":
        """Numbers the hosts, given the name of each worker's host and this worker's ``rank``."""
        numbers = {name: number for number, name in enumerate(dict.fromkeys(names))}
        return cls(tuple(numbers[name] for name in names), numbers[names[rank]])

    def among(self, members: Sequence[int]) -> "Hosts":
        """Returns the hosts of a lane, of whose ``members`` this worker is one."""
        if not self.numbers:
            return self
        numbers = tuple(self.numbers[member] for member in members)
        return Hosts(numbers, self.own, self.copies * self.workers_here / numbers.count(self.own))

    @property
    def are_several(self) -> bool:
        return len(set(self.numbers)) > 1

    @property
    def are_scattered(self) -> bool:
        """Whether the ranks of any host are not consecutive."""
        return len(list(groupby(self.numbers))) > len(set(self.numbers))

    @property
    def workers_here(self) -> int:
        return self.numbers.count(self.own)

    @property
    def sizes(self) -> list[int]:
        """The number of workers on each host."""
        return list(Counter(self.numbers).values())

    @property
    def group_size(self) -> int:
        """The size of the largest equal groups of consecutive workers that each lie inside a host; 1 on a single machine."""
        if not self.are_several:
            return 1
        run_lengths = [len(list(run)) for _, run in groupby(self.numbers)]
        return gcd(*run_lengths)

    @property
    def group_size_in_any_order(self) -> int:
        """The same for groups whose workers need not be consecutive."""
        return gcd(*self.sizes) if self.are_several else 1

    def ranks_by_host(self, group_size: int) -> list[int] | None:
        """Returns the ranks in an order whose groups each lie inside a host; None if their own order does, or none does."""
        if self.group_size % group_size == 0 or self.group_size_in_any_order % group_size:
            return None
        return sorted(range(len(self.numbers)), key=self.numbers.__getitem__)

    @property
    def group_size_in_turn(self) -> int:
        """The size of the largest groups that are consecutive, or that :meth:`ranks_in_turn` finds."""
        size = self.group_size_in_any_order
        return size if self.ranks_in_turn(size) else self.group_size

    def ranks_in_turn(self, group_size: int) -> list[int] | None:
        """Like :meth:`ranks_by_host`, but None unless each group has the same number in all lanes across the groups.

        That holds if a launcher deals the ranks to the hosts in turn, as ``srun -m cyclic`` and ``mpirun --map-by node`` do.
        """
        by_host = self.ranks_by_host(group_size)
        if by_host is None:
            return None
        order = list(chain.from_iterable(sorted(groups_in(by_host, group_size))))
        return order if order == as_lanes_number(order, group_size) else None

    @property
    def crowding(self) -> float:
        """The bytes that leave this host for each byte that a worker sends, if all workers send equally to all others."""
        here = self.numbers.count(self.own)
        elsewhere = len(self.numbers) - here
        return here * elsewhere / (len(self.numbers) - 1) if elsewhere else 0.0

    def leaving(self, messages: Iterable[tuple[int, int]]) -> float:
        """Counts the ``messages``, each a sender and a receiver, that go from this host to another, times ``copies``."""
        if not self.are_several:
            return 0.0
        count = 0
        for sender, receiver in messages:
            if self.numbers[sender] == self.own and self.numbers[receiver] != self.own:
                count += 1
        return self.copies * count

    def in_a_ring(self, wire_bytes: int) -> int:
        """Returns what leaves the host if every worker sends ``wire_bytes`` to the next."""
        size = len(self.numbers)
        return round(wire_bytes * self.leaving((worker, (worker + 1) % size) for worker in range(size)))

    def to_all(self, wire_bytes: int) -> int:
        """Returns what leaves the host if every worker divides ``wire_bytes`` among all others."""
        return round(wire_bytes * self.copies * self.crowding)

    def along_a_chain(self, payload_bytes: int) -> int:
        """Returns what leaves the host in nccl's broadcast, in which each worker but the last sends to the next."""
        return round(payload_bytes * self.leaving(pairwise(range(len(self.numbers)))))

    def down_a_tree(self, payload_bytes: int) -> int:
        """Returns what leaves the host in a broadcast, in which a worker's parent is its number without the highest bit."""
        edges = ((child - 2 ** (child.bit_length() - 1), child) for child in range(1, len(self.numbers)))
        return round(payload_bytes * self.leaving(edges))


def groups_in(order: Sequence[int], group_size: int) -> list[list[int]]:
    return [list(order[first : first + group_size]) for first in range(0, len(order), group_size)]


def as_lanes_number(order: Sequence[int], group_size: int) -> list[int]:
    """Sorts the workers that have the same local rank, as their lane across the groups does."""
    lanes = [sorted(order[local_rank::group_size]) for local_rank in range(group_size)]
    return list(chain.from_iterable(zip(*lanes, strict=True)))


def stored_order(order: Sequence[int] | None) -> dict[str, int]:
    """Returns an order as entries of a strategy's arrangement."""
    return {f"{IN_PLACE}{place}": rank for place, rank in enumerate(order or ())}


def order_in(arrangement: Mapping[str, int]) -> list[int] | None:
    """The reverse of :func:`stored_order`."""
    places = range(sum(key.startswith(IN_PLACE) for key in arrangement))
    return [arrangement[f"{IN_PLACE}{place}"] for place in places] or None
