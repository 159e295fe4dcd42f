"""What the instrument reports of a steady step, and how it follows from a trace. Owners are those of ``trace.Entry``."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import NamedTuple

from simulations.benchmarks.gpu_step.case import WARM_UP_STEPS, Case
from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.memory import allocated_bytes, reserved_bytes
from simulations.benchmarks.gpu_step.sanitizer import Race
from simulations.benchmarks.gpu_step.timeline import Timeline
from simulations.benchmarks.gpu_step.trace import COMPUTE, LOOP, OWN_GPU, Communicator, Entry, Kind, Trace

END_OF_A_STEP = "end of a step"
"""The name of the mark with which the loop ends each step, on the model's stream."""


class Read(NamedTuple):
    """A place at which a thread waits for the GPU: for a value, a blocking copy, or in ``synchronize``."""

    place: str
    what: str
    owner: str
    phase: str
    waits_for_link: bool
    """Whether the GPU must first finish a message between hosts that belongs to this very step."""
    is_early: bool
    """Whether it stops the loop before the optimizer needs the mean: in forward or backward, or for a delayed message."""


class Route(NamedTuple):
    owner: str
    transport: str
    between_hosts: bool


class Work(NamedTuple):
    launches: int
    memory_bytes: int
    gpu_seconds: float
    host_seconds: float


@dataclass(frozen=True)
class Counts:
    """The counts of one GPU in one step, or in one round.

    Attributes:
        launches: by owner, the kernels, copies and collectives.
        memory_bytes: by owner, what kernels read and write. The model's stand-in counts none.
        host_bytes: what is copied from the GPU to the host's memory, and back.
        message_bytes: what this GPU sends inside its host, and what the whole host sends to others.
        unaligned_messages: those by nccl in which a rank's part is not aligned to 16 bytes. ``unaligned_bytes`` has their bytes.
        by_place: the exchange's work by line of the product.
        by_operation: the same by torch's operation.
    """

    launches: Counter[str]
    memory_bytes: Counter[str]
    reads: list[Read]
    host_bytes: int
    messages: Counter[Route]
    message_bytes: Counter[Route]
    unaligned_messages: Counter[Route]
    unaligned_bytes: Counter[Route]
    by_place: dict[str, Work]
    by_operation: dict[str, Work]

    @property
    def early_reads(self) -> list[Read]:
        return [read for read in self.reads if read.is_early]

    def bytes_by(self, transport: str | None = None, between_hosts: bool | None = None) -> int:
        """Returns the bytes of the messages of all owners; None stands for both choices."""
        chosen = [route for route in self.message_bytes if transport in (None, route.transport)]
        return sum(self.message_bytes[route] for route in chosen if between_hosts in (None, route.between_hosts))


@dataclass(frozen=True)
class Times:
    """The modelled times of a step with one link, in seconds. With rounds, all but the first two are of a whole round.

    Attributes:
        limit_seconds: the step if coding and all messages inside a host are free, and the link is busy from the start of the
            last backward pass. Under a full shard, it carries the weights during the first forward pass too.
        link_seconds: what the link needs for the step's bytes.
        gpu_seconds: by owner, what the kernels need of the GPU.
        host_seconds: by thread, its work.
        stops: by place and cause, how long the loop's thread stands still.
        moments: when things happen, counted from the end of the step before.
    """

    step_seconds: float
    limit_seconds: float
    link_seconds: float
    gpu_seconds: dict[str, float]
    host_seconds: dict[str, float]
    stops: dict[str, float]
    moments: dict[str, float]

    @property
    def ratio(self) -> float:
        return self.step_seconds / self.limit_seconds


@dataclass(frozen=True)
class Memory:
    """The most bytes that the GPU has held, without activations.

    Attributes:
        parameters: the trained ones that the GPU holds: all of a whole model, or its shards.
        allocated: by tensors, in the last step.
        reserved: by the link's Gbit/s and by stream, the segments of torch's caching allocator after the warm-up.
    """

    parameters: float
    allocated: int
    reserved: dict[int, Counter[str]]

    @property
    def allocated_per_parameter(self) -> float:
        return self.allocated / self.parameters

    def reserved_per_parameter(self, link: int) -> float:
        return self.reserved[link].total() / self.parameters


@dataclass(frozen=True)
class Result:
    """The ``counts`` of a case's last step, and its ``times`` by the link's Gbit/s.

    Attributes:
        communicators: all that nccl has connected in the training, each with its messages in the last step.
        devices: by thread, the GPUs that it has touched in the training, each with the place where it first did.
        is_steady: whether the step before had as many launches.
        launch_order: whether the times are with nccl's implicit order of launches.
        notes: what the product has logged, and the instrument's own remarks.
    """

    case: Case
    counts: Counts
    times: dict[int, Times]
    memory: Memory
    communicators: dict[Communicator, int]
    devices: dict[str, dict[int, str]]
    is_steady: bool
    launch_order: bool
    notes: list[str]

    @property
    def own_communicators(self) -> list[Communicator]:
        """Those of the process groups that the product has made, destroyed ones too."""
        return [each for each in self.communicators if each.is_ours]

    @property
    def threads_on_other_gpus(self) -> list[str]:
        return [thread for thread, touched in self.devices.items() if touched.keys() - {OWN_GPU}]


class Check(NamedTuple):
    """The sanitizer's ``races``, each with how often it has come, and the ``places`` whose accesses it has checked."""

    races: Counter[Race]
    places: set[str]


def result_of(case: Case, trace: Trace, links: Iterable[int], launch_order: bool, notes: list[str], parameters: float) -> Result:
    entries = trace.entries
    first = case.num_steps - case.period
    last = [entry for entry in entries if entry.step >= first]
    counts = _counts(case, last)
    launches_before = sum(entry.launches for entry in entries if first - case.period <= entry.step < first)
    times = {}
    reserved = {}
    for link in links:
        bytes_per_second = COSTS.ETHERNET_BYTES_PER_SECOND[link]
        timeline = Timeline(entries, bytes_per_second, launch_order)
        times[link] = _times(timeline, entries, last, bytes_per_second, case)
        reserved[link] = reserved_bytes(trace, timeline, WARM_UP_STEPS)
    memory = Memory(parameters, allocated_bytes(trace, first), reserved)
    messages = Counter(entry.communicator for entry in last)
    communicators = {each: messages[each] for each in trace.communicators}
    is_steady = launches_before == counts.launches.total()
    return Result(case, counts, times, memory, communicators, trace.devices, is_steady, launch_order, notes)


def _counts(case: Case, step: Sequence[Entry]) -> Counts:
    launches, memory_bytes = Counter[str](), Counter[str]()
    messages, message_bytes = Counter[Route](), Counter[Route]()
    unaligned_messages = Counter[Route]()
    unaligned_bytes = Counter[Route]()
    for entry in step:
        launches[entry.owner] += entry.launches
        if entry.kind is Kind.KERNEL:
            memory_bytes[entry.owner] += entry.num_bytes
        elif entry.transport is not None:
            route = Route(entry.owner, entry.transport, entry.resource == "ethernet")
            messages[route] += 1
            message_bytes[route] += entry.num_bytes
            if not entry.is_aligned:
                unaligned_messages[route] += 1
                unaligned_bytes[route] += entry.num_bytes
    reads = [_read(case, entry) for entry in step if entry.kind is Kind.READ]
    host_bytes = sum(entry.num_bytes for entry in step if entry.kind is Kind.COPY)
    exchange = [entry for entry in step if entry.owner == "exchange"]
    by_place, by_operation = _work_by("place", exchange), _work_by("name", exchange)
    of_messages = (messages, message_bytes, unaligned_messages, unaligned_bytes)
    return Counts(+launches, +memory_bytes, reads, host_bytes, *of_messages, by_place, by_operation)


def _read(case: Case, entry: Entry) -> Read:
    waits_for_link = entry.link_step == entry.step
    is_early = entry.phase in ("forward", "backward") or (entry.phase == "step" and case.is_delayed and waits_for_link)
    return Read(entry.place, entry.name, entry.owner, entry.phase, waits_for_link, is_early)


def _work_by(field: str, entries: Sequence[Entry]) -> dict[str, Work]:
    groups = defaultdict[str, list[Entry]](list)
    for entry in entries:
        groups[getattr(entry, field)].append(entry)
    return {key: _work(group) for key, group in groups.items()}


def _work(entries: Sequence[Entry]) -> Work:
    kernels = [entry for entry in entries if entry.kind is Kind.KERNEL]
    return Work(
        launches=sum(entry.launches for entry in entries),
        memory_bytes=sum(entry.num_bytes for entry in kernels),
        gpu_seconds=sum(entry.seconds for entry in kernels),
        host_seconds=sum(entry.host_seconds for entry in entries),
    )


def _times(timeline: Timeline, entries: Sequence[Entry], step: Sequence[Entry], bytes_per_second: float, case: Case) -> Times:
    period = case.period
    ends = [timeline.ends[entry] for entry in entries if entry.name == END_OF_A_STEP]
    start, end = ends[-1 - period], ends[-1]
    gpu_seconds = {owner: work.gpu_seconds for owner, work in _work_by("owner", step).items()}
    host_seconds = {thread: work.host_seconds for thread, work in _work_by("thread", step).items()}
    messages = [entry for entry in step if entry.resource == "ethernet"]
    link_seconds = sum(entry.num_bytes for entry in messages) / bytes_per_second
    backward = _last_backward(step)
    beside_the_link = [*_first_forward(step), *backward] if case.full_shard else backward
    hidden_seconds = min(link_seconds, sum(entry.seconds for entry in beside_the_link))
    limit_seconds = gpu_seconds["model"] + gpu_seconds.get("optimizer", 0.0) + link_seconds - hidden_seconds
    moments = {"backward starts": timeline.starts[backward[0]], "backward ends": timeline.ends[backward[-1]]}
    if messages:
        moments["the first message between hosts starts"] = min(timeline.starts[entry] for entry in messages)
        moments["the last one ends"] = max(timeline.ends[entry] for entry in messages)
    moments = {name: time - start for name, time in moments.items()}
    return Times(
        (end - start) / period, limit_seconds / period, link_seconds, gpu_seconds, host_seconds, _stops(timeline, step), moments
    )


def _model_kernels(step: Sequence[Entry]) -> list[Entry]:
    return [entry for entry in step if entry.kind is Kind.KERNEL and entry.owner == "model" and entry.stream == COMPUTE]


def _first_forward(step: Sequence[Entry]) -> list[Entry]:
    return list(takewhile(lambda entry: entry.phase == "forward", _model_kernels(step)))


def _last_backward(step: Sequence[Entry]) -> list[Entry]:
    kernels = _model_kernels(step)
    last_forward = max(number for number, entry in enumerate(kernels) if entry.phase == "forward")
    return [entry for entry in kernels[last_forward:] if entry.phase == "backward"]


def _stops(timeline: Timeline, step: Sequence[Entry]) -> dict[str, float]:
    stops = defaultdict[str, float](float)
    for entry in step:
        if entry.thread == LOOP and entry in timeline.stopped:
            cause = f"{entry.name} at {entry.place}" if entry.stream is None else f"the full queue of the stream {entry.stream}"
            stops[cause] += timeline.stopped[entry]
    return dict(stops)
