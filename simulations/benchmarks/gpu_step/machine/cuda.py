"""Stands in for ``torch.cuda``: streams and events that note what waits for what, and the answers of an H100."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from types import SimpleNamespace
from typing import Any

import torch

from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER, Point, Queue
from simulations.benchmarks.gpu_step.trace import Kind
from tests.fake_cuda import CUDA

MEMORY_BYTES = 80 * 2**30
_streams: dict[Queue, Stream] = {}


class Event:
    def __init__(self, *_: Any, **__: Any) -> None:
        self.point: Point = ()

    def record(self, stream: Stream | None = None) -> None:
        RECORDER.work(COSTS.OPERATION_SECONDS)
        self.point = (stream or current_stream()).queue.tail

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
    device, device_index, device_type = CUDA, 0, 1

    def __init__(self, device: Any = None, priority: int = 0, queue: Queue | None = None) -> None:
        self.stream_id = len(_streams)
        self.queue = queue or Queue(f"{self.stream_id}, made by {RECORDER.place()}", priority)
        _streams[self.queue] = self

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def wait_event(self, event: Event) -> None:
        RECORDER.work(COSTS.OPERATION_SECONDS)
        self.queue.wait_for(event.point)

    def wait_stream(self, stream: Stream) -> None:
        self.wait_event(stream.record_event())

    def synchronize(self) -> None:
        RECORDER.wait(Kind.READ, "synchronize", self.queue.tail)

    def query(self) -> bool:
        return True


def current_stream(device: Any = None) -> Stream:
    return _streams[RECORDER.thread.stream]


def set_stream(stream: Stream) -> None:
    RECORDER.thread.stream = stream.queue


@contextmanager
def on_stream(stream: Stream | None) -> Iterator[None]:
    before = current_stream()
    RECORDER.work(COSTS.OPERATION_SECONDS)
    set_stream(stream or before)
    try:
        yield
    finally:
        set_stream(before)


def _synchronize(device: Any = None) -> None:
    RECORDER.wait(Kind.READ, "synchronize", [entry for queue in list(_streams) for entry in queue.tail])


def install() -> None:
    default = Stream(queue=RECORDER.default_stream)
    properties = SimpleNamespace(
        name="NVIDIA H100", major=9, minor=0, total_memory=MEMORY_BYTES, uuid="the first", is_integrated=0
    )
    answers = {
        "_lazy_init": None,
        "set_device": None,
        "empty_cache": None,
        "reset_peak_memory_stats": None,
        "is_available": True,
        "is_initialized": True,
        "is_bf16_supported": True,
        "is_current_stream_capturing": False,
        "device_count": 1,
        "current_device": 0,
        "default_stream": default,
        "get_device_name": properties.name,
        "get_device_capability": (9, 0),
        "get_device_properties": properties,
        "mem_get_info": (MEMORY_BYTES, MEMORY_BYTES),
        "memory_allocated": 0,
        "memory_reserved": 0,
        "max_memory_allocated": 0,
    }
    for name, answer in answers.items():
        setattr(torch.cuda, name, lambda *_, answer=answer, **__: answer)
    torch.cuda.device = type("device", (nullcontext,), {})  # torch asks whether things are instances of it
    torch.cuda.Stream, torch.cuda.Event = Stream, Event
    torch.cuda.current_stream, torch.cuda.set_stream, torch.cuda.stream = current_stream, set_stream, on_stream
    torch.cuda.synchronize = _synchronize
    torch.cuda.nccl.version = lambda: (2, 28, 0)
    torch.version.cuda = "12.8"
