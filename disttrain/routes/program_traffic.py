"""Counts the bytes of all collectives that pass the strategy by: those of a program, its optimizer and its libraries.

They come from ``full_tensor()``, a compiled graph, DDP's reducer, or a function that was imported before us. So no wrapper in
Python sees them all. But each is an operator ``c10d::NAME`` of torch's dispatcher, where our kernel runs before the backend's.

A process counts for its whole host, as if the host's other processes did alike. So the count needs no message.
"""

import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cache, partial
from types import FrameType
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor
from torch.compiler import disable as uncompiled
from torch.optim import Optimizer

from disttrain.worlds.hosts import Hosts
from disttrain.worlds.process.host_finding import ranks_by_the_launcher
from disttrain.worlds.shard_group import ShardGroup
from disttrain.worlds.shards import COUNTED
from disttrain.worlds.torch_world import TorchWorld
from disttrain.worlds.traffic import (
    Traffic,
    all_gather_wire_bytes,
    all_reduce_wire_bytes,
    all_to_all_wire_bytes,
    broadcast_wire_bytes,
)
from disttrain.worlds.world import World

COUNTS_ITSELF = ("disttrain.routes.ddp.inner.InnerDDP.broadcast",)
COUNTS_ITS_GROUPS = (
    "disttrain.routes.fsdp2.",
    "disttrain.routes.hybrid.",
    "disttrain.driver.sharded.",
    "disttrain.worlds.shards.",
)
"""The code beside ``TorchWorld`` that counts its own collectives: all of them, or those over the groups in ``COUNTED``."""
LIBRARIES = ("torch.", "deepspeed.", "disttrain.", "contextlib.", "typing_extensions.", "warnings.")
"""The source of a collective is the line that has called one of these packages."""
PASSES = ("_call_impl", "backward", "closure")
"""Functions of a pass. Lightning runs them inside the optimizer's step, but their collectives are not the optimizer's."""


class Collective(NamedTuple):
    """A collective, with the ranks counted from its root if it has one. This process contributes ``tensors``."""

    tensors: list[Tensor]
    hosts: Hosts
    rank: int
    by_nccl: bool
    arguments: Mapping[str, Any]

    @property
    def size(self) -> int:
        return len(self.hosts.numbers)

    @property
    def num_bytes(self) -> int:
        return sum(map(_bytes, self.tensors))


class Sent(NamedTuple):
    wire_bytes: int
    host_bytes: float


def _in_a_ring(call: Collective, formula: Callable[[int, int], int]) -> Sent:
    wire_bytes = formula(call.num_bytes, call.size)
    return Sent(wire_bytes, call.hosts.in_a_ring(wire_bytes))


def _all_reduce(call: Collective) -> Sent:
    return _in_a_ring(call, all_reduce_wire_bytes)


def _all_gather(call: Collective) -> Sent:
    return _in_a_ring(call, all_gather_wire_bytes)


def _reduce_scatter(call: Collective) -> Sent:
    """gloo makes an all-reduce, and keeps a part of it."""
    return _in_a_ring(call, all_to_all_wire_bytes) if call.by_nccl else _all_reduce(call)


def _broadcast(call: Collective) -> Sent:
    if call.by_nccl:
        return Sent(call.num_bytes if call.rank + 1 < call.size else 0, call.hosts.along_a_chain(call.num_bytes))
    return Sent(broadcast_wire_bytes(call.num_bytes, call.rank, call.size), call.hosts.down_a_tree(call.num_bytes))


def _gather(call: Collective) -> Sent:
    leaving = call.hosts.leaving((sender, 0) for sender in range(call.size))
    return Sent(call.num_bytes if call.rank else 0, call.num_bytes * leaving)


def _scatter(call: Collective) -> Sent:
    leaving = call.hosts.leaving((0, receiver) for receiver in range(call.size))
    return Sent(0 if call.rank else call.num_bytes * (call.size - 1), call.num_bytes * leaving)


def _reduce(call: Collective) -> Sent:
    """gloo sums each part over a ring, and then gathers the parts. nccl's chain sends as much in all."""
    ring = _in_a_ring(call, all_to_all_wire_bytes)
    whole = _gather(call)
    return Sent(ring.wire_bytes + whole.wire_bytes // call.size, ring.host_bytes + whole.host_bytes / call.size)


def _directly(call: Collective, bytes_by_receiver: Mapping[int, int]) -> Sent:
    hosts = call.hosts
    wire_bytes = sum(size for receiver, size in bytes_by_receiver.items() if receiver != call.rank)
    leaving = sum(size * hosts.leaving([(call.rank, receiver)]) for receiver, size in bytes_by_receiver.items())
    return Sent(wire_bytes, leaving * hosts.workers_here)


def _all_to_all(call: Collective) -> Sent:
    return _directly(call, dict(enumerate(map(_bytes, call.tensors))))


def _all_to_all_single(call: Collective) -> Sent:
    splits = call.arguments["input_split_sizes"] or [1] * call.size
    unit = call.num_bytes // max(1, sum(splits))
    return _directly(call, {receiver: unit * split for receiver, split in enumerate(splits[: call.size])})


def _send(call: Collective) -> Sent:
    return _directly(call, {call.arguments["dst"]: call.num_bytes})


OPERATORS: dict[str, tuple[str, Callable[[Collective], Sent]]] = {
    "allreduce_": ("tensors", _all_reduce),
    "allreduce_coalesced_": ("tensors", _all_reduce),
    "allgather_": ("input_tensors", _all_gather),
    "_allgather_base_": ("input_tensor", _all_gather),
    "allgather_coalesced_": ("input_list", _all_gather),
    "allgather_into_tensor_coalesced_": ("inputs", _all_gather),
    "reduce_scatter_": ("input_tensors", _reduce_scatter),
    "_reduce_scatter_base_": ("input_tensor", _reduce_scatter),
    "reduce_scatter_tensor_coalesced_": ("inputs", _reduce_scatter),
    "broadcast_": ("tensors", _broadcast),
    "gather_": ("input_tensors", _gather),
    "gather_into_tensor_": ("input_tensor", _gather),
    "scatter_": ("output_tensors", _scatter),
    "reduce_": ("tensors", _reduce),
    "alltoall_": ("input_tensors", _all_to_all),
    "alltoall_base_": ("input", _all_to_all_single),
    "send": ("tensors", _send),
}
"""For each operator that sends: the argument that has this process's part, and the formula of its bytes."""


class CallSite(NamedTuple):
    """The code that has made a collective, in the user's words."""

    name: str
    is_an_optimizer: bool = False


class ProgramTraffic:
    """Adds the collectives that leave the processes ``nearby`` to ``traffic``, inside :meth:`counting`.

    The bytes of a worker of several processes, ``worker_size``, are those that all of them send to others than ``nearby``.

    Attributes:
        sources: the bytes of each call site. They are the host's if the run has several, and else this worker's.
    """

    def __init__(self, traffic: Traffic, nearby: frozenset[int], worker_size: int = 1) -> None:
        self.traffic = traffic
        self.sources = Counter[CallSite]()
        self.nearby = nearby
        self._worker_size = worker_size

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Context for all threads. If several are open, only the newest counts."""
        _kernels()
        _counters.append(self)
        try:
            yield
        finally:
            _counters.remove(self)

    def count(self, operator: str, arguments: Mapping[str, Any], caller: FrameType | None) -> None:
        group = dist.ProcessGroup.unbox(arguments["process_group"])
        ranks = list(dist.distributed_c10d._world.pg_group_ranks.get(group, ()))  # a group that was built by hand has none
        if self.nearby.issuperset(ranks) or self.nearby.isdisjoint(ranks) or _is_counted_already(group, caller):
            return
        argument, formula = OPERATORS[operator]
        tensors = _flattened(arguments[argument])
        if not tensors or tensors[0].is_meta:
            return
        root = arguments.get("root_rank", 0)
        numbers = tuple(0 if rank in self.nearby else 1 for rank in ranks[root:] + ranks[:root])
        hosts = Hosts(numbers, own=0, copies=len(self.nearby) / numbers.count(0))
        by_nccl = tensors[0].is_cuda and "nccl" in dist.get_backend_config(group)
        call = Collective(tensors, hosts, (group.rank() - root) % len(ranks), by_nccl, arguments)
        wire_bytes, leaving = formula(call)
        if self._worker_size > 1:
            wire_bytes = round(leaving * self._worker_size / len(self.nearby))
        host_bytes = round(leaving) if self.traffic.spans_hosts else 0
        self.traffic.add(call.num_bytes, wire_bytes, host_bytes)
        self.sources[_source_of(caller)] += host_bytes if self.traffic.spans_hosts else wire_bytes


_counters: list[ProgramTraffic] = []


def ranks_nearby(world: World) -> frozenset[int]:
    """Returns the processes of this host if the run has several hosts, and else those of this worker."""
    hosts = world.hosts
    if hosts.are_several and len(hosts.numbers) == dist.get_world_size():
        return frozenset(rank for rank, number in enumerate(hosts.numbers) if number == hosts.own)
    group = world.shard_group
    return ranks_by_the_launcher() or frozenset(group.ranks if isinstance(group, ShardGroup) else [dist.get_rank()])


@cache
def _kernels() -> torch.library.Library:
    """Registers a kernel for each operator, under a key that every call has. They stay, because any thread may be in one."""
    library = torch.library.Library("c10d", "IMPL")
    for name in OPERATORS:
        if hasattr(torch.ops.c10d, name):
            operator = getattr(torch.ops.c10d, name).default
            names = [argument.name for argument in operator._schema.arguments]
            kernel = partial(uncompiled(_call_and_count), name, operator, names)
            library.impl(name, kernel, "BackendSelect", with_keyset=True)
    return library


def _call_and_count(name: str, operator: Any, names: list[str], keys: Any, /, *args: Any, **kwargs: Any) -> Any:
    result = operator.redispatch(keys.remove(torch._C.DispatchKey.BackendSelect), *args, **kwargs)  # it checks the arguments
    caller = frame = sys._getframe(1)
    while frame.f_globals.get("__name__") != TorchWorld.__module__:  # a world counts for itself, and sends most messages
        if frame.f_back is None:
            for counter in _counters[-1:]:
                counter.count(name, dict(zip(names, args, strict=False)), caller)
            break
        frame = frame.f_back
    return result


def _flattened(tensors: Tensor | list[Any]) -> list[Tensor]:
    return [tensors] if isinstance(tensors, Tensor) else [tensor for each in tensors for tensor in _flattened(each)]


def _bytes(tensor: Tensor) -> int:
    return tensor._values().nbytes + tensor._indices().nbytes if tensor.is_sparse else tensor.nbytes


def _functions_above(frame: FrameType | None) -> Iterator[tuple[str, FrameType]]:
    """Yields the full names and the frames of the running functions, the innermost first."""
    while frame is not None:
        yield f"{frame.f_globals.get('__name__', '')}.{frame.f_code.co_qualname}", frame
        frame = frame.f_back


def _is_counted_already(group: dist.ProcessGroup, caller: FrameType | None) -> bool:
    """Looks at all callers, because a program may have wrapped torch's functions. Our collectives never call a program."""
    ours = (*COUNTS_ITSELF, *COUNTS_ITS_GROUPS) if group in COUNTED else COUNTS_ITSELF
    return any(name.startswith(ours) for name, _ in _functions_above(caller))


def _source_of(caller: FrameType | None) -> CallSite:
    """Returns the optimizer that steps, or else the program's line, with the public function of a library that it has called."""
    functions = list(_functions_above(caller))
    for _, frame in functions:
        if frame.f_code.co_name in PASSES:
            break
        if frame.f_code.co_name == "step" and isinstance(frame.f_locals.get("self"), Optimizer):
            return CallSite(f"the step of {type(frame.f_locals['self']).__name__}", is_an_optimizer=True)
    called = "a collective"
    for name, frame in functions:
        code = frame.f_code
        if not name.startswith(LIBRARIES):
            return CallSite(f"{called} at {os.path.basename(code.co_filename)}:{frame.f_lineno}")
        is_public = "<" not in code.co_qualname and (not code.co_name.startswith("_") or code.co_name.endswith("__"))
        if is_public and name.startswith(("torch.", "deepspeed.")):
            called = code.co_qualname
    return CallSite("the backward pass")  # on a GPU, it has a thread of its own
