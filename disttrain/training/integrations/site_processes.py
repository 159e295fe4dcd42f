"""The processes of one site. The first takes part in the run, and tells the others what comes of it."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from disttrain.core.parameters import is_sharded
from disttrain.driver.attachment import Attachment
from disttrain.optim import Muon
from disttrain.strategies.local_updates.fragments import Fragment
from disttrain.training.worker.handshake import told_alike
from disttrain.worlds import StackedWorld, TorchWorld, World
from disttrain.worlds.model_part import ModelPart
from disttrain.worlds.process.rendezvous import prepare_gloo
from disttrain.worlds.same_start import make_equal
from disttrain.worlds.site_group import WAIT_FOR_THE_LEADER, ShardGroup

SENT_ENTRIES = 2**22
"""So many weights are copied at a time."""


class News(NamedTuple):
    """The numbers that a site's first process tells the others after a step."""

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
    """Tells where a strategy has written into its vector ``x``. Only a write that belongs to a fragment narrows that down."""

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
    """All of them must make the same calls.

    Attributes:
        world: None if there is only one.
        shards: set under FSDP. All processes then run the strategy, and need no copy of the first one's results.
        changes: the part of a first process with a whole model.
    """

    def __init__(self) -> None:
        several = dist.is_initialized() and dist.get_world_size() > 1
        if several:
            prepare_gloo()
        self.world = TorchWorld(timeout=WAIT_FOR_THE_LEADER) if several else None
        self.shards: ShardGroup | None = None
        self.changes = _Changes()
        self._lane: World = StackedWorld(1) if self.world is None else self.world.lane("site")

    def in_the_run(self, act: Callable[[], Any]) -> Any:
        """Calls ``act`` in the processes that run the strategy. The others wait for it, and raise its UserError too."""
        return act() if self.shards is not None else self.ask_the_first(act)

    def ask_the_first(self, act: Callable[[], Any]) -> Any:
        """Calls ``act`` in the first process, and returns its result in all. If it raises a UserError, all do."""
        if self.shards is not None:
            return self.shards.from_leader(act)
        return act() if self.world is None else told_alike(self._lane, act, acts=self._lane.rank == 0)

    def firsts(self, *numbers: int) -> list[int]:
        return self._lane.broadcast(torch.tensor([numbers], device="cpu"))[0].tolist()

    def hand_on_weights(self, attached: Attachment) -> None:
        """Copies what the strategy has changed in the first process since the last call: often a single fragment."""
        if (world := self.world) is None or self.shards is not None:
            return

        def in_place() -> torch.Tensor:
            x = attached.strategy.x
            own = [bound for each in self.changes.ranges(x) for bound in (each.start, each.stop)]
            [count] = self.firsts(len(own))
            bounds = self.firsts(*(own if world.rank == 0 else [0] * count))
            for start, stop in zip(bounds[::2], bounds[1::2], strict=True):
                for piece in x[:, start:stop].split(SENT_ENTRIES, dim=1):
                    piece.copy_(world.broadcast(piece))
            return x

        attached.take(in_place)
        self.changes.begin(attached.strategy.x)

    def hand_on_unsharded(self, tensors: Mapping[str, torch.Tensor], what: str) -> None:
        if self.world is not None:
            make_equal({name: each for name, each in tensors.items() if not is_sharded(each)}, self.world, what=what)

    def hand_on_momenta(self, attached: Attachment) -> None:
        """Copies the optimizer's states that a strategy may change."""
        optimizer = attached.optimizer
        if self.world is None or self.shards is not None or not isinstance(optimizer, Muon):
            return
        states = [optimizer.state[parameter] for group in optimizer.param_groups for parameter in group["params"]]
        for momentum in (state[key] for state in states for key in sorted(state) if key.startswith("momentum")):
            momentum.copy_(self.world.broadcast(momentum[None])[0])
