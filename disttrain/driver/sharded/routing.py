"""Begins a strategy in one process of a sharded site, and chooses the route by which its gradients reach the other sites.

A *site* is the processes that share one copy of the model under FSDP, usually a host. It counts as one worker. If all sites have
equally many processes, a process's *peers* are those with its rank in the other sites.

Each process runs the strategy on its *part* of the model. There are three cases:

- The part is ``OwnShards``: the shards that FSDP has given the process. It averages their gradients with its peers.
- The part is a ``ShardedPart``: copies of some whole parameters, of which the process is the *shard owner*. Strategies with
  rounds need these. So do sites without peers, whose first process, the *leader*, *relays* the messages of all.
- A strategy such as ``auto`` makes rounds on a ``ShardedPart``, and leaves the gradients of ``OwnShards`` to another strategy,
  its *delegate*. It may change its delegate after any step.

The driver goes on in two subclasses: `stepping.py` adds the step, and `attachment.py` evaluating, ending and saving.
"""

from contextlib import ExitStack

import torch
from torch import Tensor, nn

from disttrain.driver.routes.in_step import StepGradients
from disttrain.driver.routes.late_sending import LateSending
from disttrain.driver.sharded.base import ShardedBase
from disttrain.driver.sharded.own_shards import OwnShards
from disttrain.driver.sharded.part import ShardedPart
from disttrain.driver.sharded.shard_gradients import BackwardGradients, ShardGradients
from disttrain.driver.sharded.trial_steps import ShardedTrialSteps, TrialStepsOfShards
from disttrain.strategies.anywhere import world_for
from disttrain.strategies.base import Strategy
from disttrain.strategies.delayed import Delayed
from disttrain.strategies.roles import DelegatesGradients, Shards
from disttrain.worlds.messages import Floats, Message
from disttrain.worlds.shards import own_gradient
from disttrain.worlds.site_world import SiteWorld

RELAY = "all gradients pass the memory of this host's first process, which is as slow as a link of about 1 Gbit/s"
RELAYED_BETWEEN_HOSTS = (
    f"note: the hosts have unequal numbers of processes, so {RELAY}. On a faster link, give all the same number"
)


class ShardedRouting(ShardedBase):
    """Begins a ``strategy`` on this process's ``part`` of a module, and hooks it to the gradients.

    Most methods run collectives inside the site. So all of its processes must make the same calls, from the loop's thread.

    From the base classes come ``_model``, which reads and writes the shards; ``_site``, the group of the site's processes; and
    ``_ends``, an ExitStack that ``detach()`` closes. ``_trials`` and ``_late_sending`` are the hooks of ``delay: 1``, or None.
    """

    _note_on_the_relay = RELAYED_BETWEEN_HOSTS

    def __init__(self, module: nn.Module, strategy: Strategy, part: ShardedPart | OwnShards, world: SiteWorld, seed: int) -> None:
        part.show_to(world)
        strategy.context.parameters_outside_vector = part.model.trained
        strategy.context.weights_have_16_bits = part.x.element_size() == 2
        self._own_shards = part if isinstance(part, OwnShards) else None  # None if no strategy works on FSDP's own shards
        if isinstance(strategy, DelegatesGradients) and world.peers is not None:
            self._own_shards = OwnShards(module, world.site, part.model)
            strategy.shards = Shards(self._own_shards.x, self._own_shards.layout, world.with_part(self._own_shards))
        strategy.begin(part.x, part.layout, world_for(strategy, world), seed)
        super().__init__(module, strategy, part.model, world)
        self._part = part
        self._exchanger: StepGradients | None = None  # None while no gradients are exchanged between sites
        self._shard_strategy: Strategy | None = None  # the strategy that gets the gradients of this process's own shards now
        self._gradient_hooks = self._ends.enter_context(ExitStack())
        if isinstance(part, OwnShards):
            self._hand_gradients_to(strategy)
        elif self._own_shards is None and strategy.reduces_gradients:
            self._exchanger = _RelayedGradients(strategy, part)
        leader_relays = world.peers is None and world.site.size > 1
        if self._exchanger is not None and leader_relays and world.has_others:
            strategy.context.notify(self._note_on_the_relay)

    def _hand_gradients_to(self, strategy: Strategy | None) -> None:
        """Sends the gradients of this process's shards through ``strategy`` from now on; with None, they are not sent.

        The previous strategy's hooks are removed. Under a delay, :meth:`_follow_the_choice` adds new ones for trial steps.
        """
        assert self._own_shards is not None
        self._gradient_hooks.close()
        self._shard_strategy = strategy
        self._exchanger = None
        self._trials = None
        self._late_sending = None
        if isinstance(strategy, Delayed):
            self._exchanger = ShardGradients(strategy, self._own_shards, self.norm)
        elif strategy is not None:
            self._exchanger = self._new_backward_exchanger(BackwardGradients, strategy, self._own_shards)

    def _follow_the_choice(self) -> None:
        """Moves the gradient hooks to the strategy's present delegate, which may change after any step."""
        if isinstance(self.strategy, DelegatesGradients) and self._own_shards is not None:
            delegate = self.strategy.delegate if self.strategy.gradients_due else None
            if delegate is not self._shard_strategy:
                self._hand_gradients_to(delegate)
        super()._follow_the_choice()

    def _new_backward_exchanger(self, kind: type[BackwardGradients], strategy: Strategy, part: OwnShards) -> BackwardGradients:
        """Returns an exchanger of this ``kind``, which sends the gradients during a step's last backward pass."""

        def passes() -> int:
            """Returns the step's number of passes during its last one, and 0 during the earlier ones."""
            is_last_pass = self.completes and not self.accumulates()
            return self.passes if is_last_pass else 0

        return kind(self.module, strategy, part, self.norm, passes, self._before_sending, self._gradient_hooks)

    @property
    def _gradients(self) -> StepGradients | None:
        """The object whose ``reduce`` the optimizer's pre-hook calls, to make or complete the step's exchange."""
        return self._exchanger

    @property
    def sends_in_backward(self) -> bool:
        return isinstance(self._exchanger, BackwardGradients)

    @property
    def _owned_part(self) -> ShardedPart:
        """The part, in a site whose processes own whole parameters."""
        assert isinstance(self._part, ShardedPart)
        return self._part

    def _new_trial_steps(self) -> TrialStepsOfShards:
        if self._shard_strategy is not None:
            return TrialStepsOfShards(self.module, self._shard_strategy, self._model, self._gradient_hooks)
        return ShardedTrialSteps(self.module, self.strategy, self._owned_part, self._ends)

    def _new_late_sending(self) -> LateSending:
        """Returns hooks that follow a pass's progress by each FSDP block's forward, and by one gradient of each block."""
        assert self._own_shards is not None, "a leader that relays uses no nccl"
        last_in_block = {block: self._model.trained[name] for name, block in self._own_shards.blocks.items()}
        trained = [parameter for parameter in last_in_block.values() if parameter.requires_grad]
        return LateSending(self.strategy, list(last_in_block), trained, self._gradient_hooks)

    def _before_sending(self) -> None:
        """Runs when a backward pass begins that may exchange the next step's gradients. Subclasses make their checks here."""


class _RelayedGradients(StepGradients):
    """Moves the gradients, which FSDP has averaged inside the site, to their shard owners for the exchange, and back.

    In each step, the base class calls ``_read``, ``_reduce_`` and ``_write`` with a flat vector of the owned gradients.
    """

    def __init__(self, strategy: Strategy, part: ShardedPart) -> None:
        super().__init__(strategy, part.model.trained)
        self._part = part
        self._lane = strategy.world.lane("gradients", in_step=True) if strategy.gradients is None else None

    def _reduce_(self, vector: Tensor) -> None:
        if self._lane is None:
            super()._reduce_(vector)
        else:  # the strategy has no reduction of its own and expects DDP's plain mean, but there is no DDP here
            vector.copy_(self._lane.exchange_update(Message(vector, Floats())).rows)

    def _gradient_shards(self) -> dict[str, Tensor]:
        for parameter in self._parameters.values():
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        return {name: own_gradient(parameter) for name, parameter in self._parameters.items()}

    def _read(self, vector: Tensor) -> None:
        self._part.model.read(self._part.division.pieces, vector, self._gradient_shards())

    def _write(self, vector: Tensor) -> None:
        self._part.model.write(self._part.division.pieces, vector, self._gradient_shards())
