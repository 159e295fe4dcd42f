"""Creates all of disttrain's process groups, in a way that does not depend on how a script has created its own.

Only a group's members take part. By default, torch's ``new_group`` needs all processes. If the default group is bound to a GPU,
torch makes the non-members join a split of nccl's communicator. Before torch 2.16 it does so even for a gloo group, whose members
never join that split.

Torch keeps a group until somebody destroys it. A gloo group holds threads and sockets, and nccl's communicator holds GPU memory.
So ours do not pile up, in one of two ways:

- A :func:`shared_group` is made once, and serves all who send in the training loop's order. All groups with nccl are shared.
- A :func:`new_group` is one channel's own, and is destroyed some time after its last user: see :func:`keep_for`.
"""

import hashlib
import socket
from collections import Counter
from collections.abc import Sequence
from datetime import timedelta
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary

import psutil
import torch
import torch.distributed as dist
from torch.distributed import ProcessGroup, distributed_c10d

from disttrain.core.errors import UserError
from disttrain.core.open_files import allow_open_files
from disttrain.core.wrapping import replaced

CPU = torch.device("cpu")
BOTH = "cpu:gloo,cuda:nccl"
"""The backends of a process group that sends from GPUs and from the hosts' memory."""
FILES_BESIDE_PEERS = 16
"""Bounds the files that a group needs besides a socket for each peer, such as its listening socket."""
SPARE_FILES = 512
"""Room for what a process opens later: data, checkpoints, and the pipes of a data loader."""
COMMUNICATOR_BYTES = 600_000_000
"""The assumed GPU memory of one of nccl's communicators, which torch's allocator does not count. It depends on the host."""
MOST_COMMUNICATORS = 2
"""Those that a strategy connects: one inside its host, and one to the other hosts."""
FOR_LANES = "lanes"
_MADE = WeakKeyDictionary[Any, Counter[str]]()
"""For a default group: how many groups of the same ranks this process has made."""
_SHARED = WeakValueDictionary[tuple[Any, ...], ProcessGroup]()
_USERS = WeakKeyDictionary[ProcessGroup, WeakSet[Any] | None]()
"""The users of each :func:`new_group`; None until it has had one."""


def new_group(ranks: Sequence[int] | None, timeout: timedelta | None) -> ProcessGroup:
    """Connects processes by gloo. Exactly those of ``ranks`` must call it; None: all."""
    members = sorted(range(dist.get_world_size()) if ranks is None else ranks)
    group = _connect(members, timeout, CPU)
    _USERS[group] = None
    _destroy_unused_groups(members)
    return group


def shared_group(purpose: str, ranks: Sequence[int], timeout: timedelta | None, device: torch.device = CPU) -> ProcessGroup:
    """Returns the one group for these arguments, which has nccl too if ``device`` is a GPU. All of ``ranks`` must call it.

    A group's messages wait for each other. Those that must not, such as FSDP's and ours, need different ``purpose`` names.
    """
    members = sorted(ranks)
    key = (purpose, tuple(members), timeout, device)
    group = _SHARED.get(key)
    if group is None or not _is_connected(group):
        group = _connect(members, timeout, device)
        _SHARED[key] = group
    return group


def bytes_of_further_communicators() -> int:
    """Estimates the GPU memory of the communicators that a strategy may still connect in this process."""
    if not dist.is_initialized() or "nccl" not in dist.get_backend_config():
        return 0
    connected = sum(purpose == FOR_LANES and _is_connected(group) for (purpose, *_), group in _SHARED.items())
    return COMMUNICATOR_BYTES * max(0, MOST_COMMUNICATORS - connected)


def keep_for(user: object, group: ProcessGroup | None) -> None:
    """Notes that a :func:`new_group` is needed while ``user`` lives. Other groups, such as a script's, are never destroyed."""
    if group is not None and group in _USERS:
        users = _USERS[group] or WeakSet()
        users.add(user)
        _USERS[group] = users


def _destroy_unused_groups(present: Sequence[int]) -> None:
    """Destroys the groups whose users are gone, if all their members are among those that have just met.

    Each process collects its garbage at its own time. If it closed its sockets then, a slower peer might lose the last message.
    """
    for group, users in list(_USERS.items()):
        is_unused = users is not None and not users
        if is_unused and _is_connected(group) and set(dist.get_process_group_ranks(group)) <= set(present):
            dist.destroy_process_group(group)


def _is_connected(group: ProcessGroup) -> bool:
    return group in distributed_c10d._world.pg_map


def _connect(members: list[int], timeout: timedelta | None, device: torch.device) -> ProcessGroup:
    make_room_for_peers(len(members))
    name = _next_name(members)
    gpu = device if device.type == "cuda" else None
    if gpu is not None:
        torch.cuda.empty_cache()  # torch's cache may hold all free memory, and nccl would fail rather than flush it
    with (
        replaced(dist.group.WORLD, "bound_device_id", None),  # or nccl's members would wait in the split for the others
        replaced(distributed_c10d, "_process_group_name", lambda *_, **__: name),
    ):
        group: Any = dist.new_group(members, timeout, BOTH if gpu else "gloo", use_local_synchronization=True, device_id=gpu)
    # new_group returns once this process is connected. If it went on and ended soon, the others could not connect. And nccl
    # needs all members in a group's first message.
    dist.all_reduce(torch.zeros(1, device=CPU), group=group)
    if gpu is not None:
        dist.all_reduce(torch.zeros(1, device=gpu), group=group)
    return group


def make_room_for_peers(num_peers: int) -> None:
    """Raises the limit of open files for a socket to each peer, or raises a UserError. gloo would abort the process."""
    needed = psutil.Process().num_fds() + num_peers + FILES_BESIDE_PEERS
    limit = allow_open_files(needed + SPARE_FILES)
    if limit < needed:
        raise UserError(
            f"connecting {num_peers} workers needs at least {needed} open files in a process, and {socket.gethostname()} allows "
            f"{limit}: raise the hard limit that `ulimit -Hn` shows, for example by LimitNOFILE of systemd or --ulimit of Docker"
        )


def _next_name(members: list[int]) -> str:
    """Returns the name under which the members find each other.

    torch's own names count all groups that a process has made. Members that differ in that number would wait for ever. And in
    torch 2.16, so would the script's next group, once only some processes have counted ours.
    """
    made = _MADE.setdefault(dist.group.WORLD, Counter())
    digest = hashlib.sha256(str(members).encode()).hexdigest()[:16]
    made[digest] += 1
    return f"disttrain_{digest}_{made[digest]}"
