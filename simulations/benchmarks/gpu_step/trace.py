"""The trace of a training: what the host's threads have issued and allocated, and their communicators and GPUs."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum
from typing import NamedTuple

LOOP = "MainThread"
"""The thread of the training loop. It also stands for autograd's thread, because it waits while that one runs."""
COMPUTE = "default"
"""The stream of the model and the optimizer."""
OWN_GPU = 1
"""The number of the worker's GPU. It is not 0, so that a thread which forgets to select it touches another."""
ALIGNMENT = 16
"""nccl copies so many bytes at once, but single ones if an address is no multiple of it (``reduceCopy`` in its source)."""


class Kind(Enum):
    KERNEL = "runs on the GPU"
    COPY = "copies between the GPU and the host's memory"
    MESSAGE = "is a collective, or a batch of sends and receives"
    READ = "makes a thread wait for the GPU"
    WAIT = "makes a thread wait for gloo, or for another thread"
    MARK = "is a point in a thread or a stream"


@dataclass(slots=True, eq=False)
class Allocation:
    """The memory of a storage on the GPU, which belongs to a ``stream``. Pinned memory of the host has none."""

    num_bytes: int
    stream: str | None
    place: str = ""


class Extent(NamedTuple):
    """The bytes of an allocation from a tensor's first entry to its last, with any gaps between."""

    allocation: Allocation
    start: int
    end: int


@dataclass(slots=True, eq=False)
class Communicator:
    """nccl's connection among ``size`` GPUs. Its buffers take GPU memory that torch's allocator does not count.

    Attributes:
        is_ours: whether the product has made its process group.
        place: where nccl has connected.
    """

    size: int
    is_ours: bool
    place: str
    is_destroyed: bool = False


@dataclass(slots=True, eq=False)
class Entry:
    """Something that a ``thread`` issues, after it has worked for ``host_seconds`` since its last entry.

    An entry with a ``stream`` runs there, once those ``after`` which it comes have ended. Without one, the thread itself waits
    for them.

    Attributes:
        number: grows in the order of issuing.
        owner: "exchange" for all that the product does outside the optimizer, "torch" for DDP's and FSDP's own, "model" for the
            model and the loop, or "optimizer".
        place: the innermost line of the product, or else the owner.
        phase: "forward", "backward" or "step" in the loop's thread, and "lane" in any other.
        num_bytes: the memory that a kernel reads and writes, or the size of a copy. For a message: what this GPU sends inside
            its host, or what the whole host sends to other hosts.
        resource: what it shares with other entries, such as "gpu" or "ethernet".
        seconds: its time if it has the resource to itself. On Ethernet, the link may need longer for its bytes.
        transport: "nccl" or "gloo", for a message.
        communicator: that of a message by nccl.
        is_aligned: false for a message by nccl in which a rank's part does not begin at a multiple of ``ALIGNMENT``.
        reads: the memory that it reads, on the GPU or pinned. ``writes`` has what it writes, and may read too.
        link_step: the latest step whose message between hosts it waits for, directly or through other entries.
    """

    kind: Kind
    name: str
    number: int = 0
    owner: str = "model"
    place: str = ""
    phase: str = "forward"
    step: int = 0
    thread: str = LOOP
    host_seconds: float = 0.0
    after: tuple[Entry, ...] = ()
    stream: str | None = None
    priority: int = 0
    launches: int = 0
    num_bytes: int = 0
    resource: str | None = None
    seconds: float = 0.0
    latency_seconds: float = 0.0
    transport: str | None = None
    communicator: Communicator | None = None
    is_aligned: bool = True
    reads: tuple[Extent, ...] = ()
    writes: tuple[Extent, ...] = ()
    link_step: int = -1


class Call(Enum):
    ALLOCATE = "takes a block"
    FREE = "returns a block"
    EMPTY_CACHE = "returns unused segments to CUDA"


@dataclass(slots=True, eq=False)
class AllocatorCall:
    """A call that a ``thread`` makes ``host_seconds`` after its ``previous`` entry.

    Attributes:
        number: its place among the entries' numbers.
        after: for an allocation, what its stream has been given so far. For a free, the entries that must end before the
            allocator reuses the block.
    """

    what: Call
    allocation: Allocation | None
    after: tuple[Entry, ...]
    number: int
    step: int
    thread: str
    previous: Entry | None
    host_seconds: float


@dataclass
class Trace:
    """The lists are in the order of issuing. What comes before the first step has the step -1.

    Attributes:
        devices: by thread, the GPUs that it has touched, each with the place where it first did.
    """

    entries: list[Entry] = field(default_factory=list)
    calls: list[AllocatorCall] = field(default_factory=list)
    communicators: list[Communicator] = field(default_factory=list)
    devices: dict[str, dict[int, str]] = field(default_factory=dict)
