"""The base class of worlds that wrap another world and override some of its behaviour.

The subclasses are in `sharded_world.py` and `update_world.py`.
"""

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from disttrain.worlds.shard_group import Value
from disttrain.worlds.world import Lane, MixingRound, World


class WorldWrapper(World):
    """A wrapper with the workers of the ``inner`` world. It forwards every exchange to that world, through :meth:`once`."""

    def __init__(self, inner: World) -> None:
        self.inner = inner
        self.size = inner.size
        self.rank = inner.rank
        self.ids = inner.ids
        self.positions = inner.positions
        self.traffic = inner.traffic
        self.debug = inner.debug
        self.device = inner.device
        self.elastic = inner.elastic
        self.is_private = inner.is_private
        self.is_newcomer = inner.is_newcomer
        self.bills_requests = inner.bills_requests
        self.shard_group = inner.shard_group
        self.part = inner.part

    @property
    def side(self) -> World:
        """The inner world, because the driver's own exchanges must not pass a wrapper that is meant for the strategy."""
        return self.inner

    def once(self, act: Callable[[World], Value]) -> Value:
        """Calls ``act`` with the inner world. A sharded worker overrides this, so that only its leader communicates."""
        return self.inner.once(act)

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        return self.inner.lane(name, ranks, in_step)

    def label(self, worker: int) -> str:
        return self.inner.label(worker)

    @property
    def own_label(self) -> str:
        return self.inner.own_label

    @property
    def members(self) -> list[int]:
        return self.inner.members

    @property
    def leads(self) -> bool:
        """Whether this process writes the run's files. Of the first worker's processes, only the leader does."""
        return self.shard_group.is_leader and self.inner.leads

    def give_up(self, reason: str) -> None:
        self.inner.give_up(reason)

    def exchange_metadata(self, metadata: dict[str, Any]) -> list[dict[str, Any]]:
        return self.once(lambda world: world.exchange_metadata(metadata))

    def exchange(self, x: Tensor, round: MixingRound) -> Tensor:
        return self.once(lambda world: world.exchange(x, round)).to(x.device)

    def _call(self, name: str, x: Tensor, wire_bytes: int | None, primitive: Callable[[Tensor], Tensor]) -> Tensor:
        return primitive(x).to(x.device)  # the inner world counts the bytes

    def _mean(self, x: Tensor) -> Tensor:
        return self.once(lambda world: world.mean(x))

    def _gather(self, x: Tensor) -> Tensor:
        return self.once(lambda world: world.gather(x))

    def _transpose(self, x: Tensor) -> Tensor:
        return self.once(lambda world: world.transpose(x))

    def _broadcast(self, x: Tensor) -> Tensor:
        return self.once(lambda world: world.broadcast(x))

    def _exchange(self, x: Tensor, senders: Tensor, receivers: list[int]) -> Tensor:  # only exchange_with() comes here
        raise TypeError("this world exchanges only with peers that all workers know: call exchange()")
