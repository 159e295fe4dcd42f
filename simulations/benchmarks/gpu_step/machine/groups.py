"""Process groups whose other members are absent. They record each message, and send nothing.

As in ``ProcessGroupNCCL``, a blocking collective runs on the caller's stream, and any other on the group's own stream. The
collectives of one group run in order. nccl connects a group's *communicator* at its first message from a GPU, or at once if the
group is made with a ``device_id``. The model is the same under every torch, although from 2.15 on nccl always connects at once.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import cached_property
from types import SimpleNamespace
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d
from torch.futures import Future
from torch.utils._python_dispatch import _disable_current_modes

from simulations.benchmarks.gpu_step.costs import COSTS
from simulations.benchmarks.gpu_step.machine import futures
from simulations.benchmarks.gpu_step.machine.copies import fill_from, value_of
from simulations.benchmarks.gpu_step.machine.cuda import Stream, current_stream
from simulations.benchmarks.gpu_step.machine.devices import CUDA, touch
from simulations.benchmarks.gpu_step.machine.kernels import cost_of, launch_kernel
from simulations.benchmarks.gpu_step.machine.peers import echo
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER, Queue
from simulations.benchmarks.gpu_step.machine.routes import Cluster, Routes, Way
from simulations.benchmarks.gpu_step.machine.tensors import (
    META,
    allocate,
    extents_of,
    has_no_values,
    leases_of,
    memory_of,
    record_stream,
)
from simulations.benchmarks.gpu_step.machine.values import DATA
from simulations.benchmarks.gpu_step.trace import ALIGNMENT, Communicator, Entry, Kind


class Work(dist.Work):
    """The ``stashed`` tensors keep their memory until somebody waits, or else until the collective has ended."""

    def __init__(self, entry: Entry, result: Sequence[Tensor], stashed: Sequence[Tensor] = ()) -> None:
        super().__init__()
        self._entry = entry
        self._result = list(result)
        self._stashed = leases_of(stashed)
        for lease in self._stashed:
            lease.collectives.add(entry)

    def wait(self, timeout: timedelta | None = None) -> bool:
        if self._entry.transport == "nccl":
            current_stream(CUDA).queue.wait_for((self._entry,))
            while self._stashed:
                self._stashed.pop().collectives.discard(self._entry)
        else:
            RECORDER.wait(Kind.WAIT, "gloo", [self._entry])
        return True

    def is_completed(self) -> bool:
        return True

    def get_future(self) -> Future:
        if self._entry.transport == "nccl":
            return futures.completed(self._result, on_the_gpu=(self._entry,))
        return futures.completed(self._result, on_the_host=(self._entry,))


class Buffers(NamedTuple):
    """The tensors of a message. ``divided`` are those of them that have an equal part for each rank."""

    sent: Sequence[Tensor]
    received: Sequence[Tensor]
    divided: Sequence[Tensor] = ()

    def are_aligned(self, num_ranks: int) -> bool:
        starts = [extent.start for extent in extents_of([*self.sent, *self.received])]
        part_sizes = [each.nbytes // num_ranks for each in self.divided if num_ranks > 1]
        return all(each % ALIGNMENT == 0 for each in (*starts, *part_sizes))


@contextmanager
def _unrecorded() -> Iterator[None]:
    with torch.no_grad(), _disable_current_modes():
        yield


class Group(dist.ProcessGroup):
    """Takes the place of both of torch's backends. Torch calls its methods under these names, from Python and from C++."""

    cluster: Cluster
    supports_splitting = False

    def __init__(self, store: Any, rank: int, size: int, options: Any = None, timeout: timedelta | None = None, **_: Any) -> None:
        super().__init__(rank, size)
        self.options = SimpleNamespace(_timeout=timeout or options._timeout)
        self._name = self._description = ""
        self._num_messages = 0
        self._last_by_nccl: tuple[Entry, ...] = ()
        self._is_ours = RECORDER.owner() == "exchange"
        self._is_eager = False
        self._is_destroyed = False
        self._communicators: dict[int | None, Communicator] = {}  # the group's own is under None, and a pair's under the peer

    # --- what torch asks of a backend --------------------------------------------------------------------------------

    class Options:
        """Those of nccl, which torch only fills in."""

    def _set_sequence_number_for_group(self) -> None:
        pass

    def _get_sequence_number_for_group(self) -> int:
        return self._num_messages

    def _set_group_name(self, name: str) -> None:
        self._name = name

    def _set_group_desc(self, description: str) -> None:
        self._description = description

    group_name = property(lambda self: self._name)
    group_desc = property(lambda self: self._description)

    @property
    def _device_types(self) -> list[torch.device]:
        return [torch.device(each.partition(":")[0]) for each in dist.get_backend_config(self).split(",")]

    def _get_backend(self, device: torch.device) -> "Group":
        return self

    def getBackendName(self) -> str:  # noqa: N802
        return "nccl" if self._has_nccl else "gloo"

    def shutdown(self) -> None:
        self._is_destroyed = True
        for communicator in self._communicators.values():
            communicator.is_destroyed = True

    abort = shutdown

    # --- communicators -----------------------------------------------------------------------------------------------

    def connect_eagerly(self, device: torch.device) -> None:
        if self._has_nccl:
            self._is_eager = True
            touch(device)
            self._communicator()

    def _communicator(self, lone_peer: int | None = None) -> Communicator:
        """A send or a receive outside a batch has a ``lone_peer``. It connects that pair, unless the group is eager."""
        key = None if self._is_eager else lone_peer
        if key not in self._communicators:
            self._communicators[key] = Communicator(self.size() if key is None else 2, self._is_ours, RECORDER.place())
            RECORDER.trace.communicators.append(self._communicators[key])
        return self._communicators[key]

    # --- recording ---------------------------------------------------------------------------------------------------

    @cached_property
    def _has_nccl(self) -> bool:
        return "cuda:nccl" in dist.get_backend_config(self)

    @cached_property
    def _ranks(self) -> list[int]:
        return dist.get_process_group_ranks(self)

    @cached_property
    def _routes(self) -> Routes:
        return Routes(self.cluster, self._ranks)

    @cached_property
    def _own_stream(self) -> Stream:
        return Stream(CUDA, queue=Queue(f"of nccl's group {self._name}"))

    @cached_property
    def _gloos_queue(self) -> Queue:
        return Queue(f"of gloo's group {self._name}")

    def _transport(self, tensor: Tensor) -> str:
        if self._is_destroyed:
            raise RuntimeError(f"the process group {self._name} was destroyed")
        if tensor.is_cuda and not self._has_nccl:
            raise NotImplementedError("the instrument does not model how gloo itself sends tensors from a GPU")
        if not tensor.is_cuda and "cpu:" not in dist.get_backend_config(self):
            raise RuntimeError("No backend type associated with device type cpu")
        return "nccl" if tensor.is_cuda else "gloo"

    def _record(self, name: str, way: Way, options: Any, buffers: Buffers, result: Sequence[Tensor] | None = None) -> Work:
        """Records a collective. Its ``result`` is by default what it receives."""
        is_asynchronous = getattr(options, "asyncOp", True)
        entry = self._launch(name, way, buffers, is_asynchronous)
        stashed = [*buffers.sent, *buffers.received] if is_asynchronous else []
        return Work(entry, buffers.received if result is None else result, stashed)

    def _launch(self, name: str, way: Way, buffers: Buffers, is_asynchronous: bool, lone_peer: int | None = None) -> Entry:
        RECORDER.work(COSTS.COLLECTIVE_SECONDS)
        self._num_messages += 1
        fields = way._asdict() | {"reads": extents_of(buffers.sent), "writes": extents_of(buffers.received)}
        if way.transport == "gloo":
            return RECORDER.launch(Kind.MESSAGE, name, 0, self._gloos_queue, **fields)
        touch(CUDA)
        fields |= {"communicator": self._communicator(lone_peer), "is_aligned": buffers.are_aligned(self.size())}
        stream = self._own_stream if is_asynchronous else current_stream(CUDA)
        stream.queue.wait_for((*current_stream(CUDA).queue.tail, *self._last_by_nccl))
        entry = RECORDER.launch(Kind.MESSAGE, name, 1, stream.queue, **fields)
        self._last_by_nccl = (entry,)
        return entry

    def _hear(self, said: Callable[[int], Tensor], heard: Tensor | Sequence[Tensor]) -> None:
        """Fills ``heard``, which has a part for each member, with what those say in the place of ``said(member)``."""
        with _unrecorded():
            if isinstance(heard, Tensor) and has_no_values(heard):
                fill_from(heard, said(0))
                return
            parts = heard.view(self.size(), -1) if isinstance(heard, Tensor) else heard
            for member, part in enumerate(parts):
                echo(self.cluster, self._ranks[member], said(member), part)

    def _reduce(self, own: Tensor, result: Tensor, options: Any) -> None:
        factor = self.size() if options is None or options.reduceOp == dist.ReduceOp.SUM else 1
        with _unrecorded():
            if has_no_values(result):
                value = value_of(own)
                contents = memory_of(result).contents
                exact = contents.exact if own is result and own.nbytes == own.untyped_storage().nbytes() else None
                contents.write(result, DATA if value is DATA else value * factor)
                if exact is not None:  # such as a table of flags, on which the workers agree
                    contents.exact = (exact * factor).to(exact.dtype)
            else:
                result.copy_(own.reshape(-1)[: result.numel()].view(result.shape) * factor)

    # --- collectives -------------------------------------------------------------------------------------------------

    def allreduce(self, tensors: list[Tensor], options: Any = None) -> Work:
        for tensor in tensors:
            self._reduce(tensor, tensor, options)
        way = self._routes.all_reduce(self._transport(tensors[0]), sum(each.nbytes for each in tensors))
        return self._record("all-reduce", way, options, Buffers(tensors, tensors))

    allreduce_coalesced = allreduce

    def broadcast(self, tensors: list[Tensor], options: Any = None) -> Work:
        way = self._routes.broadcast(self._transport(tensors[0]), tensors[0].nbytes)
        return self._record("broadcast", way, options, Buffers(tensors, tensors))  # it writes on all ranks but one

    def barrier(self, opts: Any = None) -> Work:
        return self._record("barrier", self._routes.all_reduce("gloo", 1), opts, Buffers([], []))

    def all_gather_single(self, whole: Tensor, own: Tensor, options: Any = None) -> Work:
        self._hear(lambda member: own, whole)
        way = self._routes.ring(self._transport(own), whole.nbytes)
        return self._record("all-gather", way, options, Buffers([own], [whole], divided=[whole]))

    def allgather(self, lists: list[list[Tensor]], own: list[Tensor], options: Any = None) -> Work:
        self._hear(lambda member: own[0], lists[0])
        way = self._routes.ring(self._transport(own[0]), sum(each.nbytes for each in lists[0]))
        return self._record("all-gather", way, options, Buffers(own, lists[0]))

    def reduce_scatter_single(self, part: Tensor, whole: Tensor, options: Any = None) -> Work:
        self._reduce(whole, part, options)
        way = self._routes.ring(self._transport(whole), whole.nbytes)
        return self._record("reduce-scatter", way, options, Buffers([whole], [part], divided=[whole]))

    def all_to_all_single(
        self, received: Tensor, sent: Tensor, received_sizes: list[int], sent_sizes: list[int], options: Any = None
    ) -> Work:
        with _unrecorded():
            heard, said = self._parts(received, received_sizes), self._parts(sent, sent_sizes)
        return self.alltoall(heard, said, options, [received])

    _allgather_base, _reduce_scatter_base, alltoall_base = all_gather_single, reduce_scatter_single, all_to_all_single

    def _parts(self, tensor: Tensor, sizes: list[int]) -> Sequence[Tensor]:
        return tensor.split(sizes or [len(tensor) // self.size()] * self.size())

    def alltoall(
        self, received: Sequence[Tensor], sent: Sequence[Tensor], options: Any = None, result: list[Tensor] | None = None
    ) -> Work:
        self._hear(sent.__getitem__, received)
        sizes = [{member: each.nbytes for member, each in enumerate(tensors)} for tensors in (sent, received)]
        way = self._routes.direct(self._transport(sent[0]), *sizes)
        return self._record("all-to-all", way, options, Buffers(sent, received), result)

    def swap(
        self, sent: Sequence[tuple[int, Tensor]], received: Sequence[tuple[int, Tensor]], lone_peer: int | None = None
    ) -> Work:
        """Sends and receives tensors, each with its peer, as one message. A peer answers with what it gets, or any other does.

        Unlike a collective, it keeps its tensors by ``record_stream``.
        """
        if not sent and not all(has_no_values(tensor) for _, tensor in received):
            raise NotImplementedError(f"the instrument cannot know what worker {self._ranks[received[0][0]]} sends here")
        said = dict(sent)
        with _unrecorded():
            for peer, tensor in received if sent else ():
                echo(self.cluster, self._ranks[peer], said.get(peer, sent[0][1]), tensor)
        way = self._routes.direct(self._transport([*sent, *received][0][1]), _bytes_by_peer(sent), _bytes_by_peer(received))
        buffers = Buffers([tensor for _, tensor in sent], [tensor for _, tensor in received])
        entry = self._launch("send and receive", way, buffers, is_asynchronous=True, lone_peer=lone_peer)
        if way.transport == "nccl":
            record_stream([*buffers.sent, *buffers.received], self._own_stream.queue)
        return Work(entry, buffers.received)

    def send(self, tensors: list[Tensor], peer: int, tag: int = 0) -> Work:
        return self.swap([(peer, tensors[0])], [], lone_peer=peer)

    def recv(self, tensors: list[Tensor], peer: int, tag: int = 0) -> Work:
        return self.swap([], [(peer, tensors[0])], lone_peer=peer)


class _GroupOfNCCL2(Group):
    """Takes the place of nccl from torch 2.15 on, which is also given its device."""

    def __init__(self, store: Any, rank: int, size: int, options: Any, device: torch.device | None = None) -> None:
        super().__init__(store, rank, size, options)


def _bytes_by_peer(tensors: Sequence[tuple[int, Tensor]]) -> dict[int, int]:
    sizes = dict.fromkeys((peer for peer, _ in tensors), 0)
    for peer, tensor in tensors:
        sizes[peer] += tensor.nbytes
    return sizes


def _batch_isend_irecv(operations: list[dist.P2POp]) -> list[Work]:
    sent = [(each.group_peer, each.tensor) for each in operations if each.op is dist.isend]
    received = [(each.group_peer, each.tensor) for each in operations if each.op is dist.irecv]
    RECORDER.work(len(operations) * COSTS.OPERATION_SECONDS)
    return [(operations[0].group or dist.group.WORLD).swap(sent, received)]


def functional(function: Any, args: Sequence[Any]) -> Tensor:
    """Runs one of the functional collectives that DTensor uses. It is recorded as if its result were waited for at once."""
    name, own = function.overloadpacket.__name__, args[0]
    if name in ("wait_tensor", "_wrap_tensor_autograd"):
        return own
    group = args[-1] if isinstance(args[-1], Group) else distributed_c10d._resolve_process_group(args[-1])
    methods = {"all_gather_into_tensor": group.all_gather_single, "reduce_scatter_tensor": group.reduce_scatter_single}
    if name != "all_reduce" and name not in methods:
        raise NotImplementedError(f"the instrument does not know the functional collective {name}")
    rows = {"all_gather_into_tensor": group.size(), "reduce_scatter_tensor": 1 / group.size()}.get(name)
    result = torch.empty(own.shape if rows is None else (round(rows * len(own)), *own.shape[1:]), dtype=own.dtype, device=META)
    allocate(result, CUDA)
    if rows is None:
        launch_kernel("clone", cost_of("clone", args, [own], [], [result]), [own], [result])
    (group.allreduce([result]) if rows is None else methods[name](result, own)).wait()
    return result


def _new_process_group(*arguments: Any, device_id: torch.device | None = None, **options: Any) -> Any:
    """Connects where torch would call ``eager_connect_single_device``. At that point, a group does not yet know its backends."""
    group, store = _REAL_NEW_PROCESS_GROUP(*arguments, device_id=device_id, **options)
    if device_id is not None and isinstance(group, Group):
        group.connect_eagerly(device_id)
    return group, store


_REAL_NEW_PROCESS_GROUP = distributed_c10d._new_process_group_helper


def install(cluster: Cluster) -> None:
    Group.cluster = cluster
    distributed_c10d._new_process_group_helper = _new_process_group
    distributed_c10d.ProcessGroupGloo = distributed_c10d.ProcessGroupNCCL = Group
    distributed_c10d.ProcessGroupNCCL2 = _GroupOfNCCL2
    distributed_c10d._maybe_attach_flight_recorder = lambda *_: None  # it needs a backend in C++
    distributed_c10d.is_nccl_available = dist.is_nccl_available = lambda: True
    distributed_c10d.batch_isend_irecv = dist.batch_isend_irecv = _batch_isend_irecv
