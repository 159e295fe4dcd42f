"""A host that ``plan`` counts as one worker on the link, and the time that a message takes inside it."""

from math import inf
from typing import NamedTuple

from disttrain.strategies.auto import gpu_costs


class Host(NamedTuple):
    """The default is one process on a CPU. Only its link limits it, as runs over emulated links have shown."""

    devices: int = 1
    is_sharded: bool = False
    has_gpus: bool = False

    @property
    def workers(self) -> int:
        """The host's workers, as a strategy counts them."""
        return 1 if self.is_sharded else self.devices

    @property
    def is_one_worker(self) -> bool:
        """Whether the host has a single process, with a whole model."""
        return self.devices == 1 and not self.is_sharded

    @property
    def most_bytes_per_second(self) -> float:
        """The rate that nccl reaches over TCP, however fast the link is."""
        return max(gpu_costs.ETHERNET_BYTES_PER_SECOND.values()) if self.has_gpus else inf

    @property
    def processes_of_a_worker(self) -> int:
        return self.devices // self.workers

    def gloo_seconds(self, wire_bytes: int) -> float:
        """Returns the least time in which a worker sends these bytes by gloo. Each of its processes has a connection."""
        seconds = wire_bytes / self.processes_of_a_worker / gpu_costs.GLOO_BYTES_PER_SECOND
        return seconds if self.has_gpus or self.devices > 1 else 0.0

    def staging_seconds(self, sent_bytes: int, received_bytes: int) -> float:
        """Returns the time for which a worker's message of gloo passes the host's memory."""
        seconds = (sent_bytes + received_bytes) / self.processes_of_a_worker / gpu_costs.PCIE_BYTES_PER_SECOND["pageable"]
        return seconds if self.has_gpus else 0.0


ONE_PROCESS = Host()
