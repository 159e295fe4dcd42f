"""Imitates the first GPU of a cluster at torch's level, and records what runs on it. Nothing is computed, and nothing is sent.

- `tensors.py`: meta tensors that say ``cuda`` in Python. So autograd, DDP's reducer and FSDP are torch's own.
- `dispatch.py` sees each operation. `kernels.py` knows its launches and bytes, and `values.py` what a read of it returns.
- `cuda.py` has streams and events, `futures.py` torch's futures on them, and `threads.py` the waits between threads.
- `allocations.py` notes the calls of the allocator, and `devices.py` the GPUs that each thread touches.
- `groups.py` has the process groups and their communicators.
- `routes.py` knows which bytes leave a host, and `peers.py` what the absent workers say.
- `relay.py` stands in for the followers of a sharded host whose messages pass through its leader.
- `fused.py` stands in for Triton, and `changes.py` for the sizes of the weights' messages.
- `recorder.py` writes the trace.
"""

from simulations.benchmarks.gpu_step.case import Case
from simulations.benchmarks.gpu_step.machine import (
    changes,
    cuda,
    devices,
    dispatch,
    fused,
    futures,
    groups,
    peers,
    relay,
    tensors,
    threads,
)
from simulations.benchmarks.gpu_step.machine.routes import Cluster


def install(cluster: Cluster, learning_rate: float = Case.learning_rate) -> None:
    """Turns this process into the cluster's first worker, for good."""
    tensors.install()
    devices.install()
    cuda.install()
    futures.install()
    threads.install()
    peers.install(cluster)
    groups.install(cluster)
    relay.install()
    fused.install(cluster.has_triton)
    changes.install(learning_rate)
    dispatch.install()
