"""Begins the route for a sharded model that each host has whole. A strategy replaces the all-reduce between those replicas."""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace

import torch
import torch.distributed as dist
from torch import nn

from disttrain.core.admission import admit
from disttrain.core.dtensors import is_sharded, reshard, shard_of
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.parameters import exchange_device
from disttrain.routes.base import Route, RouteSetup, StrategyRoute
from disttrain.routes.fsdp2.model import mesh_of, own_row
from disttrain.routes.full_shard import route as full_shard
from disttrain.routes.handshake import handshake_for_attach
from disttrain.routes.hybrid.baseline import count_unattached_bytes
from disttrain.routes.hybrid.in_backward import HybridRoute
from disttrain.routes.hybrid.own_all_reduce import OwnAllReduce
from disttrain.routes.hybrid.own_shards import OwnShards, describe_the_shards, own_shards_of
from disttrain.routes.hybrid.proof import ReductionProof
from disttrain.routes.hybrid.replicas import ReplicaSwitch
from disttrain.routes.program_traffic import ranks_nearby
from disttrain.routes.refusals import refuse_compiled_autograd, refuse_other_accelerators, refuse_what_needs_an_optimizer
from disttrain.strategies.base import Strategy
from disttrain.strategies.every_step import DDP, InGroupsConfig
from disttrain.strategies.needs import SHARDED, refuse_unmet
from disttrain.strategies.roles import DelegatesGradients, delays_gradients
from disttrain.worlds import TorchWorld
from disttrain.worlds.hosts import Hosts
from disttrain.worlds.process.host_finding import find_hosts
from disttrain.worlds.process.rendezvous import prepare_gloo
from disttrain.worlds.process.sharding import divide
from disttrain.worlds.same_start import make_equal
from disttrain.worlds.shard_group import WAIT_FOR_THE_LEADER, ShardGroup
from disttrain.worlds.sharded_world import ShardedWorld

OTHER_MESH = (
    "FSDP has replicas of the model, and its mesh has further axes or only some of the processes, as with tensor or pipeline "
    "parallelism. disttrain cannot tell which of them average their gradients: shard over all of the data-parallel processes"
)


class ReplicasApart(StrategyRoute):
    """Only keeps FSDP from averaging between the hosts. It is for a driver, whose strategy sends in the step, or no gradients.

    Attributes:
        shards: those whose gradients go straight to the other hosts; None if none do.
        proof: exists if that takes the place of FSDP's own all-reduce.
    """

    def __init__(self, strategy: Strategy, shards: OwnShards | None, proof: ReductionProof | None, undo: ExitStack) -> None:
        super().__init__(strategy, undo)
        self.shards = shards
        self.proof = proof


def begin(module: nn.Module, setup: RouteSetup, undo: ExitStack) -> Route:
    """If scattered ranks have spread the rows of a program's mesh over the hosts, each row is a full shard.

    Most bytes between the hosts are then those inside the rows, so FSDP keeps its all-reduce between the replicas.
    """
    if setup.strategy is not None:
        return _begin_among_replicas(module, setup.strategy, undo)
    refuse_what_needs_an_optimizer(setup.config)
    if not has_a_plain_hybrid_mesh(module):
        raise UserError(OTHER_MESH)
    admit(module, keeps_its_memory=True)
    prepare_gloo()
    everybody = TorchWorld(device=_device_of(module))
    rows = meshes_of_all(everybody, module, setup.seed)
    hosts = everybody.hosts
    if hosts.are_scattered and _all_span_hosts(rows, hosts) and isinstance(setup.config, InGroupsConfig):
        copies = hosts.among(rows[everybody.rank]).copies
        route = full_shard.begin(module, replace(setup, copies=copies), undo)
        if route.baseline is not None:
            route.baseline.copies = copies
    else:
        route = _begin_among_replicas(module, _begin_strategy(module, setup, everybody, rows), undo)
    if hosts.are_scattered:
        route.nearby = ranks_nearby(everybody)
    return route


def _all_span_hosts(rows: Sequence[Sequence[int]], hosts: Hosts) -> bool:
    return all(len({hosts.numbers[rank] for rank in row}) > 1 for row in rows)


def _begin_among_replicas(module: nn.Module, strategy: Strategy, undo: ExitStack) -> Route:
    refuse_compiled_autograd()
    shards = own_shards_of(strategy)
    mesh = next(parameter for parameter in module.parameters() if parameter.requires_grad).device_mesh  # type: ignore[attr-defined]
    proof = None
    if mesh.ndim > 1 and mesh.size(0) > 1:
        switch = ReplicaSwitch(module, undo)
        switch.keep_apart()
        if shards is not None and mesh.size(0) == strategy.world.size:  # the route takes the place of exactly that all-reduce
            proof = ReductionProof(switch, strategy.world.traffic, undo)
    route = _route_for_shards(module, strategy, shards, proof, undo)
    route.baseline = count_unattached_bytes(module, undo)
    return route


def _route_for_shards(
    module: nn.Module, strategy: Strategy, shards: OwnShards | None, proof: ReductionProof | None, undo: ExitStack
) -> Route:
    if shards is None:
        return ReplicasApart(strategy, None, None, undo)
    if proof is not None and isinstance(strategy, DDP):
        return OwnAllReduce(module, strategy, shards, proof, undo)
    refuse_other_accelerators(next(module.parameters()).device)
    may_change = isinstance(strategy, DelegatesGradients)  # as `auto` does, which may send no gradients at all
    if proof is not None and not may_change:
        proof.switch.refuse_hooks()
    if may_change or delays_gradients(strategy):
        return ReplicasApart(strategy, shards, proof, undo)
    return HybridRoute(module, strategy, shards, proof, undo)


def _begin_strategy(module: nn.Module, setup: RouteSetup, everybody: TorchWorld, rows: Sequence[Sequence[int]]) -> Strategy:
    """Begins a strategy among the replicas of a hybrid mesh, for a program without a driver."""
    config = setup.config
    groups = divide(everybody, rows, WAIT_FOR_THE_LEADER, setup.traffic)
    world = ShardedWorld(ShardGroup(groups.shard_group), groups.leaders, everybody.device, groups.peers, setup.traffic)
    seed = world.once(lambda outer: handshake_for_attach(outer, None, config, steps=None, seed=setup.seed))
    with users_mistakes():
        refuse_unmet(config.needs(), SHARDED)
        shards = OwnShards(module, world.shard_group)
        strategy = config.build()
        strategy.context.find_unused_parameters = True  # FSDP allows them without being told
        shards.show_to(world)
        describe_the_shards(strategy, shards.model)
        strategy.begin(shards.x, shards.layout, world, seed)
    return strategy


def has_a_plain_hybrid_mesh(module: nn.Module) -> bool:
    """Returns whether a sharded module has a mesh of all processes with two axes."""
    reshard(module)
    mesh = mesh_of(module)
    return bool(mesh.size() == dist.get_world_size() and mesh.ndim == 2)


def start_replicas_alike(module: nn.Module) -> int:
    """Gives all replicas the first one's weights, and returns the bytes sent. A program may seed each process differently."""
    world = TorchWorld(mesh_of(module).get_group(0), device=_device_of(module))
    make_equal({name: shard_of(each) for name, each in module.named_parameters() if is_sharded(each)}, world, what="weights")
    return world.traffic.wire_bytes


def _device_of(module: nn.Module) -> torch.device:
    return exchange_device(next(module.parameters()).device)


def meshes_of_all(everybody: TorchWorld, module: nn.Module, seed: int) -> list[tuple[int, ...]]:
    """Returns the ranks of each process's mesh, and tells ``everybody`` its hosts.

    A process that has not sharded its model is in ``handshake_for_attach`` now. This exchange matches the first one there, with
    its keys ``host`` and ``seed``, so that this mistake raises an error and does not hang.
    """
    mesh = mesh_of(module)
    own = None if mesh is None else own_row(mesh)
    introductions = find_hosts(everybody, None, {"seed": seed, "mesh": own}, is_quiet=True)
    meshes = [process.get("mesh") for process in introductions]
    if None in meshes:
        raise UserError(f"process {meshes.index(None)} has a whole model, and others a sharded one: call fully_shard in all "
                        "processes. A mesh may have a single one")  # fmt: skip
    return [tuple(mesh or ()) for mesh in meshes]
