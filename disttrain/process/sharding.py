"""Divides the processes of a run into workers, each of which shards one model."""

from collections.abc import Sequence
from datetime import timedelta
from typing import Any, NamedTuple

import torch.distributed as dist

from disttrain.worlds import TorchWorld


class Groups(NamedTuple):
    """One process's place in its worker."""

    mesh: Any
    """The worker's processes, for FSDP."""
    orders: Any
    """The same once more, for plain values."""
    firsts: TorchWorld | None
    """The first processes of all workers; None in the others."""
    worker: int
    num_workers: int


def divide(everybody: TorchWorld, workers: Sequence[Any], patience: timedelta) -> Groups:
    """Makes one worker of the processes with equal entries in ``workers``. All must call it."""
    from torch.distributed.device_mesh import DeviceMesh  # takes time to import

    members = [[rank for rank, each in enumerate(workers) if each == worker] for worker in dict.fromkeys(workers)]
    number = next(number for number, ranks in enumerate(members) if everybody.rank in ranks)
    for_fsdp = [dist.new_group(ranks, everybody.timeout) for ranks in members][number]
    orders = [dist.new_group(ranks, patience, "gloo") for ranks in members][number]
    group = dist.new_group([ranks[0] for ranks in members], everybody.timeout, "gloo")
    firsts = TorchWorld(group, everybody.timeout, device=everybody.device) if members[number][0] == everybody.rank else None
    if firsts is not None:
        firsts.ids = firsts.positions  # a worker's pace, weight and random numbers go by its number, not by its process's
    return Groups(DeviceMesh.from_group(for_fsdp, everybody.device.type), orders, firsts, number, len(members))
