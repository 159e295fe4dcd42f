"""Starts a strategy on a model that ``fully_shard`` has divided, in a run without ``join``.

Each device mesh is one worker, and so is each replica of a hybrid mesh.
"""

import socket
from collections.abc import Sequence
from contextlib import suppress

from torch import nn
from torch.optim import Optimizer

from disttrain.core.dtensors import reshard
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.log import logger
from disttrain.core.parameters import exchange_device
from disttrain.driver.accounts import Account
from disttrain.driver.attachment import Attachment
from disttrain.driver.sharded.routing import route_for_one_mesh
from disttrain.integrations.request import Request
from disttrain.integrations.shard_groups import PlainFSDP, ShardedStarter, check_sharded, part_of
from disttrain.routes.base import RouteSetup
from disttrain.routes.fsdp2.model import mesh_of, refuse_other_parallelism
from disttrain.routes.handshake import handshake_for_attach
from disttrain.routes.hybrid.route import meshes_of_all
from disttrain.strategies import DDPConfig, StrategyConfig
from disttrain.strategies.every_step import InGroupsConfig, keeps_a_full_shard
from disttrain.worlds import StackedWorld, TorchWorld
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.rendezvous import prepare_gloo
from disttrain.worlds.process.sharding import divide
from disttrain.worlds.shard_group import WAIT_FOR_THE_LEADER, ShardGroup
from disttrain.worlds.sharded_world import ShardedWorld

A_MESH_FOR_EACH = (
    "shard inside each host, by fully_shard(model, mesh=mesh) with "
    'mesh = init_device_mesh(device, (hosts, per_host), mesh_dim_names=("replicate", "shard"))'
)
TRAINERS_JOIN = "start a Trainer in each site, with join=LINE"


def refuse_one_mesh(config: StrategyConfig, num_processes: int, fix: str) -> None:
    """Raises a UserError if all processes share one model, and the strategy needs one on each host."""
    if num_processes > 1 and not isinstance(config, DDPConfig) and not keeps_a_full_shard(config):
        name = f"{config.name} with delay=1" if isinstance(config, InGroupsConfig) else config.name
        raise UserError(f"the model is sharded over all {num_processes} processes, and {name} needs a model on each host: {fix}. "
                        'To keep the mesh, use the strategy "quantized", or "ddp" for plain FSDP')  # fmt: skip


def refuse_several_models(config: StrategyConfig, is_hybrid: bool = True) -> None:
    """Raises a UserError unless a Trainer can treat its replicas as one model: on a hybrid mesh, and equal after every step."""
    if not is_hybrid:
        raise UserError(f"a Trainer's checkpoints and logs know only one sharded model: use a hybrid mesh, or {TRAINERS_JOIN}")
    if not config.build().replicated:
        raise UserError(f"a Trainer's checkpoints and logs know only one sharded model, and under {config.name} each host has "
                        f"its own: use quantized, or {TRAINERS_JOIN}")  # fmt: skip


def begin_on_meshes(module: nn.Module, optimizers: Sequence[Optimizer], request: Request, in_a_trainer: bool) -> Account:
    """Groups the processes by mesh, and starts the strategy. All processes must call it.

    The last of ``optimizers`` steps, and the others wrap it.
    """
    refuse_other_parallelism(module)
    prepare_gloo()
    reshard(module)
    everybody = TorchWorld(device=exchange_device(next(module.parameters()).device))
    meshes = meshes_of_all(everybody, module, request.seed)
    config = request.strategy
    is_one_worker = len(set(meshes)) == 1
    if is_one_worker:
        if in_a_trainer:
            fix = f"use a hybrid mesh, or {TRAINERS_JOIN}"
        else:
            fix = f"{A_MESH_FOR_EACH}; or start each site by itself, with join=LINE"
        refuse_one_mesh(config, everybody.size, fix)
        handshake_for_attach(everybody, optimizers[-1], config, request.steps, request.seed)
    elif in_a_trainer:
        refuse_several_models(config, is_hybrid=mesh_of(module).size() == everybody.size)
    if config.buffers == "recalibrate":
        raise UserError("buffers=recalibrate needs whole models, and this one is sharded: use average")
    # groups.leaders is None in a process that is no leader, and groups.peers is None if the shard groups differ in size.
    groups = divide(everybody, meshes, WAIT_FOR_THE_LEADER)
    shard_group = ShardGroup(groups.shard_group)
    if is_one_worker:
        return _begin_plain(module, optimizers, request, ShardedWorld(shard_group, StackedWorld(1), everybody.device))
    part = part_of(module, optimizers[-1], request, shard_group, has_peers=groups.peers is not None)
    assert part is not None
    world = ShardedWorld(shard_group, groups.leaders, everybody.device, groups.peers)
    return Account(ShardedStarter(world, module, request, part).start(optimizers), config.name)


def _begin_plain(module: nn.Module, optimizers: Sequence[Optimizer], request: Request, world: ShardedWorld) -> Account:
    """Starts a run with one worker, whose processes exchange by FSDP's collectives or by a strategy's in their place."""
    *wrappers, optimizer = optimizers
    strategy = DDPConfig(buffers=request.strategy.buffers).build()
    strategy.context.may_average_gradients = False
    with users_mistakes():
        weights = PlainFSDP.alone(module, strategy, world)
    check_sharded(module, optimizer, request)
    weights.merge_buffers(may_average=False)
    route = route_for_one_mesh(
        weights, RouteSetup(request.strategy, world.traffic, request.seed), _spans_hosts(world.shard_group)
    )
    attached = Attachment(weights, route)
    attached.register_optimizer(optimizer, sees_overflow=False, wrappers=wrappers)
    if not route.replaces_collectives:
        size = world.shard_group.size
        logger.info(f"plain FSDP on {size} processes" if size > 1 else "one process: it trains without a strategy")
    return Account(attached, request.strategy.name)


def _spans_hosts(shard_group: ShardGroup) -> bool:
    """Returns whether a shard group has several hosts. It asks the launcher too, because containers may have equal host names."""
    is_elsewhere = shard_group.from_leader(socket.gethostname) != socket.gethostname()
    with suppress(UserError):  # a script may have another launcher than torchrun
        is_elsewhere |= not RankInfo.from_environment().one_host
    return shard_group.any(is_elsewhere)
