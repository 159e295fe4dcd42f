"""Writes the calls of the caching allocator into the trace, as tensors on the GPU come and go. `../memory.py` replays them."""

from simulations.benchmarks.gpu_step.machine.recorder import RECORDER, Queue
from simulations.benchmarks.gpu_step.trace import Allocation, Call, Entry


class Lease:
    """An allocation on the current stream, which is freed with the last reference to this object.

    Attributes:
        streams: those for which ``record_stream`` was called.
        collectives: the asynchronous ones that use it, and for which nobody has waited. ``ProcessGroupNCCL`` keeps their tensors
            until they have ended.
    """

    __slots__ = ("allocation", "collectives", "streams")

    def __init__(self, num_bytes: int) -> None:
        stream = RECORDER.thread.stream
        self.allocation = Allocation(num_bytes, stream.name, RECORDER.place())
        self.streams: set[Queue] = set()
        self.collectives: set[Entry] = set()
        RECORDER.call_the_allocator(Call.ALLOCATE, self.allocation, stream.tail)

    def __del__(self) -> None:
        events = [entry for stream in self.streams if stream.name != self.allocation.stream for entry in stream.tail]
        RECORDER.call_the_allocator(Call.FREE, self.allocation, (*events, *self.collectives))
