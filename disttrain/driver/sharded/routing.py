"""Adds to the route of a sharded model what needs the optimizer's step.

If all shard groups have equally many processes, each process has peers in the other groups. It then sends them the gradients of
its own shards: during backward by `routes/hybrid/`, or a step late. Otherwise the shard group's first process relays all
gradients, in the step. Under rounds, no gradients are sent.
"""

from contextlib import ExitStack

import torch
from torch import Tensor, nn

from disttrain.core.log import logger
from disttrain.driver.in_step.chosen import ChosenRoute
from disttrain.driver.in_step.delayed import DelayedRoute
from disttrain.driver.in_step.route import StepRoute
from disttrain.driver.sharded.part import ShardedPart
from disttrain.driver.sharded.trial_steps import ShardedTrialSteps, TrialStepsOfShards
from disttrain.driver.sharded.weights import ShardedWeights
from disttrain.routes.base import Route, RouteSetup
from disttrain.routes.choice import route_for
from disttrain.routes.fsdp2.counting import CountedCollectives
from disttrain.routes.hybrid.in_backward import HybridRoute
from disttrain.routes.hybrid.own_shards import OwnShards
from disttrain.routes.hybrid.proof import ReductionProof
from disttrain.routes.hybrid.route import ReplicasApart
from disttrain.routes.step_gradients import ShardGradients, StepGradients
from disttrain.strategies.base import Strategy
from disttrain.strategies.every_step import InGroupsConfig
from disttrain.strategies.roles import DelegatesGradients, delays_gradients
from disttrain.worlds.messages import Floats, Message
from disttrain.worlds.sharded_world import ShardedWorld
from disttrain.worlds.shards import own_gradient

RELAY = "all gradients pass the memory of this host's first process, which is as slow as a link of about 1 Gbit/s"
RELAYED_BETWEEN_HOSTS = (
    f"note: the hosts have unequal numbers of processes, so {RELAY}. On a faster link, give all the same number"
)
RELAYED_TO_A_HUB = f"note: the run is elastic, so {RELAY}. On a faster link, start it by torchrun on equal hosts"


def route_for_shards(
    module: nn.Module, strategy: Strategy, part: ShardedPart | OwnShards, world: ShardedWorld, undo: ExitStack
) -> Route:
    """Returns the route for a strategy that has begun on ``part``. All processes must call it. Closing ``undo`` closes it."""
    hybrid = route_for(module, RouteSetup.of(strategy))
    undo.callback(hybrid.close)
    if not isinstance(hybrid, ReplicasApart):
        return hybrid
    shards = hybrid.shards

    def route_to(receiver: Strategy, undo: ExitStack) -> Route:
        assert shards is not None
        if not delays_gradients(receiver):
            return HybridRoute(module, receiver, shards, hybrid.proof, undo)
        trials = TrialStepsOfShards(module, receiver, shards.model, undo)
        # A pass's progress shows in each FSDP module's forward, and in one of its gradients.
        last_in_module = {fsdp_module: shards.model.trained[name] for name, fsdp_module in shards.fsdp_modules.items()}
        in_step = _ShardsInTheStep(receiver, shards, hybrid.proof)
        return DelayedRoute(strategy, in_step, trials, list(last_in_module), list(last_in_module.values()), undo)

    route: Route = hybrid
    if shards is not None and isinstance(strategy, DelegatesGradients):
        route = ChosenRoute(hybrid, lambda: strategy.delegate if strategy.gradients_due else None, route_to, undo)
    elif shards is not None:
        route = route_to(strategy, undo)
    elif strategy.reduces_gradients:
        assert isinstance(part, ShardedPart)
        route = _relayed_route(module, strategy, part, world, undo)
    route.baseline = hybrid.baseline
    return route


def route_for_one_mesh(weights: ShardedWeights, setup: RouteSetup, spans_hosts: bool) -> Route:
    """Returns the route of a run whose processes all share one model, and says what it does. It ends with the ``weights``.

    All processes must call it. Under ``ddp``, FSDP's collectives stay, and are only counted.
    """
    if isinstance(setup.config, InGroupsConfig) and weights.shard_group.size > 1:
        route = route_for(weights.module, setup)
        weights.undo.callback(route.close)
        if route.replaces_collectives:
            logger.info(f"{setup.config.name}: {route.description}")
            return route
        logger.warning(route.description)
    return CountedCollectives(weights.module, weights.world) if spans_hosts else Route(weights.world)


class _ShardsInTheStep(StepRoute):
    """Swaps the gradients of a process's own shards for the previous step's means, as a delay needs it."""

    def __init__(self, strategy: Strategy, shards: OwnShards, proof: ReductionProof | None) -> None:
        super().__init__(strategy, ShardGradients(strategy, lambda: shards.model.trained))
        self._proof = proof

    def _exchange(self, has_gradients: bool) -> Tensor:
        assert self._loop is not None
        if self._proof is not None:
            self._proof.run(self._strategy)
        self._swap(has_gradients)
        return self._loop.weights.norm(self._gradients.present())


def _relayed_route(module: nn.Module, strategy: Strategy, part: ShardedPart, world: ShardedWorld, undo: ExitStack) -> Route:
    if world.peers is None and world.shard_group.size > 1 and world.has_others:
        strategy.context.notify(RELAYED_TO_A_HUB if world.elastic else RELAYED_BETWEEN_HOSTS)
    in_step = _RelayedRoute(strategy, part)
    if not delays_gradients(strategy):
        return in_step
    # A leader that relays uses no nccl, so nothing has to follow a pass's progress.
    return DelayedRoute(strategy, in_step, ShardedTrialSteps(module, strategy, part, undo), [], [], undo)


class _RelayedRoute(StepRoute):
    """Moves the gradients, which FSDP has averaged inside the shard group, to their shard owners for the exchange, and back.

    In each step, the base class calls ``_read``, ``_reduce_`` and ``_write`` with a flat vector of the owned gradients.
    """

    def __init__(self, strategy: Strategy, part: ShardedPart) -> None:
        super().__init__(strategy, StepGradients(strategy, lambda: part.model.trained))
        self._part = part
        self._lane = strategy.world.lane("gradients", in_step=True) if strategy.gradients is None else None

    def _reduce_(self, vector: Tensor) -> None:
        if self._lane is None:
            super()._reduce_(vector)
        else:  # the strategy has no reduction of its own and expects DDP's plain mean, but there is no DDP here
            vector.copy_(self._lane.exchange_update(Message(vector, Floats())).rows)

    def _gradient_shards(self) -> dict[str, Tensor]:
        for parameter in self._gradients.parameters.values():
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
        return {name: own_gradient(parameter) for name, parameter in self._gradients.parameters.items()}

    def _read(self, vector: Tensor) -> None:
        self._part.to_owners(self._gradient_shards(), vector)

    def _write(self, vector: Tensor) -> None:
        self._part.to_shards(vector, self._gradient_shards())
