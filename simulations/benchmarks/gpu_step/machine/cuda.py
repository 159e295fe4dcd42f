"""Stands in for ``torch.cuda``: streams and events that note what waits for what, and the answers of an H100."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from types import SimpleNamespace
from typing import Any

import torch

from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.machine.devices import CUDA, current_device, index_of, set_device, touch
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER, Point, Queue
from simulations.benchmarks.gpu_step.trace import OWN_GPU, Call, Kind

MEMORY_BYTES = 80 * 2**30
_streams: dict[Queue, Stream] = {}


class Event:
    def __init__(self, *_: Any, **__: Any) -> None:
        self.point: Point = ()

    def record(self, stream: Stream | None = None) -> None:
        RECORDER.work(COSTS.OPERATION_SECONDS)
        stream = stream or current_stream()
        touch(stream.device)
        self.point = stream.queue.tail

    def wait(self, stream: Stream | None = None) -> None:
        (stream or current_stream()).wait_event(self)

    def synchronize(self) -> None:
        RECORDER.wait(Kind.READ, "synchronize", self.point)

    def query(self) -> bool:
        """Says that the GPU has passed the event. Times are known only when the trace is replayed."""
        return True

    def elapsed_time(self, other: Event) -> float:
        return 0.0


class Stream:
    """Torch's own streams come with their ``queue``. Making any other touches its GPU."""

    device_type = 1

    def __init__(self, device: Any = None, priority: int = 0, queue: Queue | None = None) -> None:
        if queue is None:
            touch(device)
        self.device_index = index_of(device)
        self.device = torch.device("cuda", self.device_index)
        self.stream_id = len(_streams)
        self.queue = queue or Queue(f"{self.stream_id}, made by {RECORDER.place()}", priority)
        _streams[self.queue] = self

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event: Event) -> None:
        RECORDER.work(COSTS.OPERATION_SECONDS)
        touch(self.device)
        self.queue.wait_for(event.point)

    def wait_stream(self, stream: Stream) -> None:
        self.wait_event(stream.record_event())

    def synchronize(self) -> None:
        touch(self.device)
        RECORDER.wait(Kind.READ, "synchronize", self.queue.tail)

    def query(self) -> bool:
        return True


@cache
def _default_stream_of(gpu: int) -> Stream:
    return Stream(gpu, queue=RECORDER.default_stream if gpu == OWN_GPU else Queue(f"of GPU {gpu}"))


def current_stream(device: Any = None) -> Stream:
    """Only the worker's own GPU has a current stream other than its default one."""
    gpu = index_of(device)
    return _streams[RECORDER.thread.stream] if gpu == OWN_GPU else _default_stream_of(gpu)


def set_stream(stream: Stream) -> None:
    """Selects the stream's device too, as ``THCPModule_setStream_wrap`` does in ``torch/csrc/cuda/Module.cpp``."""
    if stream.device_index != current_device():
        set_device(stream.device)
    if stream.device_index == OWN_GPU:
        RECORDER.thread.stream = stream.queue


def _stream_context(stream: Stream | None) -> torch.cuda.StreamContext:
    RECORDER.work(COSTS.OPERATION_SECONDS)
    return torch.cuda.StreamContext(stream)


@contextmanager
def on_stream(stream: Stream) -> Iterator[None]:
    """Stands for a guard of torch's C++. Unlike ``torch.cuda.stream``, it touches no other GPU when it ends."""
    before = RECORDER.thread.stream
    RECORDER.work(COSTS.OPERATION_SECONDS)
    RECORDER.thread.stream = stream.queue
    try:
        with torch.cuda.device(stream.device_index):
            yield
    finally:
        RECORDER.thread.stream = before


def _synchronize(device: Any = None) -> None:
    touch(device)
    tails = [stream.queue.tail for stream in list(_streams.values()) if stream.device_index == index_of(device)]
    RECORDER.wait(Kind.READ, "synchronize", [entry for tail in tails for entry in tail])


def _empty_cache() -> None:
    """Waits for the GPU, as ``cudaFree`` does."""
    _synchronize(CUDA)
    RECORDER.call_the_allocator(Call.EMPTY_CACHE)


def _mem_get_info(device: Any = None) -> tuple[int, int]:
    touch(device)
    return MEMORY_BYTES, MEMORY_BYTES


def install() -> None:
    """The product is told that all memory is free, because reserved memory is known only when the trace is replayed."""
    _default_stream_of(OWN_GPU)
    properties = SimpleNamespace(
        name="NVIDIA H100", major=9, minor=0, total_memory=MEMORY_BYTES, uuid="the first", is_integrated=0
    )
    answers = {
        "_lazy_init": None,
        "reset_peak_memory_stats": None,
        "is_available": True,
        "is_initialized": True,
        "is_bf16_supported": True,
        "is_current_stream_capturing": False,
        "get_device_name": properties.name,
        "get_device_capability": (9, 0),
        "get_device_properties": properties,
        "memory_allocated": 0,
        "memory_reserved": 0,
        "max_memory_allocated": 0,
        "max_memory_reserved": 0,
    }
    for name, answer in answers.items():
        setattr(torch.cuda, name, lambda *_, answer=answer, **__: answer)
    torch.cuda.Stream, torch.cuda.Event = Stream, Event
    torch.cuda.default_stream = lambda device=None: _default_stream_of(index_of(device))
    torch.cuda.current_stream = current_stream
    torch.cuda.set_stream = set_stream
    torch.cuda.stream = _stream_context
    torch.cuda.empty_cache = _empty_cache
    torch.cuda.mem_get_info = _mem_get_info
    torch.cuda.synchronize = _synchronize
    torch.cuda.nccl.version = lambda: (2, 28, 0)
    torch.version.cuda = "12.8"
