"""Chooses the route by which a shard group's gradients reach the other shard groups.

If all shard groups have equally many processes, each process has peers in the other groups. It then sends them the gradients of
its own shards, during backward or a step late. Otherwise the shard group's first process relays all gradients, in the step. Under
rounds, no gradients are sent.
"""

from contextlib import ExitStack

import torch
from torch import Tensor, nn

from disttrain.driver.in_step.chosen import ChosenRoute
from disttrain.driver.in_step.delayed import DelayedRoute
from disttrain.driver.in_step.route import StepRoute
from disttrain.driver.sharded.part import ShardedPart, own_shards_of
from disttrain.driver.sharded.trial_steps import ShardedTrialSteps, TrialStepsOfShards
from disttrain.routes.base import GradientRoute
from disttrain.routes.hybrid.own_all_reduce import OwnAllReduce
from disttrain.routes.hybrid.own_shards import OwnShards
from disttrain.routes.hybrid.proof import ReductionProof
from disttrain.routes.hybrid.replicas import ReplicaSwitch
from disttrain.routes.hybrid.route import FSDPRoute, ShardsInTheStep
from disttrain.routes.refusals import refuse_compiled_autograd, refuse_other_accelerators
from disttrain.strategies.base import Strategy
from disttrain.strategies.every_step import DDP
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
) -> GradientRoute:
    """Returns the route for a strategy that has begun on ``part``. Its hooks stay until ``undo`` is closed.

    On a hybrid mesh, this turns FSDP's all-reduce between the shard groups off. All processes must call it.
    """
    refuse_compiled_autograd()
    mesh = part.model.holders.mesh
    switch = None
    proof = None
    if mesh.ndim > 1 and mesh.size(0) > 1:
        switch = ReplicaSwitch(module, undo)
        switch.keep_apart()
    shards = own_shards_of(strategy, part)
    if shards is None:
        assert isinstance(part, ShardedPart)
        return _relayed_route(module, strategy, part, world, undo) if strategy.reduces_gradients else GradientRoute()
    if switch is not None and mesh.size(0) == world.size:  # the route takes the place of exactly that all-reduce
        proof = ReductionProof(switch, world.traffic, undo)
        if isinstance(strategy, DDP):
            return OwnAllReduce(module, strategy, shards, proof, undo)
    refuse_other_accelerators(next(module.parameters()).device)

    def route_to(receiver: Strategy, undo: ExitStack) -> GradientRoute:
        if not delays_gradients(receiver):
            return FSDPRoute(module, receiver, shards, proof, undo)
        trials = TrialStepsOfShards(module, receiver, shards.model, undo)
        # A pass's progress shows in each FSDP module's forward, and in one of its gradients.
        last_in_module = {fsdp_module: shards.model.trained[name] for name, fsdp_module in shards.fsdp_modules.items()}
        in_step = ShardsInTheStep(receiver, shards, proof)
        return DelayedRoute(strategy, in_step, trials, list(last_in_module), list(last_in_module.values()), undo)

    if isinstance(strategy, DelegatesGradients):
        return ChosenRoute(GradientRoute(), lambda: strategy.delegate if strategy.gradients_due else None, route_to, undo)
    if proof is not None:
        proof.switch.refuse_hooks()
    return route_to(strategy, undo)


def _relayed_route(
    module: nn.Module, strategy: Strategy, part: ShardedPart, world: ShardedWorld, undo: ExitStack
) -> GradientRoute:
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
        super().__init__(strategy, lambda: part.model.trained)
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
        self._part.model.read(self._part.division.slices, vector, self._gradient_shards())

    def _write(self, vector: Tensor) -> None:
        self._part.model.write(self._part.division.slices, vector, self._gradient_shards())
