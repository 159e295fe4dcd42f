"""Communication among the processes of one site under ``attach(join=...)``.

The leader (rank 0) takes part in the elastic run, and broadcasts to the followers what the run changes: steps, weights, momenta.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain.core.dtensors import gathered, is_sharded, shard_of
from disttrain.driver.attachment import Attachment
from disttrain.optim import Muon
from disttrain.strategies.local_updates.fragments import Fragment
from disttrain.worlds import StackedWorld, TorchWorld, World
from disttrain.worlds.model_part import ModelPart
from disttrain.worlds.process.introduction import run_and_share
from disttrain.worlds.process.rendezvous import prepare_gloo
from disttrain.worlds.same_start import make_equal
from disttrain.worlds.shard_group import WAIT_FOR_THE_LEADER, ShardGroup

SENT_ENTRIES = 2**22
"""The number of weights in one broadcast."""


class LeaderState(NamedTuple):
    """The numbers that a site's leader broadcasts to its followers after a step. The last four are flags."""

    step: int
    fresh_steps: int
    last_step: int
    num_sites: int
    recoveries: int
    has_changed: int
    is_cut_off: int
    awaits_recovery: int
    was_stopped: int


class _Changes(ModelPart):
    """Tracks which fragments of its vector ``x`` a strategy has written, so that only these are broadcast.

    It watches the tensor's version counter. After a write outside :meth:`live` of a fragment, all of ``x`` counts as changed.
    """

    def __init__(self) -> None:
        self._x: torch.Tensor | None = None
        self._fragments: dict[int, Fragment] = {}
        self._known_version = 0

    def begin(self, x: torch.Tensor) -> None:
        """Forgets all changes so far."""
        self._x, self._known_version = x, x._version
        self._fragments.clear()

    @contextmanager
    def live(self, fragment: Fragment | None = None) -> Iterator[None]:
        if (x := self._x) is None or fragment is None:
            yield
            return
        before = x._version
        yield
        if x._version != before:
            self._fragments[fragment.number] = fragment
        if before == self._known_version:
            self._known_version = x._version

    def ranges(self, x: torch.Tensor) -> list[slice]:
        if self._fragments and x is self._x and x._version == self._known_version:
            return [each for fragment in self._fragments.values() for each in fragment.ranges]
        return [slice(0, x.shape[1])]


class SiteProcesses:
    """The collectives among the processes of one site. All processes must make the same calls, from the loop's thread.

    Attributes:
        world: the site's processes; None if there is only one.
        shards: set under FSDP. All processes then run the strategy, and need no copy of the leader's weights.
        changes: tracks what the strategy writes in the leader, if the model is whole.
    """

    def __init__(self) -> None:
        several = dist.is_initialized() and dist.get_world_size() > 1
        if several:
            prepare_gloo()
        self.world = TorchWorld(timeout=WAIT_FOR_THE_LEADER) if several else None
        self.shards: ShardGroup | None = None
        self.changes = _Changes()
        self._lane: World = StackedWorld(1) if self.world is None else self.world.lane("site")

    def in_strategy_processes(self, act: Callable[[], Any]) -> Any:
        """Calls ``act`` in the processes that run the strategy: all under FSDP, else the leader. All raise its UserError."""
        return act() if self.shards is not None else self.from_leader(act)

    def from_leader(self, act: Callable[[], Any]) -> Any:
        """Calls ``act`` in the leader, and returns its result in all processes. If it raises a UserError, all do."""
        if self.shards is not None:
            return self.shards.from_leader(act)
        return act() if self.world is None else run_and_share(self._lane, act, acts=self._lane.rank == 0)

    def broadcast_numbers(self, *numbers: int) -> list[int]:
        return self._lane.broadcast(torch.tensor([numbers], device="cpu"))[0].tolist()

    def broadcast_weights(self, attached: Attachment) -> None:
        """Broadcasts the weights that the strategy has changed in the leader since the last call: often a single fragment."""
        if (world := self.world) is None or self.shards is not None:
            return

        def in_place() -> torch.Tensor:
            x = attached.strategy.x
            own = [bound for each in self.changes.ranges(x) for bound in (each.start, each.stop)]
            [count] = self.broadcast_numbers(len(own))
            bounds = self.broadcast_numbers(*(own if world.rank == 0 else [0] * count))
            for start, stop in zip(bounds[::2], bounds[1::2], strict=True):
                for piece in x[:, start:stop].split(SENT_ENTRIES, dim=1):
                    piece.copy_(world.broadcast(piece))
            return x

        attached.overwrite_weights(in_place)
        self.changes.begin(attached.strategy.x)

    def broadcast_unsharded(self, tensors: Mapping[str, torch.Tensor], what: str) -> None:
        if self.world is not None:
            make_equal({name: each for name, each in tensors.items() if not is_sharded(each)}, self.world, what=what)

    def broadcast_momenta(self, attached: Attachment) -> None:
        """Broadcasts Muon's momenta, because a strategy may change them."""
        optimizer = attached.optimizer
        if self.world is None or self.shards is not None or not isinstance(optimizer, Muon):
            return
        states = [optimizer.state[parameter] for group in optimizer.param_groups for parameter in group["params"]]
        for momentum in (state[key] for state in states for key in sorted(state) if key.startswith("momentum")):
            momentum.copy_(self.world.broadcast(momentum[None])[0])


@contextmanager
def gathered_in_leader(tensors: Mapping[str, Tensor], is_leader: bool) -> Iterator[dict[str, Tensor]]:
    """Yields the tensors, gathered in the leader's host memory. At the end, it scatters the leader's values to the shards."""
    sharded: dict[str, Any] = {name: each for name, each in tensors.items() if is_sharded(each)}
    wholes = dict(tensors)
    for name, each in sharded.items():
        whole = gathered(each)
        if is_leader:
            wholes[name] = whole.cpu()
    yield wholes
    for name, each in sharded.items():
        _scatter(wholes[name] if is_leader else None, each)


def _scatter(whole: Tensor | None, sharded: Any) -> None:
    from torch.distributed.tensor import distribute_tensor  # takes a second

    whole = torch.empty(sharded.shape, dtype=sharded.dtype, device=sharded.device) if whole is None else whole.to(sharded.device)
    shard_of(sharded).copy_(shard_of(distribute_tensor(whole, sharded.device_mesh, sharded.placements)))
