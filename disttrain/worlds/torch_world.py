"""A world with one process for each worker, connected by a ``torch.distributed`` process group (gloo or nccl).

It implements the interface of `world.py`. The collectives' tensors have a leading axis of 1 here.

gloo and nccl match the messages of a group by the order in which they are issued. Over gloo, each lane has its own group, and one
thread that keeps the order of submission. Over nccl, all lanes send in the training loop's order, so they can share groups.
"""

import threading
import time
import weakref
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from functools import cached_property, partial, update_wrapper
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import ProcessGroup
from torch.distributed.constants import default_pg_nccl_timeout

from disttrain.worlds.alignment import send_aligned
from disttrain.worlds.hosts import Hosts
from disttrain.worlds.in_flight import JobQueue, is_in_the_background, name_of
from disttrain.worlds.lane_rules import LaneError
from disttrain.worlds.process_groups import FOR_LANES, keep_for, new_group, shared_group
from disttrain.worlds.side_stream import PinnedCopy, SideStream
from disttrain.worlds.stacked_world import AbsentLane
from disttrain.worlds.traffic import KIND, Traffic, all_reduce_wire_bytes, all_to_all_wire_bytes
from disttrain.worlds.world import CPU, InFlight, Lane, World, members_of

_all_gather = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor  # its name before torch 2.13
_reduce_scatter = getattr(dist, "reduce_scatter_single", None) or dist.reduce_scatter_tensor
DESCRIPTION_BYTES = 256
"""The size of the text by which workers compare their calls in debug mode."""


class TorchWorld(World):
    """The workers of a process group, by default of all processes; this process is one of them (``L = 1``).

    Only one thread at a time may call its primitives. Communication in other threads needs a :meth:`lane`.

    Args:
        group: the process group; None for torch's default group.
        timeout: the longest time that a lane's message may take; by default the group's.
        debug: makes each primitive first check that all workers call the same one, and lanes check that jobs obey the rules.
        traffic: the counters of bytes and waiting to add to; by default new ones.
        device: the device of the algorithm's tensors. Metadata stays on the CPU.
    """

    name = "world"
    row = "all-reduce"
    """The line of the timeline (`trace.py`) on which this world's asynchronous messages, or a lane's jobs, are shown."""

    def __init__(
        self,
        group: ProcessGroup | None = None,
        timeout: timedelta | None = None,
        debug: bool = False,
        traffic: Traffic | None = None,
        device: torch.device = CPU,
    ) -> None:
        group = group or dist.group.WORLD
        self._given_group = group
        self.timeout = timeout or timeout_of(group)
        self.debug = debug
        self.traffic = traffic or Traffic()
        self.device = device
        self.size = dist.get_world_size(group)
        self.rank = dist.get_rank(group)
        self.ids = torch.tensor([dist.get_rank()], device="cpu")
        self.positions = torch.tensor([self.rank], device="cpu")
        self._calls = 0
        self._pinned = PinnedCopy()
        self._for_cpu = group
        if "cpu:" not in dist.get_backend_config(group):  # nccl alone, as many scripts set it up, sends nothing from a CPU
            self._for_cpu = new_group(dist.get_process_group_ranks(group), self.timeout)
        keep_for(self, self._for_cpu)

    @cached_property
    def group(self) -> ProcessGroup | None:
        """The process group for tensors on this world's device. Whoever may use it longer than the world calls ``keep_for``."""
        return self._given_group

    @property
    def has_nccl(self) -> bool:
        return "cuda:nccl" in dist.get_backend_config(self.group)

    def start_mean_(self, x: Tensor) -> torch.futures.Future[Tensor]:
        """Starts to overwrite ``x`` (any shape) with its mean over all workers; nobody may touch it until the future is done.

        Uses torch's own asynchronous all-reduce, so a plain mean needs no thread of ours. If ``x`` is on a GPU and there is no
        nccl, the call blocks, and returns a finished future.
        """
        if x.is_cuda and not self.has_nccl:
            done: torch.futures.Future[Tensor] = torch.futures.Future(devices=[x.device])
            done.set_result(x.copy_(self.mean(x[None])[0]))
            return done
        self._check_order("mean", x)
        num_bytes = x.numel() * x.element_size()  # x may be sparse, which has no nbytes
        wire_bytes = all_reduce_wire_bytes(num_bytes, self.size)
        self.traffic.add(num_bytes, wire_bytes, self.hosts.in_a_ring(wire_bytes))
        return self._start_mean_(x)

    def _start_mean_(self, x: Tensor) -> torch.futures.Future[Tensor]:
        """Scales by the reciprocal before the sum, as torch DDP does, so the results are bitwise identical to DDP's."""
        x.mul_(1.0 / self.size)
        in_background = is_in_the_background()
        trace = None if in_background else self.traffic.trace  # a lane's job is traced whole
        start = time.perf_counter()
        megabytes = x.numel() * x.element_size() / 1e6
        future: torch.futures.Future[list[Tensor]] = dist.all_reduce(x, group=self._group(x), async_op=True).get_future()
        wait = None if in_background else self.traffic.begin_wait()

        def finish(sum_: torch.futures.Future[list[Tensor]]) -> Tensor:  # may run in a thread of the backend
            self.traffic.end_wait(wait)
            sum_.value()  # raises what went wrong; without it, a lost peer is silent
            if trace is not None:
                trace.add(self.row, f"{megabytes:.2f} MB", start, time.perf_counter())
            return x

        return future.then(finish)

    def gather_into_(self, rows: Tensor, own: Tensor) -> None:
        """Fills ``rows [size, b]`` with each worker's ``own [b]``, by the backend's all-gather. Both must be contiguous."""
        self._in_place("gather", partial(_all_gather, rows.view(-1), own), own, rows)

    def scatter_sum_into_(self, own: Tensor, rows: Tensor) -> None:
        """Fills ``own [b]`` with the sum of the workers' rows for it, by the backend's reduce-scatter, also in place."""
        self._in_place("scatter_sum", partial(_reduce_scatter, own, rows.view(-1)), rows, rows)

    def _in_place(self, name: str, collective: Callable[..., object], sent: Tensor, rows: Tensor) -> None:
        """Runs a collective that needs no memory of its own on a GPU, and counts it as a ring."""

        def call() -> Tensor:
            self._check_order(name, rows)
            wire_bytes = all_to_all_wire_bytes(rows.nbytes, self.size)
            self.traffic.add(sent.nbytes, wire_bytes, self.hosts.in_a_ring(wire_bytes))
            with torch.inference_mode(rows.is_inference()):  # a lane's thread does not have its caller's mode
                collective(group=self._group(rows))
            return rows.new_empty(0)  # a job's result may share no memory

        call.__qualname__ = name
        self._blocking(call)

    def swap_with_all(self, own: Tensor, sizes: Sequence[int]) -> Tensor:
        """Sends a vector to all other workers, and returns theirs one after another. These may be empty, and differ in length.

        ``sizes`` has their lengths, and 0 for this worker. The caller counts the bytes that leave the host.
        """

        def call() -> Tensor:
            self._check_order("swap_with_all", own[:0])
            self.traffic.add(own.nbytes, own.nbytes * (self.size - 1), host_bytes=0)
            if own.is_cuda and self.has_nccl:
                return self._swap_by_nccl(own, sizes)
            send = partial(self._swap_by_gloo, sizes=sizes)
            return self._through_the_host("swap_with_all", send, own) if own.is_cuda else send(own)

        call.__qualname__ = "swap_with_all"
        return self._blocking(call)

    def _swap_by_nccl(self, own: Tensor, sizes: Sequence[int]) -> Tensor:
        received = own.new_empty(sum(sizes))
        sent_sizes = [0 if rank == self.rank else len(own) for rank in range(self.size)]
        sent = own.expand(self.size - 1, -1).contiguous().view(-1)
        dist.all_to_all_single(received, sent, list(sizes), sent_sizes, group=self.group)
        return received

    def _swap_by_gloo(self, own: Tensor, sizes: Sequence[int]) -> Tensor:
        received = own.new_empty(sum(sizes))
        peers = [rank for rank in range(self.size) if rank != self.rank and len(own)]
        buffers = {rank: part for rank, part in enumerate(received.split(list(sizes))) if len(part)}
        self._swap(dict.fromkeys(peers, own), buffers, self._for_cpu)
        return received

    def lane(self, name: str, ranks: Sequence[int] | None = None, in_step: bool = False) -> Lane:
        """Creates a lane for the members ``ranks`` of this world; None: all.

        It has a gloo group, with 3 threads. With ``in_step``, the tensors of a GPU travel by nccl.
        """
        ranks_inside = members_of(ranks, self.size)
        self._check_order(f"lane {name!r} of {ranks_inside}", self.ids)
        if self.rank not in ranks_inside:
            return AbsentLane(len(ranks_inside))
        everybody = dist.get_process_group_ranks(self._for_cpu)
        members = [everybody[rank] for rank in ranks_inside]
        kind = NcclLane if in_step and self.has_nccl and self.device.type == "cuda" else TorchLane
        lane = kind(self, name, new_group(members, self.timeout))
        lane.hosts = self.hosts.among(ranks_inside)
        return lane

    def note_hosts(self, names: Sequence[Hashable]) -> None:
        """Stores each worker's host, to count the bytes between hosts. Only lanes that are created afterwards inherit them."""
        self.hosts = Hosts.of(names, self.rank)
        self.traffic.spans_hosts = self.hosts.are_several

    def _group(self, x: Tensor) -> ProcessGroup | None:
        return self.group if x.is_cuda else self._for_cpu

    def _mean(self, x: Tensor) -> Tensor:
        """Averages over all workers. The backend's all-reduce chooses the order of summation."""
        if not x.is_cuda:
            return self._start_mean_(x.clone()).wait()
        mean = x * (1.0 / self.size)
        dist.all_reduce(mean, group=self.group)  # a future would record the result on other streams, which delays its reuse
        return mean

    def _gather(self, x: Tensor) -> Tensor:
        if x.is_cuda:
            return send_aligned(self._gather_by_nccl, x)[None]
        everybody = torch.empty(self.size, *x.shape[1:], dtype=x.dtype, device=x.device)
        self._swap_rows(x.contiguous().expand_as(everybody), everybody)
        return everybody[None]

    def _gather_by_nccl(self, row: Tensor) -> Tensor:
        everybody = row.new_empty(self.size, *row.shape[1:])
        _all_gather(everybody, row, group=self.group)
        return everybody

    def _transpose(self, x: Tensor) -> Tensor:
        if x.is_cuda:
            return send_aligned(self._transpose_by_nccl, x[0])[None]
        for_me = torch.empty(x.shape[1:], dtype=x.dtype, device=x.device)
        self._swap_rows(x[0].contiguous(), for_me)
        return for_me[None]

    def _transpose_by_nccl(self, rows: Tensor) -> Tensor:
        for_me = rows.new_empty(rows.shape)
        dist.all_to_all_single(raw(for_me), raw(rows), group=self.group)
        return for_me

    def _scatter_mean(self, x: Tensor) -> Tensor:
        """Uses nccl's reduce-scatter on a GPU. It adds in an order of its own, but needs no memory for all workers' rows."""
        if not x.is_cuda or x.element_size() < 4 or self.size == 1:  # nccl would not add 16-bit floats in float32
            return super()._scatter_mean(x)
        return send_aligned(self._scatter_sum_by_nccl, x[0]).mul_(1.0 / self.size)

    def _scatter_sum_by_nccl(self, rows: Tensor) -> Tensor:
        total = rows.new_empty(1, *rows.shape[1:])
        _reduce_scatter(total, rows, group=self.group)
        return total

    def _swap_rows(self, rows: Tensor, received: Tensor) -> None:
        """Sends each worker its row of ``rows``, and receives one from each.

        gloo's own all-gather and all-to-all send before they are ready to receive. Then two workers often take turns on a link
        that could carry both directions at once.
        """
        received[self.rank] = rows[self.rank]
        peers = [rank for rank in range(self.size) if rank != self.rank]
        self._swap({peer: rows[peer] for peer in peers}, {peer: received[peer] for peer in peers}, self._group(rows))

    def _broadcast(self, x: Tensor) -> Tensor:
        row = x.clone(memory_format=torch.contiguous_format)
        dist.broadcast(raw(row), group=self._group(x), group_src=0)
        return row

    def _exchange(self, x: Tensor, senders: Tensor, receivers: list[int]) -> Tensor:
        row = x[0].contiguous()
        peers = senders[0].tolist()
        received = x.new_empty(*senders.shape, *x.shape[1:])
        buffers = {peer: received[0, peers.index(peer)] for peer in peers if peer != self.rank}
        self._swap(dict.fromkeys(receivers, row), buffers, self._group(x))
        for index, peer in enumerate(peers):
            if peer == self.rank:
                received[0, index] = row
            elif index > peers.index(peer):  # a peer that is named twice has sent only once
                received[0, index] = buffers[peer]
        return received

    def _swap(self, sent: Mapping[int, Tensor], received: Mapping[int, Tensor], group: ProcessGroup | None) -> None:
        """Sends and receives point to point; both mappings are keyed by the peer. Posts the receives before the sends."""
        operations = [dist.P2POp(dist.irecv, raw(row), group=group, group_peer=peer) for peer, row in received.items()]
        operations += [dist.P2POp(dist.isend, raw(row), group=group, group_peer=peer) for peer, row in sent.items()]
        if not operations:  # torch refuses an empty batch
            return
        for work in dist.batch_isend_irecv(operations):
            work.wait()

    def _call(self, name: str, x: Tensor, wire_bytes: int | None, primitive: Callable[[Tensor], Tensor]) -> Tensor:
        """Runs every public primitive of ``World``. Adds the debug check, the copy from a GPU for gloo, and the timing."""

        def call() -> Tensor:
            self._check_order(name, x)
            self._count_the_call(name, x, wire_bytes)
            return self._through_the_host(name, primitive, x) if x.is_cuda and not self.has_nccl else primitive(x)

        call.__qualname__ = name  # for traces and messages
        return self._blocking(call)

    def _through_the_host(self, name: str, primitive: Callable[[Tensor], Tensor], x: Tensor) -> Tensor:
        """Runs a primitive by gloo for a tensor on a GPU. This worker's own row of a gather need not be copied back."""
        result = primitive(self._pinned(x))
        if name != "gather":
            return result.to(x.device, non_blocking=True)
        rows = x.new_empty(result.shape)
        rows[0, self.rank] = x[0]
        for others in (slice(0, self.rank), slice(self.rank + 1, self.size)):
            rows[0, others].copy_(result[0, others], non_blocking=True)
        return rows

    def _blocking(self, call: Callable[[], Tensor]) -> Tensor:
        """Runs a primitive, and counts its time as exposed."""
        with self.traffic.waiting(self.device):
            return call()

    def _check_order(self, call: str, x: Tensor) -> None:
        """In debug mode, checks that all workers make the same call. Backends match messages by order alone."""
        if not self.debug:
            return
        self._calls += 1
        text = f"call {self._calls}: {call} of {str(x.dtype).removeprefix('torch.')} {list(x.shape)}{self._job_name()}"
        padded = text.encode()[:DESCRIPTION_BYTES].ljust(DESCRIPTION_BYTES)
        mine = torch.frombuffer(bytearray(padded), dtype=torch.uint8)
        everybody = [bytes(row.tolist()).decode().strip() for row in self._gather(mine[None])[0]]
        for rank, other in enumerate(everybody):
            if other != everybody[0]:
                raise LaneError(f"the workers are out of order on {self.name}: worker 0 is at {everybody[0]}; {rank} at {other}")

    def _job_name(self) -> str:
        """Returns the end of a call's description in :meth:`_check_order`. A lane names its running job there."""
        return ""


def timeout_of(group: Any) -> timedelta | None:
    """The timeout that a process group was given, which torch does not pass on to further groups; None if it is unknown."""
    backends = [group._get_backend(device) for device in group._device_types]
    named = {backend.name().removesuffix("2"): backend for backend in backends}  # from torch 2.15 on, nccl calls itself nccl2
    timeouts = {name: backend.options._timeout for name, backend in named.items() if name in ("gloo", "nccl")}
    if timeouts.get("nccl") == default_pg_nccl_timeout:  # nobody has chosen it, and gloo's default suits a slow link better
        timeouts.pop("nccl", None)
    return max(timeouts.values(), default=None)


def raw(x: Tensor) -> Tensor:
    """Views a contiguous tensor as bytes ``[numel · element_size]``, because gloo does not know all dtypes, such as int16."""
    return x.view(-1).view(torch.uint8)


class TorchLane(TorchWorld, Lane):
    """A lane with a gloo group of its own, for some or all workers of ``world``.

    :meth:`start` puts a job into a queue, and the lane's one thread runs the jobs in order. An :class:`NcclLane` has no thread.

    A primitive that is called outside a job becomes a job, and waits behind the earlier ones. Time counts as exposed when a
    caller waits, not when the lane's own thread does. Once a job has failed, all later jobs fail with its error.
    """

    def __init__(self, world: TorchWorld, name: str, group: ProcessGroup | None) -> None:
        super().__init__(group, world.timeout, world.debug, world.traffic, world.device)
        self._open(name)

    def _open(self, name: str) -> None:
        """Sets up the queue and the CUDA stream. Subclasses without a process group call it in place of ``__init__``."""
        self.name = f"lane {name!r}"
        self.row = f"lane {name}"
        self.rows = torch.tensor([0], device="cpu")  # this process's only worker is a member
        self._stream = SideStream(self.device) if self.device.type == "cuda" else None
        self._other_stream: SideStream | None = None
        self._jobs = JobQueue(self.name, self.device)
        weakref.finalize(self, self._jobs.stop_waiting).atexit = False
        self._running = ""  # the name of the job that runs now
        self._job_thread_id = 0
        self._broken: BaseException | None = None  # the error of the job that has failed
        self.runs_inline = runs_inline(self)

    def start(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        return self._start(job, arguments, holds_arguments=False)

    def _start(self, job: Callable[..., Any], arguments: tuple[Any, ...], holds_arguments: bool) -> InFlight:
        if self.is_inside:
            raise LaneError(f"{name_of(job)} was started by a job on its own {self.name}, and would wait for it for ever")
        in_flight = InFlight(self.traffic, job, arguments, self._stream, self.debug, holds_arguments)
        if self.runs_inline:
            self._run(in_flight)
        else:
            self._enqueue(in_flight)
        return in_flight

    def start_overlapping(self, job: Callable[..., Any], *arguments: Any) -> InFlight:
        """With nccl, alternates between two streams, so that one job's kernels need not wait for the last job's message.

        The messages keep the order in which they were launched.
        """
        if not self.runs_inline or self._stream is None:
            return self.start(job, *arguments)
        if self._other_stream is None:
            self._other_stream = SideStream(self.device)
        self._stream, self._other_stream = self._other_stream, self._stream
        return self._start(job, arguments, holds_arguments=True)

    def _enqueue(self, in_flight: InFlight) -> None:
        self._jobs.put(partial(self._run, in_flight))

    def _run(self, in_flight: InFlight) -> None:
        self._job_thread_id = threading.get_ident()  # first, or is_inside could be true for the previous job's thread
        self._running = name_of(in_flight.job)
        if self._broken is None:
            with self.traffic.during(self.row, self._running):
                self._broken = in_flight.run(self.traffic.compression.job(self.device))
        else:
            in_flight.fail(self._broken)  # the workers are out of step here: later jobs would hang or return wrong values
        self._running = ""

    def on_its_stream(self) -> AbstractContextManager[None]:
        return nullcontext() if self._stream is None else self._stream.running(None)

    @property
    def is_inside(self) -> bool:
        return bool(self._running) and threading.get_ident() == self._job_thread_id

    def _blocking(self, call: Callable[[], Tensor]) -> Tensor:
        """Runs a primitive in a job, and starts one if the caller is none. Only waiting for a job counts as exposed here."""
        if not self.is_inside:
            result: Tensor = self.run(update_wrapper(partial(self._blocking, call), call))
            return result
        with self.traffic.compression.message(self.device) as interval:
            result = call()
            interval[KIND] = result.numel()
        return result

    def _job_name(self) -> str:
        return f" in {self._running}"


class NcclLane(TorchLane):
    """A lane that sends tensors on a GPU by nccl.

    A job runs at once in the caller's thread, because nccl blocks only the GPU. A GPU handles messages in the order in which they
    were started. So that order must be the same on all workers, over all lanes together: it is the training loop's.

    Therefore all such lanes with the same members share one communicator. A lane that only runs jobs connects none.

    The kernels of two communicators may run side by side, as they do on torch's hybrid mesh. We set no variable of nccl to order
    them: that would order the program's own communicators too, and hang one that sends from two threads.

    Attributes:
        takes_turns: whether each message waits on the GPU for the end of the last one of any such lane.
    """

    takes_turns = False
    _last_turns: ClassVar[dict[torch.device, torch.cuda.Event]] = {}

    @property
    def has_nccl(self) -> bool:
        return True

    @cached_property
    def group(self) -> ProcessGroup:
        """The shared group. The first lane that needs it connects it, so all members must come here together."""
        return shared_group(FOR_LANES, dist.get_process_group_ranks(self._for_cpu), self.timeout, self.device)

    def _blocking(self, call: Callable[[], Tensor]) -> Tensor:
        if not (self.takes_turns and self.is_inside):
            return super()._blocking(call)
        stream = torch.cuda.current_stream(self.device)
        if self.device in self._last_turns:
            stream.wait_event(self._last_turns[self.device])
        result = super()._blocking(call)
        self._last_turns[self.device] = stream.record_event()
        return result

    def run(self, job: Callable[[], Any]) -> Any:
        """Runs a job on the caller's stream, which would wait anyway.

        A result from another stream could be reused only once the GPU has passed it. The host runs far ahead of a slow link, so
        it would reserve memory for all messages of a step.
        """
        in_flight = InFlight(self.traffic, job, debug=self.debug)
        with in_flight.waiting(self.device):
            self._run(in_flight)
        return in_flight.result()


def runs_inline(lane: TorchLane) -> bool:
    """Returns whether a lane runs its jobs in the caller's thread, as it does if nccl sends."""
    return lane.device.type == "cuda" and lane.has_nccl
