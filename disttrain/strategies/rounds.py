"""The base class of local updates and gossip. It counts the steps, and puts the workers into groups.

A *round* is ``period`` optimizer steps, after which workers start an exchange. That runs on a lane, until the training loop takes
its result. The *anchor* is the model that all workers have in common, and a worker's *delta* is its change of that model in a
round: DiLoCo's pseudo-gradient. The mean delta *lands* when it is applied, maybe steps later. A *fragment* is a part of the model
with rounds of its own.
"""

from collections.abc import Mapping, Sequence
from functools import cached_property
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.optim import Optimizer

from disttrain.core.parameters import Layout
from disttrain.core.versions import EARLIER_DEFAULTS, migration
from disttrain.strategies.base import Strategy, StrategyConfig
from disttrain.strategies.in_groups import KEEPS_ITS_RANKS
from disttrain.strategies.pending import Pending
from disttrain.strategies.roles import HasArrangement, Rounds, rounds_of
from disttrain.worlds.host_world import HostWorld
from disttrain.worlds.hosts import order_in, stored_order
from disttrain.worlds.world import InFlight, Lane, World


class InRounds(HasArrangement, Rounds, Strategy):
    """The base of strategies with rounds, whose workers do not wait for all others in every step. It counts the steps.

    Losses and stop requests are averaged in the background, on a lane of their own.

    :meth:`begin` runs again when more parameters are trained, or a checkpoint has other groups. Only its first call chooses the
    groups.

    Attributes:
        groups: the world of the groups, each of which trains as one worker; None if every worker trains alone. If the config
            leaves ``group_size`` open, the groups are the hosts.
    """

    groups: HostWorld | None = None
    _has_begun = False
    _has_earlier_defaults = False

    lockstep = True

    def begin(self, x: Tensor, layout: Layout, world: World, seed: int = 0) -> None:
        super().begin(x, layout, world, seed)
        self._status_lane = world.lane("facts")
        self._steps = torch.zeros(1, 1, dtype=torch.int64, device="cpu")  # a tensor, so that subclasses can save it as state
        if self._is_group_size_open and not self._has_begun:
            self._choose_group_size(world)
        # An optimizer that is sharded inside a group could not follow a checkpoint into other groups.
        if getattr(self.config, "inner", "ddp") == "ddp" and not self._has_begun:
            self.rank_order = world.hosts.ranks_in_turn(self.group_size)
        self._has_begun = True
        self._make_groups(world)

    def register_optimizer(self, optimizer: Optimizer) -> None:
        self._followed[optimizer] = None

    @cached_property
    def _followed(self) -> WeakKeyDictionary[Optimizer, None]:
        """The registered optimizers, in their order. One that the script has dropped is not kept alive."""
        return WeakKeyDictionary()

    def begin_anew(self, config: StrategyConfig) -> None:
        """Begins again at the present parameters, with other settings. The groups and the optimizers stay."""
        groups = self.group_size, self.averages_gradients
        type(self).__init__(self, config)
        self.group_size, self.averages_gradients = groups
        self.begin(self.x, self.layout, self.world, self.seed)
        for optimizer in list(self._followed):
            self.register_optimizer(optimizer)

    # --- groups ------------------------------------------------------------------------------------------------------

    def _choose_group_size(self, world: World) -> None:
        """Makes each host a group, if the driver can average its workers' gradients."""
        may_group = self.context.may_average_gradients and not self.context.has_sparse_gradients
        self.group_size = world.hosts.group_size_in_turn if may_group else 1
        if self.group_size > 1:
            self.averages_gradients = True

    def _make_groups(self, world: World) -> None:
        if self.group_size == 1:
            self.groups = None
        elif self.groups is None or (self.groups.group_size, self.groups.order) != (self.group_size, self.rank_order):
            self.groups = HostWorld(world, self.group_size, self.rank_order)

    @property
    def _is_group_size_open(self) -> bool:
        """Whether the user has left ``group_size`` to the run. A config without that setting has no groups."""
        return getattr(self.config, "group_size", 1) is None

    @property
    def has_parts(self) -> bool:
        """Whether there are groups, of which each worker has the whole model and sends a part."""
        return self.groups is not None

    @property
    def equal_workers(self) -> int:
        return 1 if self.rank_order else self.group_size

    @property
    def gradient_lanes(self) -> Sequence[Lane]:
        """The lanes on which the driver averages gradients: one for each group with a worker in this process."""
        return () if self.groups is None else self.groups.inside

    @property
    def arrangement(self) -> dict[str, int]:
        """The choices that a checkpoint stores for :meth:`rearrange`.

        ``by_parts`` marks a state that is divided among a group's workers. The driver converts older states, which lack it.
        """
        earlier = {EARLIER_DEFAULTS: 1} if self._has_earlier_defaults else {}
        return {"group_size": self.group_size, "by_parts": 1} | stored_order(self.rank_order) | earlier

    def rearrange(self, saved: Mapping[str, int]) -> None:
        if saved.get(EARLIER_DEFAULTS) and not self._has_earlier_defaults:
            self._has_earlier_defaults = True
            migration("earlier_defaults").go_back_to_them(self)
        self._regroup(saved)

    def _regroup(self, saved: Mapping[str, int]) -> None:
        """Restores the saved groups if the number of workers is the same, and this run is set up to average gradients."""
        size = saved.get("group_size", 1)
        num_workers = self.world.size
        has_same_workers = saved.get("workers", num_workers) == num_workers
        order = order_in(saved)
        may_have_its_size = self._is_group_size_open or size == self.group_size
        if (size, order) == (self.group_size, self.rank_order) or not (may_have_its_size and has_same_workers):
            return
        if not self.averages_gradients:
            self.context.notify(f"note: the checkpoint has groups of {size} workers; from now on, each trains by itself")
            return
        keeps_its_size = f"note: strategy.group_size stays {size}, as in the checkpoint; a new run uses {self.group_size}"
        self.context.notify(KEEPS_ITS_RANKS if size == self.group_size else keeps_its_size)
        self.group_size = size
        self.rank_order = order
        self.begin(self.x, self.layout, self.world, self.seed)

    # --- rounds ------------------------------------------------------------------------------------------------------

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

    def forget(self, pending: Pending) -> None:
        """Forgets pending exchanges, because other weights were loaded.

        A script may load them on one worker alone. In a group, applying a result is a collective, so that worker keeps zeros to
        apply, or the others would hang.
        """
        if self.has_parts:
            pending.zero_results()
        else:
            pending.discard()

    def widen(self, x: Tensor, layout: Layout) -> None:
        """Keeps the count of steps when more parameters are trained, although :meth:`begin` runs again."""
        steps = self._steps
        super().widen(x, layout)
        self._steps = steps

    @property
    def exchange_due(self) -> bool:
        return (self.steps + 1) % self.period == 0

    @property
    def agrees_late(self) -> bool:
        """Tells the driver to use :meth:`agree_later`, because a blocking mean would make workers wait inside a round."""
        return True

    def agree_later(self, values: Tensor) -> InFlight:
        """Starts to average a few numbers, such as losses and stop requests."""
        return self._status_lane.start(self._status_lane.mean, values)


def equal_workers(strategy: Strategy) -> int:
    """Returns :attr:`Rounds.equal_workers` of any strategy that is not replicated."""
    return rounds_of(strategy).equal_workers
