"""Process groups whose other members are absent. They record each message, and send nothing.

As in ``ProcessGroupNCCL``, a blocking collective runs on the caller's stream, and any other on the group's own stream. The
collectives of one group run in order.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from functools import cached_property
from types import SimpleNamespace
from typing import Any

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
from simulations.benchmarks.gpu_step.machine.peers import echo
from simulations.benchmarks.gpu_step.machine.recorder import RECORDER, Queue
from simulations.benchmarks.gpu_step.machine.routes import Cluster, Routes, Way
from simulations.benchmarks.gpu_step.machine.tensors import META, allocate, has_no_values, memory_of
from simulations.benchmarks.gpu_step.machine.values import DATA
from simulations.benchmarks.gpu_step.trace import Entry, Kind
from tests.fake_cuda import CUDA


class Work(dist.Work):
    def __init__(self, entry: Entry, result: list[Tensor]) -> None:
        super().__init__()
        self._entry = entry
        self._result = result

    def wait(self, timeout: timedelta | None = None) -> bool:
        if self._entry.transport == "nccl":
            current_stream().queue.wait_for((self._entry,))
        else:
            RECORDER.wait(Kind.WAIT, "gloo", [self._entry])
        return True

    def is_completed(self) -> bool:
        return True

    def get_future(self) -> Future:
        if self._entry.transport == "nccl":
            return futures.completed(self._result, on_the_gpu=(self._entry,))
        return futures.completed(self._result, on_the_host=(self._entry,))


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
        return Stream(queue=Queue(f"of nccl's group {self._name}"))

    @cached_property
    def _gloos_queue(self) -> Queue:
        return Queue(f"of gloo's group {self._name}")

    def _transport(self, tensor: Tensor) -> str:
        if tensor.is_cuda and not self._has_nccl:
            raise NotImplementedError("the instrument does not model how gloo itself sends tensors from a GPU")
        if not tensor.is_cuda and "cpu:" not in dist.get_backend_config(self):
            raise RuntimeError("No backend type associated with device type cpu")
        return "nccl" if tensor.is_cuda else "gloo"

    def _record(self, name: str, way: Way, options: Any, result: list[Tensor]) -> Work:
        RECORDER.work(COSTS.COLLECTIVE_SECONDS)
        self._num_messages += 1
        if way.transport == "gloo":
            return Work(RECORDER.launch(Kind.MESSAGE, name, 0, self._gloos_queue, **way._asdict()), result)
        stream = self._own_stream if getattr(options, "asyncOp", True) else current_stream()
        stream.queue.wait_for((*current_stream().queue.tail, *self._last_by_nccl))
        entry = RECORDER.launch(Kind.MESSAGE, name, 1, stream.queue, **way._asdict())
        self._last_by_nccl = (entry,)
        return Work(entry, result)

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
        return self._record("all-reduce", way, options, tensors)

    allreduce_coalesced = allreduce

    def broadcast(self, tensors: list[Tensor], options: Any = None) -> Work:
        return self._record("broadcast", self._routes.broadcast(self._transport(tensors[0]), tensors[0].nbytes), options, tensors)

    def barrier(self, opts: Any = None) -> Work:
        return self._record("barrier", self._routes.all_reduce("gloo", 1), opts, [])

    def all_gather_single(self, whole: Tensor, own: Tensor, options: Any = None) -> Work:
        self._hear(lambda member: own, whole)
        return self._record("all-gather", self._routes.ring(self._transport(own), whole.nbytes), options, [whole])

    def allgather(self, lists: list[list[Tensor]], own: list[Tensor], options: Any = None) -> Work:
        self._hear(lambda member: own[0], lists[0])
        way = self._routes.ring(self._transport(own[0]), sum(each.nbytes for each in lists[0]))
        return self._record("all-gather", way, options, lists[0])

    def reduce_scatter_single(self, part: Tensor, whole: Tensor, options: Any = None) -> Work:
        self._reduce(whole, part, options)
        return self._record("reduce-scatter", self._routes.ring(self._transport(whole), whole.nbytes), options, [part])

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
        return self._record(
            "all-to-all", self._routes.direct(self._transport(sent[0]), *sizes), options, result or list(received)
        )

    def swap(self, sent: Sequence[tuple[int, Tensor]], received: Sequence[tuple[int, Tensor]]) -> Work:
        """Sends and receives tensors, each with its peer, as one message. A peer answers with what it gets, or any other does."""
        if not sent and not all(has_no_values(tensor) for _, tensor in received):
            raise NotImplementedError(f"the instrument cannot know what worker {self._ranks[received[0][0]]} sends here")
        said = dict(sent)
        with _unrecorded():
            for peer, tensor in received if sent else ():
                echo(self.cluster, self._ranks[peer], said.get(peer, sent[0][1]), tensor)
        way = self._routes.direct(self._transport([*sent, *received][0][1]), _bytes_by_peer(sent), _bytes_by_peer(received))
        return self._record("send and receive", way, None, [tensor for _, tensor in received])

    def send(self, tensors: list[Tensor], peer: int, tag: int = 0) -> Work:
        return self.swap([(peer, tensors[0])], [])

    def recv(self, tensors: list[Tensor], peer: int, tag: int = 0) -> Work:
        return self.swap([], [(peer, tensors[0])])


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
    (group.allreduce([result]) if rows is None else methods[name](result, own)).wait()
    return result


def install(cluster: Cluster) -> None:
    Group.cluster = cluster
    distributed_c10d.ProcessGroupGloo = distributed_c10d.ProcessGroupNCCL = Group
    distributed_c10d.is_nccl_available = dist.is_nccl_available = lambda: True
    distributed_c10d.batch_isend_irecv = dist.batch_isend_irecv = _batch_isend_irecv
