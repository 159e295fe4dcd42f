"""Groups the processes of a run into workers, each of which shards one model by FSDP, and makes their device meshes.

Each worker's processes form a shard group. A process's *peers* are the processes with its local rank in the other workers. With
the shard groups [0, 1] and [2, 3], the leaders are 0 and 2, and the peer of 1 is 3.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from disttrain.worlds import TorchWorld
from disttrain.worlds.hosts import groups_in
from disttrain.worlds.process.network import listen_on
from disttrain.worlds.process.rank_info import RankInfo
from disttrain.worlds.process.rendezvous import launcher_rendezvous
from disttrain.worlds.process.waiting import LeadersWorld
from disttrain.worlds.process_groups import new_group, shared_group
from disttrain.worlds.sharded_world import ShardPeers
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.world import CPU


class WorkerGroups(NamedTuple):
    """One process's local rank in its worker."""

    shard_group: Any
    """The worker's processes, connected by gloo."""
    leaders: TorchWorld | None
    """The world of all workers' leaders; None in a process that is not a leader."""
    worker: int
    num_workers: int
    peers: ShardPeers | None
    """None unless the workers have equally many processes, and usually for a single worker."""


def divide(
    everybody: TorchWorld, workers: Sequence[Any], timeout: timedelta, traffic: Traffic | None = None, never_relays: bool = False
) -> WorkerGroups:
    """Groups the ranks that have equal entries in ``workers`` into one worker. All processes must call it.

    With ``never_relays``, each process of a single worker is its own only peer, so that no leader has to join their payloads.
    """
    members = [[rank for rank, each in enumerate(workers) if each == worker] for worker in dict.fromkeys(workers)]
    number = next(number for number, ranks in enumerate(members) if everybody.rank in ranks)
    local_rank = members[number].index(everybody.rank)
    shard_group = new_group(members[number], timeout)
    leaders = None
    if local_rank == 0:
        group = new_group([ranks[0] for ranks in members], everybody.timeout)
        leaders = LeadersWorld(group, everybody.timeout, traffic=traffic, device=everybody.device)
        leaders.processes = members
        leaders.ids = leaders.positions  # a worker's pace, weight and random numbers go by its number, not by its process's
    peers = None
    have_equal_sizes = len({len(ranks) for ranks in members}) == 1
    if (len(members) > 1 or never_relays) and have_equal_sizes:
        peers = ShardPeers(everybody, [ranks[local_rank] for ranks in members])
    return WorkerGroups(shard_group, leaders, number, len(members), peers)


def new_mesh(everybody: TorchWorld, ranks: Sequence[int]) -> Any:
    """Returns the mesh over which FSDP shards a worker's model. The processes of ``ranks`` must call it."""
    from torch.distributed.device_mesh import DeviceMesh  # takes time to import

    group = shared_group("FSDP", ranks, everybody.timeout, everybody.device if everybody.has_nccl else CPU)
    return DeviceMesh.from_group(group, everybody.device.type)


def bound_mesh(device: torch.device, timeout: timedelta) -> Any:
    """Connects the processes of a host as many scripts do, by nccl alone and with ``device_id``. Returns the mesh of all."""
    from torch.distributed.device_mesh import init_device_mesh

    info = RankInfo.from_environment()
    gpu = device if device.type == "cuda" else None
    listen_on(None, info.one_host)
    store: Any = dist.HashStore() if info.launcher == "none" else launcher_rendezvous(info, timeout).store  # type: ignore[attr-defined]
    backend = "nccl" if gpu else "gloo"
    dist.init_process_group(backend, timeout=timeout, store=store, rank=info.rank, world_size=info.world_size, device_id=gpu)
    return init_device_mesh(device.type, (info.world_size,))


def hybrid_mesh(device: torch.device, host_size: int, order: Sequence[int] | None = None) -> Any:
    """Returns a mesh of all processes as a script would make it, with a row for each host. They must be connected.

    An ``order`` lists the ranks host after host.
    """
    from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

    names = ("replicate", "shard")
    if order:
        return DeviceMesh(device.type, groups_in(order, host_size), mesh_dim_names=names)
    return init_device_mesh(device.type, (dist.get_world_size() // host_size, host_size), mesh_dim_names=names)
