"""Writes the trace: gives each entry its owner, its place in the code, the host's time before it, and what it waits for."""

import sys
import threading
from collections.abc import Iterable
from dataclasses import replace
from functools import cache
from itertools import count
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import torch

import disttrain
from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.trace import COMPUTE, LOOP, Allocation, AllocatorCall, Call, Entry, Kind, Trace

PRODUCT, TORCH = Path(disttrain.__file__).parent, Path(torch.__file__).parent
TORCHS_OWN = ("distributed/fsdp/", "distributed/algorithms/", "nn/parallel/")
Point = tuple[Entry, ...]
"""A point on the GPU, as an event has it: the entries that must have ended."""


class Queue:
    """A stream, or anything else that runs its entries in order. The next one comes after the point ``tail``."""

    def __init__(self, name: str, priority: int = 0) -> None:
        self.name = name
        self.priority = priority
        self.tail: Point = ()

    def wait_for(self, point: Point) -> None:
        latest = {entry.stream: entry for entry in sorted((*self.tail, *point), key=lambda entry: entry.number)}
        self.tail = tuple(latest.values())


class _OfAThread(threading.local):
    """Threads of one name count as one, because a lane ends its thread when it is idle, and starts another."""

    def __init__(self, stream: Queue) -> None:
        self.name = threading.current_thread().name
        self.stream = stream
        self.seconds = 0.0


class Recorder:
    """Any thread may call it, and has a current stream of its own. The loop says which ``phase`` and which step it is in."""

    def __init__(self) -> None:
        self.trace = Trace()
        self.entries = self.trace.entries
        self.default_stream = Queue(COMPUTE)
        self.thread = _OfAThread(self.default_stream)
        self.phase = "forward"
        self.is_delayed = False
        self._step = -1
        self._numbers = count()
        self._latest: dict[str, Entry] = {}  # by thread

    def begin_step(self, step: int) -> None:
        self._step = step

    def snapshot(self) -> Trace:
        """Returns the trace so far, without the frees that come when the training's objects go."""
        return replace(self.trace, entries=list(self.trace.entries), calls=list(self.trace.calls))

    def work(self, seconds: float) -> None:
        """Notes that the present thread computes."""
        self.thread.seconds += seconds

    def launch(self, kind: Kind, name: str, launches: int = 1, stream: Queue | None = None, **fields: Any) -> Entry:
        """Puts an entry on a stream, by default the current one."""
        stream = stream or self.thread.stream
        self.thread.seconds += launches * COSTS.LAUNCH_SECONDS
        entry = self._add(kind, name, stream.tail, stream=stream.name, priority=stream.priority, launches=launches, **fields)
        stream.tail = (entry,)
        return entry

    def wait(self, kind: Kind, name: str, entries: Iterable[Entry], **fields: Any) -> Entry:
        """Lets the present thread wait until ``entries`` have ended."""
        return self._add(kind, name, tuple(entries), **fields)

    def read(self, name: str) -> None:
        """Lets the present thread wait for its current stream."""
        self.wait(Kind.READ, name, self.thread.stream.tail)

    def mark(self) -> Entry:
        """Returns an entry that ends when the present thread gets here."""
        return self._add(Kind.MARK, "mark", ())

    def call_the_allocator(self, what: Call, allocation: Allocation | None = None, after: Point = ()) -> None:
        thread = self.thread
        previous = self._latest.get(thread.name)
        call = AllocatorCall(what, allocation, after, next(self._numbers), self._step, thread.name, previous, thread.seconds)
        self.trace.calls.append(call)

    def touch(self, gpu: int) -> None:
        """Notes that the present thread uses a GPU."""
        touched = self.trace.devices.setdefault(self.thread.name, {})
        if gpu not in touched:
            touched[gpu] = self.place()

    def owner(self) -> str:
        return _origin("")[0]

    def place(self) -> str:
        return _origin("")[1]

    def _add(self, kind: Kind, name: str, after: tuple[Entry, ...], **fields: Any) -> Entry:
        thread = self.thread
        owner, place = _origin(name)
        phase = self.phase if thread.name == LOOP else "lane"
        entry = Entry(kind, name, next(self._numbers), owner, place, phase, self._step, thread.name, thread.seconds, **fields)
        thread.seconds = 0.0
        entry.after = after
        if entry.resource == "ethernet":  # under a delay, the passes send the gradients of the step before
            entry.link_step = self._step - (self.is_delayed and self.phase != "step")
        else:
            entry.link_step = max((each.link_step for each in after), default=-1)
        self.entries.append(entry)
        self._latest[thread.name] = entry
        return entry


def _origin(name: str) -> tuple[str, str]:
    """Returns the owner of an operation, by the innermost frame that has one, and the innermost line of the product."""
    frame: FrameType | None = sys._getframe(2)
    place = ""
    while frame is not None:
        owner, file = _role(frame.f_code)
        if file and not place:
            place = sys.intern(f"{file}:{frame.f_lineno} {frame.f_code.co_name}")
        if owner == "autograd":  # its C++ sums gradients, and calls DDP's reducer
            owner = "model" if name in ("add", "add_") else "torch"
        if owner:
            return "exchange" if place and owner != "optimizer" else owner, place or owner
        frame = frame.f_back
    return ("exchange", place) if place else ("model", "model")


@cache
def _role(code: CodeType) -> tuple[str, str]:
    """Returns the owner of what a function does, unless that is its caller's, and its file if that is the product's.

    The product's optimizers and its exchange use the same lower packages, so these go by their caller.
    """
    path = Path(code.co_filename)
    if path.is_relative_to(PRODUCT):
        file = path.relative_to(PRODUCT).as_posix()
        if file == "programs/unedited/other_optimizer.py":
            return "optimizer", file
        return "" if file.startswith(("optim/", "core/", "worlds/")) else "exchange", file
    if path.is_relative_to(TORCH):
        file = path.relative_to(TORCH).as_posix()
        roles = {("optim/optimizer.py", "wrapper"): "optimizer", ("autograd/graph.py", "_engine_run_backward"): "autograd"}
        return "torch" if file.startswith(TORCHS_OWN) else roles.get((file, code.co_name), ""), ""
    if "deepspeed" in path.parts:  # it stands where torch's FSDP does
        return "torch", ""
    return "model" if path == Path(__file__).parents[1] / "model.py" else "", ""


RECORDER = Recorder()
