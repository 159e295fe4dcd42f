"""Notices the collectives that third-party code calls in Python: a trainer for its logs and evaluations, or an optimizer.

Trainers reach ``torch.distributed`` in dozens of places, and torch has no hook around a whole call, with its wait. So its
functions are wrapped for a time. The wrappers apply to all threads of the process, and each runs in the thread of its caller.
`program_traffic.py` counts the bytes.
"""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from inspect import signature
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed import distributed_c10d

from disttrain.core.wrapping import wrapped
from disttrain.worlds.traffic import Traffic
from disttrain.worlds.world import CPU

COLLECTIVES = (
    "all_reduce", "all_gather", "all_gather_single", "all_gather_into_tensor", "broadcast", "gather", "reduce", "reduce_scatter",
    "reduce_scatter_single", "reduce_scatter_tensor", "all_to_all", "all_to_all_single", "send", "batch_isend_irecv", "barrier",
)  # fmt: skip
_inside = threading.local()  # marks a thread that is in a collective: some call others, which must not count again
# The arguments of each open timing(). Only the newest counts.
_timers: list[tuple[Traffic, Callable[[], None]]] = []
_watchers: list[Callable[[], None]] = []
_wrappers = ExitStack()
TIMED_OR_SILENT = ("torch.optim.", "disttrain.")
"""The packages whose optimizers send nothing for a whole model, or time it themselves."""


def timing(traffic: Traffic, before: Callable[[], None] = lambda: None) -> AbstractContextManager[None]:
    """Context that adds the waiting in third-party collectives to ``traffic``, and calls ``before`` ahead of each.

    Calls from disttrain's own modules are left out, because a ``World`` (a strategy's process group) counts its own waiting.
    So are FSDP's, which stay inside a worker.
    """
    return _registered(_timers, (traffic, before))


def watching(before: Callable[[], None]) -> AbstractContextManager[None]:
    """Context that calls ``before`` ahead of each third-party collective of all processes, and counts nothing."""
    return _registered(_watchers, before)


@contextmanager
def _registered(entries: list[Any], entry: Any) -> Iterator[None]:
    """Context in which ``entries`` has ``entry``. Torch's functions stay wrapped until the last such context has ended."""
    if not (_timers or _watchers):
        for module in (dist, distributed_c10d):  # the collectives for objects call the functions of distributed_c10d
            for name in COLLECTIVES:
                if hasattr(module, name):
                    _wrappers.enter_context(wrapped(module, name, _call_and_time))
    entries.append(entry)
    try:
        yield
    finally:
        entries.remove(entry)
        if not (_timers or _watchers):
            _wrappers.close()


def _call_and_time(collective: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Runs in place of a ``collective`` of torch: notifies the watchers, and calls it."""
    if torch.compiler.is_compiling() and not _timers:  # a watcher is not worth breaking a compiled model's graph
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
        if not _timers:
            return collective(*args, **kwargs)
        traffic, before = _timers[-1]
        before()
        with traffic.waiting(_device_among([*args, *kwargs.values()]), "the script's own collective"):
            return collective(*args, **kwargs)
    finally:
        _inside.call = False


def _device_among(arguments: list[Any]) -> torch.device:
    """Returns the device of a collective's tensors. They may be in a list, and that of ``batch_isend_irecv`` has operations."""
    entries = [each[0] if isinstance(each, list) and each else each for each in arguments]
    tensors = [getattr(each, "tensor", each) for each in entries]
    return next((each.device for each in tensors if isinstance(each, Tensor)), CPU)


def _involves_all_processes(collective: Callable[..., Any], args: Any, kwargs: Any) -> bool:
    if collective.__name__ in ("send", "batch_isend_irecv"):
        return False
    group = signature(collective).bind(*args, **kwargs).arguments.get("group")
    return dist.get_world_size(group) == dist.get_world_size()
