"""Does for a model under FSDP2 what ``comm_hook`` does under DDP: a strategy averages the gradients during backward.

The model needs a hybrid mesh. The strategy replaces the all-reduce between its replicas, and FSDP works inside each as before.
"""

import socket
from contextlib import ExitStack

import torch
import torch.distributed as dist
from torch import nn

from disttrain.core.admission import admit
from disttrain.core.dtensors import is_sharded, reshard, shard_of
from disttrain.core.errors import UserError, users_mistakes
from disttrain.core.parameters import exchange_device
from disttrain.driver.sharded.part import begin_on_a_part, part_for
from disttrain.driver.sharded.routing import route_for_shards
from disttrain.routes.fsdp2.model import mesh_of, own_row
from disttrain.routes.handshake import handshake_for_attach
from disttrain.strategies import StrategyConfig
from disttrain.strategies.base import Strategy
from disttrain.worlds import TorchWorld
from disttrain.worlds.process.rendezvous import prepare_gloo
from disttrain.worlds.process.sharding import divide
from disttrain.worlds.same_start import make_equal
from disttrain.worlds.shard_group import WAIT_FOR_THE_LEADER, ShardGroup
from disttrain.worlds.sharded_world import ShardedWorld

OTHER_MESH = (
    "FSDP has replicas of the model, and its mesh has further axes or only some of the processes, as with tensor or pipeline "
    "parallelism. disttrain cannot tell which of them average their gradients: shard over all of the data-parallel processes"
)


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


def hook_into_shards(module: nn.Module, config: StrategyConfig, undo: ExitStack) -> Strategy:
    """Lets a strategy average the replicas' gradients until ``undo`` is closed, and returns it. All processes must call this."""
    if not has_a_plain_hybrid_mesh(module):
        raise UserError(OTHER_MESH)
    admit(module, keeps_its_memory=True)
    prepare_gloo()
    everybody = TorchWorld(device=_device_of(module))
    groups = divide(everybody, meshes_of_all(everybody, module, seed=0), WAIT_FOR_THE_LEADER)
    world = ShardedWorld(ShardGroup(groups.shard_group), groups.leaders, everybody.device, groups.peers)
    world.once(lambda outer: handshake_for_attach(outer, None, config, steps=None, seed=0))
    with users_mistakes():
        part = part_for(module, config, world.shard_group, has_peers=True)
        strategy = config.build()
        strategy.context.find_unused_parameters = True  # FSDP allows them without being told
        begin_on_a_part(module, strategy, part, world)
    route = route_for_shards(module, strategy, part, world, undo)
    undo.callback(lambda: route)  # the parameters' hooks do not keep it alive
    return strategy


def _device_of(module: nn.Module) -> torch.device:
    return exchange_device(next(module.parameters()).device)


def meshes_of_all(everybody: TorchWorld, module: nn.Module, seed: int) -> list[tuple[int, ...]]:
    """Returns the ranks of each process's mesh.

    A process that has not sharded its model is in ``handshake_for_attach`` now. This exchange matches the first one there, with
    its keys ``host`` and ``seed``, so that this mistake raises an error and does not hang.
    """
    mesh = mesh_of(module)
    own = None if mesh is None else own_row(mesh)
    introductions = everybody.exchange_metadata({"host": socket.gethostname(), "seed": seed, "mesh": own})
    meshes = [process.get("mesh") for process in introductions]
    if None in meshes:
        raise UserError(f"process {meshes.index(None)} has a whole model, and others a sharded one: call fully_shard in all "
                        "processes. A mesh may have a single one")  # fmt: skip
    return [tuple(mesh or ()) for mesh in meshes]
