"""Finds out which processes share a host, whatever variables their launcher has set.

A host is a name, a kernel and a network namespace. A name alone would not do, because containers on different machines may have
the same. One machine counts as several hosts only if it runs several agents of a launcher, such as two torchruns.
"""

import os
import socket
import sys
from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch.distributed as dist

from disttrain.core.log import logger
from disttrain.worlds.consoles import is_a_ray_worker
from disttrain.worlds.process.rank_info import TRUE_LOCAL_RANK
from disttrain.worlds.torch_world import TorchWorld

SEVERAL_CONTAINERS = (
    "note: the launcher does not say which processes share a host, and some run in different containers of one machine. "
    "disttrain takes each container for a host, and counts {hosts}. If a fast link joins them, set strategy.group_size to a "
    "machine's processes"
)
ONLY_NAMES = (
    "note: the launcher does not say which processes share a host, so disttrain goes by their hosts' names, and counts {hosts}. "
    "If that is wrong, set strategy.group_size to a machine's processes"
)


def launchers_local_rank() -> int | None:
    """Returns this process's number among those that one agent of its launcher has started; None if no agent has said so."""
    given = os.environ.get(TRUE_LOCAL_RANK) or os.environ.get("LOCAL_RANK", "")
    has_an_agent = "LOCAL_WORLD_SIZE" in os.environ or "CROSS_RANK" in os.environ  # torchrun's, or DeepSpeed's
    return int(given) if given.isdecimal() and has_an_agent and not is_a_ray_worker() else None


def ranks_by_the_launcher() -> frozenset[int]:
    """Returns the processes of this host, if the launcher has said which they are, and that others are elsewhere."""
    local_rank = launchers_local_rank()
    size = os.environ.get("LOCAL_WORLD_SIZE", "")
    if local_rank is None or not size.isdecimal() or int(size) >= dist.get_world_size():
        return frozenset()
    first = dist.get_rank() - local_rank
    return frozenset(range(first, first + int(size)))


def find_hosts(
    world: TorchWorld, local_rank: int | None, metadata: Mapping[str, Any], is_quiet: bool = False
) -> list[dict[str, Any]]:
    """Tells the ``world`` its hosts, and returns every worker's ``metadata`` with its ``host``. All workers must call it.

    With ``is_quiet``, it leaves it to a later handshake to say what it assumes.
    """
    local_rank = launchers_local_rank() if local_rank is None else local_rank
    place = {"kernel": "", "network": "", "local_rank": local_rank, "agent": None}
    if os.environ.get("LOCAL_WORLD_SIZE", "1") != "1":
        place["agent"] = os.environ.get("GROUP_RANK")
    if sys.platform == "linux":
        place |= {"kernel": Path("/proc/sys/kernel/random/boot_id").read_text(), "network": os.readlink("/proc/self/ns/net")}
    everybody = world.exchange_metadata({"host": socket.gethostname(), **metadata, "place": place})
    world.note_hosts(list(_hosts_of(everybody)))
    if local_rank is None and world.rank == 0 and not is_quiet:
        _say_what_is_assumed([each["place"]["kernel"] for each in everybody], world.hosts.sizes)
    return everybody


def _hosts_of(everybody: Sequence[Mapping[str, Any]]) -> Iterator[Hashable]:
    """An agent numbers its processes upwards, so a local rank that does not rise begins another agent.

    Only torchrun's ``--virtual-local-rank`` gives all processes of one agent the local rank 0.
    """
    agents = Counter[Hashable]()
    last: dict[Hashable, Mapping[str, Any]] = {}
    for worker in everybody:
        place = worker.get("place", {})  # a worker of another release has none, and is refused afterwards
        machine = (worker["host"], place.get("kernel"), place.get("network"))
        if place.get("local_rank") is not None:
            before = last.get(machine)
            is_virtual = place == before and place["agent"] is not None and place["local_rank"] == 0
            agents[machine] += before is not None and place["local_rank"] <= before["local_rank"] and not is_virtual
            last[machine] = place
        yield machine, agents[machine]


def _say_what_is_assumed(kernels: Sequence[str], sizes: Sequence[int]) -> None:
    hosts = f"{len(sizes)} for {sum(sizes)} processes"
    if not all(kernels):
        logger.info(ONLY_NAMES.format(hosts=hosts))
    elif len(set(kernels)) < len(sizes):
        logger.info(SEVERAL_CONTAINERS.format(hosts=hosts))
