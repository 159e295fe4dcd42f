"""Divides one machine's workers and GPUs into imitated hosts, by the variables that torchrun, CUDA and nccl read.

nccl takes processes with different ``NCCL_HOSTID`` for different machines (``src/misc/utils.cc``), and connects them by sockets.
It refuses two processes on one GPU only if their hosts are equal too. So workers that share a GPU each get an id of their own.
"""

import os
from dataclasses import dataclass

import torch

from disttrain.core.formatting import counted
from disttrain.worlds.process.rank_info import TRUE_LOCAL_RANK

VISIBLE = "CUDA_VISIBLE_DEVICES"


def visible_gpus() -> tuple[str, ...]:
    """Returns the names by which ``CUDA_VISIBLE_DEVICES`` selects each of this process's GPUs. It opens none of them."""
    count = torch.cuda.device_count()
    names = os.environ[VISIBLE].split(",") if VISIBLE in os.environ else map(str, range(count))
    return tuple(names)[:count]


@dataclass(frozen=True)
class ImitatedHosts:
    """``workers`` processes on ``count`` hosts of equal size. A host's ranks are consecutive."""

    workers: int
    count: int
    gpus: tuple[str, ...] = ()

    @property
    def size(self) -> int:
        return self.workers // self.count

    @property
    def share_gpus(self) -> bool:
        return 0 < len(self.gpus) < self.workers

    def host_of(self, rank: int) -> int:
        return rank // self.size

    def variables(self, rank: int, interface: str) -> dict[str, str]:
        """Returns the variables that place a worker on its host, which reaches the others by ``interface``.

        A script takes its local rank for the number of its GPU. So where GPUs are shared, that is 0, as it is under torchrun's
        ``--virtual-local-rank``.
        """
        host, local_rank = divmod(rank, self.size)
        variables = {
            "LOCAL_RANK": "0" if self.share_gpus else str(local_rank),
            "LOCAL_WORLD_SIZE": str(self.size),
            "GROUP_RANK": str(host),
            "GROUP_WORLD_SIZE": str(self.count),
            "GLOO_SOCKET_IFNAME": interface,
            "NCCL_SOCKET_IFNAME": f"={interface}",
            "NCCL_HOSTID": f"disttrain-worker-{rank}" if self.share_gpus else f"disttrain-host-{host}",
            "NCCL_NET": "Socket",  # InfiniBand would pass by the link
            "NCCL_MNNVL_ENABLE": "0",  # and so would NVLink between hosts
        }
        if self.share_gpus:
            variables[TRUE_LOCAL_RANK] = str(local_rank)
            variables[VISIBLE] = self.gpus[rank * len(self.gpus) // self.workers]
        elif self.gpus:
            variables[VISIBLE] = ",".join(self.gpus[host * self.size : (host + 1) * self.size])
        return variables

    def line_on_sharing(self) -> str:
        return (f"{self.workers} workers see {counted(len(self.gpus), 'GPU')}. If they compute there, they take turns, so their "
                "times are no forecast. Bytes, losses and memory are those of real hosts")  # fmt: skip
