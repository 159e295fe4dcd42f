"""Says which link a collective takes, with how many bytes and hops. All GPUs of a host share its one link to the other hosts.

Every GPU of a host is taken to make the same collective in a group like the first one's. In a package whose rounds pass a host's
leader, only the first does by gloo.
"""

from collections.abc import Mapping, Sequence
from math import ceil, log2
from typing import NamedTuple

from simulations.benchmarks.gpu_step.costs import COSTS


class Cluster(NamedTuple):
    hosts: int
    gpus: int
    all_send_by_gloo: bool = False
    pcie: float | None = None
    """The GB/s that each GPU sends by nccl inside a host without NVLink."""
    has_triton: bool = False

    def host_of(self, rank: int) -> int:
        return rank // self.gpus


class Way(NamedTuple):
    """The fields that a message has in the trace."""

    transport: str
    resource: str | None
    num_bytes: int
    seconds: float
    latency_seconds: float


class Routes:
    """The ways of the messages in a group of ``ranks``. The first rank is this process."""

    def __init__(self, cluster: Cluster, ranks: Sequence[int]) -> None:
        self._hosts = [cluster.host_of(rank) for rank in ranks]
        self._size = len(ranks)
        self._pcie = cluster.pcie
        self._num_hosts = len(set(self._hosts))
        self._members_here = self._hosts.count(0)
        self._groups_here = cluster.gpus / self._members_here
        self._gloo_groups_here = self._groups_here if cluster.all_send_by_gloo else 1

    def all_reduce(self, transport: str, num_bytes: int) -> Way:
        """Takes a ring's bytes and a tree's hops, whichever nccl would choose. Between two hosts, its tree sends half as much."""
        is_pair = transport == "nccl" and self._num_hosts == 2
        sent = num_bytes if is_pair else 2 * num_bytes * (self._size - 1) / self._size
        return self._way(transport, sent, hops=2 * ceil(log2(self._stations)))

    def ring(self, transport: str, whole_bytes: int) -> Way:
        """Returns the way of an all-gather or a reduce-scatter, whose larger tensor has ``whole_bytes``."""
        return self._way(transport, whole_bytes * (self._size - 1) / self._size, hops=self._stations - 1)

    def broadcast(self, transport: str, num_bytes: int) -> Way:
        return self._way(transport, num_bytes, hops=self._stations - 1)

    def direct(self, transport: str, sent: Mapping[int, int], received: Mapping[int, int]) -> Way:
        """Returns the way of an all-to-all, or of sends and receives. Both have bytes by the peer's rank in the group."""
        is_abroad = any(self._hosts[peer] for peer in (*sent, *received))
        peers = [peer for peer in {*sent, *received} if peer and bool(self._hosts[peer]) == is_abroad]
        num_bytes = max(sum(each.get(peer, 0) for peer in peers) for each in (sent, received))  # the link is full duplex
        if not is_abroad:
            return inside(transport, num_bytes, hops=1, pcie=self._pcie)
        return self._between(transport, num_bytes * (self._members_here if transport == "nccl" else 1), 1, len(peers))

    @property
    def _stations(self) -> int:
        return self._num_hosts if self._num_hosts > 1 else self._size

    def _way(self, transport: str, num_bytes: float, hops: int) -> Way:
        if self._size == 1:
            return Way(transport, None, 0, 0.0, 0.0)
        if self._num_hosts == 1:
            return inside(transport, num_bytes, hops, self._pcie)
        return self._between(transport, num_bytes, hops)

    def _between(self, transport: str, num_bytes: float, hops: int, connections: int = 1) -> Way:
        if transport == "gloo":
            seconds = num_bytes / connections / COSTS.GLOO_BYTES_PER_SECOND
            return Way(transport, "ethernet", round(num_bytes * self._gloo_groups_here), seconds, hops * COSTS.GLOO_HOP_SECONDS)
        latency_seconds = COSTS.NCCL_SECONDS + hops * COSTS.ETHERNET_HOP_SECONDS
        return Way(transport, "ethernet", round(num_bytes * self._groups_here), 0.0, latency_seconds)


def inside(transport: str, num_bytes: float, hops: int, pcie: float | None = None) -> Way:
    """Returns the way of a message that stays in the host. PCIe is taken to have the latency of NVLink."""
    if transport == "gloo":
        return Way(
            transport, "loopback", round(num_bytes), num_bytes / COSTS.GLOO_BYTES_PER_SECOND, hops * COSTS.GLOO_HOP_SECONDS
        )
    latency_seconds = COSTS.NCCL_SECONDS + hops * COSTS.NVLINK_HOP_SECONDS
    if pcie is not None:
        return Way(transport, "bus", round(num_bytes), num_bytes / (1e9 * pcie), latency_seconds)
    return Way(transport, "nvlink", round(num_bytes), num_bytes / COSTS.NVLINK_BYTES_PER_SECOND, latency_seconds)
