"""Counts the bytes of collectives that third-party code calls: a trainer for its logs and evaluations, or an optimizer.

An evaluation that gathers logits can send more than a whole run of ``thin_link``. Trainers reach ``torch.distributed`` in dozens
of places, and torch has no hook for that. So :func:`counting` wraps its functions for a time. The wrappers apply to all threads
of the process, and each runs in the thread of its caller.
"""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from inspect import signature
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d

from disttrain.core.wrapping import wrapped
from disttrain.worlds.traffic import (
    Traffic,
    all_gather_wire_bytes,
    all_reduce_wire_bytes,
    all_to_all_wire_bytes,
    broadcast_wire_bytes,
)
from disttrain.worlds.world import CPU

Sent = tuple[Tensor, int]
"""The tensor that this worker contributes, and the bytes that it sends for it."""


# Each formula below takes the arguments of the function of torch.distributed that it counts.


def _all_reduce(tensor: Tensor, op: Any = None, group: Any = None, *_: Any, **__: Any) -> Sent:
    return tensor, all_reduce_wire_bytes(_bytes(tensor), _size(group))


def _all_gather(tensor_list: Any, tensor: Tensor, group: Any = None, *_: Any, **__: Any) -> Sent:
    return tensor, all_gather_wire_bytes(_bytes(tensor), _size(group))


def _all_gather_single(output_tensor: Tensor, input_tensor: Tensor, group: Any = None, *_: Any, **__: Any) -> Sent:
    return _all_gather(None, input_tensor, group)


def _broadcast(tensor: Tensor, src: Any = None, group: Any = None, async_op: bool = False, group_src: Any = None) -> Sent:
    return tensor, broadcast_wire_bytes(_bytes(tensor), _distance(group, src, group_src), _size(group))


def _gather(
    tensor: Tensor, gather_list: Any = None, dst: Any = None, group: Any = None, async_op: bool = False, group_dst: Any = None
) -> Sent:
    is_root = _distance(group, dst, group_dst) == 0
    wire_bytes = 0 if is_root else _bytes(tensor)
    return tensor, wire_bytes


def _reduce(tensor: Tensor, dst: Any = None, op: Any = None, group: Any = None, *_: Any, **__: Any) -> Sent:
    """All ranks but the root send the tensor once. Counts the average, (n - 1) / n of it, which is an all-to-all's formula."""
    return tensor, all_to_all_wire_bytes(_bytes(tensor), _size(group))


def _reduce_scatter(output: Tensor, input_list: list[Tensor], op: Any = None, group: Any = None, *_: Any, **__: Any) -> Sent:
    """gloo implements reduce-scatter as an all-reduce, so it costs as much. Under nccl, it costs as much as an all-to-all."""
    by_nccl = output.is_cuda and "nccl" in dist.get_backend_config(group)
    formula = all_to_all_wire_bytes if by_nccl else all_reduce_wire_bytes
    return output, formula(sum(map(_bytes, input_list)), _size(group))


def _reduce_scatter_single(output: Tensor, input: Tensor, op: Any = None, group: Any = None, *_: Any, **__: Any) -> Sent:
    return _reduce_scatter(output, [input], op, group)


def _all_to_all(output_tensor_list: Any, input_tensor_list: list[Tensor], group: Any = None, *_: Any, **__: Any) -> Sent:
    own = input_tensor_list[max(0, dist.get_rank(group))]
    return own, sum(map(_bytes, input_tensor_list)) - _bytes(own)


def _all_to_all_single(
    output: Tensor,
    input: Tensor,
    output_split_sizes: Any = None,
    input_split_sizes: Any = None,
    group: Any = None,
    *_: Any,
    **__: Any,
) -> Sent:
    parts = input.split(list(input_split_sizes)) if input_split_sizes else input.tensor_split(_size(group))
    return input, _all_to_all(None, list(parts), group)[1]


def _send(tensor: Tensor, *_: Any, **__: Any) -> Sent:
    return tensor, _bytes(tensor)


def _batch_isend_irecv(p2p_op_list: list[Any]) -> Sent:
    sends = [operation for operation in p2p_op_list if operation.op.__name__ == "isend"]
    return p2p_op_list[0].tensor, sum(_bytes(send.tensor) for send in sends)


def _barrier(*_: Any, **__: Any) -> Sent:
    return torch.empty(0, device=CPU), 0


def _bytes(tensor: Tensor) -> int:
    return tensor.numel() * tensor.element_size()


def _size(group: Any) -> int:
    return max(1, dist.get_world_size(group))  # -1 if this worker is not a member


def _distance(group: Any, root: int | None, root_in_group: int | None) -> int:
    """Returns this worker's rank, counted from the collective's root."""
    if _size(group) == 1:
        return 0
    if root_in_group is None:
        group = group or dist.group.WORLD
        root_in_group = dist.get_group_rank(group, root or 0)
    return (dist.get_rank(group) - root_in_group) % _size(group)


FORMULAS: dict[str, Callable[..., Sent]] = {
    "all_reduce": _all_reduce,
    "all_gather": _all_gather,
    "all_gather_single": _all_gather_single,
    "all_gather_into_tensor": _all_gather_single,
    "broadcast": _broadcast,
    "gather": _gather,
    "reduce": _reduce,
    "reduce_scatter": _reduce_scatter,
    "reduce_scatter_single": _reduce_scatter_single,
    "reduce_scatter_tensor": _reduce_scatter_single,
    "all_to_all": _all_to_all,
    "all_to_all_single": _all_to_all_single,
    "send": _send,
    "batch_isend_irecv": _batch_isend_irecv,
    "barrier": _barrier,
}
_inside = threading.local()  # marks a thread that is in a collective: some call others, which must not count again
# The arguments of each open counting(). Only the newest counts.
_counters: list[tuple[Traffic, Callable[[int], None]]] = []
_watchers: list[Callable[[], None]] = []
_wrappers = ExitStack()


def counting(traffic: Traffic, before: Callable[[int], None] = lambda _: None) -> AbstractContextManager[None]:
    """Context that adds the bytes and the waiting of third-party collectives to ``traffic``.

    ``before`` is called ahead of each, with the bytes that it will send.

    Calls from disttrain's own modules are left out, because a ``World`` (a strategy's process group) counts its own traffic.
    So are FSDP's, which stay inside a worker.
    """
    return _registered(_counters, (traffic, before))


def watching(before: Callable[[], None]) -> AbstractContextManager[None]:
    """Context that calls ``before`` ahead of each third-party collective of all processes, and counts nothing."""
    return _registered(_watchers, before)


@contextmanager
def _registered(entries: list[Any], entry: Any) -> Iterator[None]:
    """Context in which ``entries`` has ``entry``. Torch's functions stay wrapped until the last such context has ended."""
    if not (_counters or _watchers):
        for module in (dist, distributed_c10d):  # the collectives for objects call the functions of distributed_c10d
            for name, formula in FORMULAS.items():
                if hasattr(module, name):
                    _wrappers.enter_context(wrapped(module, name, partial(_call_and_count, formula)))
    entries.append(entry)
    try:
        yield
    finally:
        entries.remove(entry)
        if not (_counters or _watchers):
            _wrappers.close()


def _call_and_count(formula: Callable[..., Sent], collective: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Runs in place of a ``collective`` of torch: notifies the watchers, counts the bytes, and calls it."""
    if torch.compiler.is_compiling() and not _counters:  # a watcher is not worth breaking a compiled model's graph
        return collective(*args, **kwargs)
    caller = sys._getframe(1).f_globals.get("__name__", "")
    if getattr(_inside, "call", False):
        return collective(*args, **kwargs)
    _inside.call = True
    try:
        if caller.startswith(("disttrain.", "torch.distributed.fsdp.")):
            return collective(*args, **kwargs)
        if _watchers and _involves_all_processes(collective, args, kwargs):
            for watcher in _watchers:
                watcher()
        if not _counters:
            return collective(*args, **kwargs)
        traffic, before = _counters[-1]
        tensor, wire_bytes = formula(*args, **kwargs)
        before(wire_bytes)
        traffic.add(_bytes(tensor), wire_bytes)
        with traffic.waiting(tensor.device, "the script's own collective"):
            return collective(*args, **kwargs)
    finally:
        _inside.call = False


def _involves_all_processes(collective: Callable[..., Any], args: Any, kwargs: Any) -> bool:
    if collective.__name__ in ("send", "batch_isend_irecv"):
        return False
    group = signature(collective).bind(*args, **kwargs).arguments.get("group")
    return _size(group) == dist.get_world_size()
