"""A world whose workers are hosts, for strategies with rounds.

The workers of a host average their gradients in every step, and so have one model. Each of them keeps, compresses and sends one
part of what the host exchanges after a round, to the workers that have the same part on the other hosts: see `group_lanes.py`.
These messages take gloo, each by a connection of its own, so they may be late without blocking a GPU. The parts of a result are
joined inside the host by nccl, and therefore in the loop's thread.

Any group of workers may stand for a host, if it is consecutive in an order of `Hosts.ranks_in_turn`. Its lanes run inside a host,
or across the hosts at one local rank.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence

import torch
from torch import Tensor

from disttrain.core.tensors import joined
from disttrain.worlds.group_lanes import in_groups, lanes_inside
from disttrain.worlds.messages import ONE_VECTOR, Codec
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.world import InFlight, Lane, MixingRound, World


class HostWorld(World):
    """The groups of ``group_size`` workers of a ``world``. All workers must create it, in the loop's thread.

    A tensor has a row for each host in this process. The row holds the parts of this process's ``local_ranks``, one after
    another. A real process has one host and one local rank, and a simulation has all of both. The primitives block, so call them
    in a job of one of the ``world``'s lanes.
    """

    def __init__(self, world: World, group_size: int, order: Sequence[int] | None = None) -> None:
        self.group_lanes = in_groups(world, group_size, in_step=False, order=order)
        self.group_size = group_size
        self.order = order
        self.local_ranks = range(min(self.group_lanes.across), max(self.group_lanes.across) + 1)
        self._across = list(self.group_lanes.across.values())
        # over_parts() may run in a job, so it needs a lane of its own. A lane has rows only in its members' processes.
        for_sums = lanes_inside(world, group_size, "sums", in_step=False, order=order)
        self._for_sums = next(lane for lane in for_sums if len(lane.rows))
        self._for_sums.traffic = Traffic()  # not counted with the rest, because a simulation sends nothing there
        first = self._across[0]  # each of these lanes has one worker of every host, so its ranks number the hosts
        self.size = first.size
        self.rank = first.rank
        self.ids = first.positions
        self.positions = first.positions
        self.traffic = world.traffic
        self.debug = world.debug
        self.device = world.device

    @property
    def inside(self) -> Sequence[Lane]:
        """For each host of this process, the lane of its workers. Only the loop's thread and DDP's hook may use it."""
        return self.group_lanes.inside

    def of_hosts(self, x: Tensor) -> Tensor:
        """Returns a row for each host, from rows ``[L, d]`` that are equal inside each."""
        return x[:: len(self.local_ranks)]

    def of_workers(self, x: Tensor) -> Tensor:
        """The reverse of :meth:`of_hosts`. A single row stays one, which broadcasts."""
        return x if len(x) == 1 else x.repeat_interleave(len(self.local_ranks), dim=0)

    def gather_inside(self, messages: Iterable[Tensor]) -> Iterator[Tensor]:
        """All-gathers each message inside the hosts: ``[hosts, local ranks here, b]`` to ``[hosts, group_size, b]``.

        With nccl, the results are on the GPU. The next message travels while the caller works on this one. All workers must take
        all results, in the loop's thread.
        """
        started = map(self._start_gather, messages)  # lazy: each next() starts one gather
        flights = next(started, None)
        while flights is not None:
            gathered = [flight.take() for flight in flights]
            flights = next(started, None)
            yield gathered[0] if len(gathered) == 1 else torch.cat(gathered)

    def _start_gather(self, parts: Tensor) -> list[InFlight]:
        """Starts one message's gather in each host of this process."""
        # All members must use the same backend, although some may keep their parts on the CPU.
        sent = parts.to(self.device) if self.inside[0].has_nccl else parts
        rows = zip(self.inside, sent, strict=False)  # a mean has a single row, so only the first host gathers it
        return [lane.start(lane.gather, own) for lane, own in rows]

    def over_parts(self, values: Tensor) -> Tensor:
        """Sums small ``values`` over the processes of this host, which must all call it."""
        has_all_parts = len(self.local_ranks) == self.group_size
        return values if has_all_parts else self._for_sums.gather(values).sum(1)

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        raise TypeError("the hosts' world is used inside the jobs of a lane, and has no lanes of its own")

    def exchange(self, x: Tensor, round: MixingRound) -> Tensor:
        return self._by_local_rank(x, lambda lane, own: lane.exchange(own, round))

    def exchange_with(self, x: Tensor, peers: Tensor, codec: Codec = ONE_VECTOR) -> Tensor:
        return self._by_local_rank(x, lambda lane, own: lane.exchange_with(own, peers))

    def _by_local_rank(self, x: Tensor, primitive: Callable[[Lane, Tensor], Tensor]) -> Tensor:
        """Runs a collective between the hosts: splits the last axis evenly among the lanes of this process's local ranks.

        A collective treats all entries alike, so the split need not match the borders of the parts.
        """
        shares = x.tensor_split(len(self._across), dim=-1)
        return joined([primitive(lane, own) for lane, own in zip(self._across, shares, strict=True)])

    def _call(self, name: str, x: Tensor, wire_bytes: int | None, primitive: Callable[[Tensor], Tensor]) -> Tensor:
        return primitive(x)  # the lanes count the bytes

    def _mean(self, x: Tensor) -> Tensor:
        return self._by_local_rank(x, World.mean)

    def _gather(self, x: Tensor) -> Tensor:
        return self._by_local_rank(x, World.gather)

    def _transpose(self, x: Tensor) -> Tensor:
        return self._by_local_rank(x, World.transpose)

    def _broadcast(self, x: Tensor) -> Tensor:
        return self._by_local_rank(x, World.broadcast)

    def _exchange(self, x: Tensor, senders: Tensor, receivers: list[int]) -> Tensor:
        raise TypeError("the lanes make this exchange: call exchange() or exchange_with()")
