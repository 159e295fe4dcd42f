"""The processes of one site. The first takes part in the run, and tells the others what comes of it."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from disttrain.driver.attachment import Attachment
from disttrain.driver.sharded.crew import WAIT_FOR_THE_FIRST, Crew
from disttrain.driver.sharded.engines import OF_A_FRAGMENT
from disttrain.optim import Muon
from disttrain.parameters import is_sharded
from disttrain.process.rendezvous import prepare_gloo
from disttrain.strategies.base import Strategy
from disttrain.strategies.local_updates.diloco import DiLoCo
from disttrain.strategies.local_updates.fragments import Fragment
from disttrain.strategies.local_updates.thin_link import ThinLink
from disttrain.training.meeting import told_alike
from disttrain.worlds import StackedWorld, TorchWorld, World
from disttrain.worlds.same_start import make_equal
from disttrain.wrapping import wrap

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


class _Changes:
    """Tells where a strategy has written into its vector. Only a write that belongs to a fragment narrows that down."""

    def __init__(self) -> None:
        self._x: torch.Tensor | None = None
        self._is_watching = False
        self._fragments: dict[int, Fragment] = {}
        self._known_version = 0

    def begin(self, strategy: Strategy) -> None:
        """Forgets all changes so far."""
        if not self._is_watching and isinstance(strategy, ThinLink | DiLoCo):
            self._is_watching = True
            for name in OF_A_FRAGMENT:
                if hasattr(strategy, name):
                    wrap(strategy, name, partial(self._note, strategy))
        self._x, self._known_version = strategy.x, strategy.x._version
        self._fragments.clear()

    def _note(self, strategy: Strategy, method: Callable[..., Any], fragment: Fragment, *more: Any) -> Any:
        before = strategy.x._version
        is_known = before == self._known_version
        result = method(fragment, *more)
        if strategy.x._version != before:
            self._fragments[fragment.number] = fragment
        if is_known:
            self._known_version = strategy.x._version
        return result

    def ranges(self, strategy: Strategy) -> list[slice]:
        if self._fragments and strategy.x is self._x and strategy.x._version == self._known_version:
            return [each for fragment in self._fragments.values() for each in fragment.ranges]
        return [slice(0, strategy.x.shape[1])]


class SiteProcesses:
    """All of them must make the same calls.

    Attributes:
        world: None if there is only one.
        crew: set under FSDP, once all have begun. They then share the first one's work, and need no copy of its results.
    """

    def __init__(self) -> None:
        several = dist.is_initialized() and dist.get_world_size() > 1
        if several:
            prepare_gloo()
        self.world = TorchWorld(timeout=WAIT_FOR_THE_FIRST) if several else None
        self.crew: Crew | None = None
        self._changes = _Changes()
        self._lane: World = StackedWorld(1) if self.world is None else self.world.lane("site")

    def lead(self, act: Callable[[], None]) -> None:
        """Calls ``act`` in the first process. Only a crew waits for it."""
        if self.crew is not None:
            self.crew.lead(act)
        elif self._lane.rank == 0:
            act()

    def ask_the_first(self, act: Callable[[], Any]) -> Any:
        """Calls ``act`` in the first process, and returns its result in all. If it raises a UserError, all do."""
        if self.crew is not None:
            return self.crew.agreed(self.crew.lead(act))
        return act() if self.world is None else told_alike(self._lane, act, acts=self._lane.rank == 0)

    def firsts(self, *numbers: int) -> list[int]:
        return self._lane.broadcast(torch.tensor([numbers], device="cpu"))[0].tolist()

    def hand_on_weights(self, attached: Attachment) -> None:
        """Copies what the strategy has changed in the first process since the last call: often a single fragment."""
        if (world := self.world) is None or self.crew is not None:
            return

        def in_place() -> torch.Tensor:
            x = attached.strategy.x
            own = [bound for each in self._changes.ranges(attached.strategy) for bound in (each.start, each.stop)]
            [count] = self.firsts(len(own))
            bounds = self.firsts(*(own if world.rank == 0 else [0] * count))
            for start, stop in zip(bounds[::2], bounds[1::2], strict=True):
                for piece in x[:, start:stop].split(SENT_ENTRIES, dim=1):
                    piece.copy_(world.broadcast(piece))
            return x

        attached.take(in_place)
        self._changes.begin(attached.strategy)

    def hand_on_unsharded(self, tensors: Mapping[str, torch.Tensor], what: str) -> None:
        if self.world is not None:
            make_equal({name: each for name, each in tensors.items() if not is_sharded(each)}, self.world, what=what)

    def hand_on_momenta(self, attached: Attachment) -> None:
        """Copies the optimizer's states that a strategy may change."""
        optimizer = attached.optimizer
        if self.world is None or self.crew is not None or not isinstance(optimizer, Muon):
            return
        states = [optimizer.state[parameter] for group in optimizer.param_groups for parameter in group["params"]]
        for momentum in (state[key] for state in states for key in sorted(state) if key.startswith("momentum")):
            momentum.copy_(self.world.broadcast(momentum[None])[0])
