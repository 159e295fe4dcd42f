"""Reaches the collectives that DeepSpeed makes itself. All of them pass one object, its backend."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist
from torch import Tensor

from disttrain.core.wrapping import wrap, wrapped
from disttrain.worlds.traffic import all_reduce_wire_bytes, all_to_all_wire_bytes

COLLECTIVES = (
    "all_gather", "all_gather_into_tensor", "all_reduce", "all_to_all_single", "broadcast", "reduce", "reduce_scatter",
    "reduce_scatter_tensor",
)  # fmt: skip
_SENT_BYTES = WeakKeyDictionary[Any, int]()  # by backend


def wrap_collectives(wrapper: Callable[..., Any], undo: ExitStack) -> None:
    """Lets each collective call ``wrapper(original, ...)``, until ``undo`` is closed."""
    for name in COLLECTIVES:
        undo.enter_context(wrapped(_backend(), name, wrapper))


def sent_by_deepspeed() -> int:
    """Returns the bytes that DeepSpeed's collectives have sent from this process since the first call, if they are rings."""
    backend = _backend()
    if backend not in _SENT_BYTES:
        _SENT_BYTES[backend] = 0
        for name in COLLECTIVES:
            wrap(backend, name, partial(_count, name))
    return _SENT_BYTES[backend]


def ring_bytes(collective: str, whole_bytes: int, is_on_a_gpu: bool) -> int:
    """Returns what each process sends in a collective of all, for a tensor of ``whole_bytes``. As much leaves each host."""
    is_an_all_reduce = collective == "all_reduce" or (collective.startswith("reduce_scatter") and not is_on_a_gpu)  # in gloo
    formula = all_reduce_wire_bytes if is_an_all_reduce else all_to_all_wire_bytes
    return formula(whole_bytes, dist.get_world_size())


def _count(name: str, collective: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    lists = [each if isinstance(each, list) else [each] for each in (*args, *kwargs.values())]
    tensors = [each for each in lists if each and isinstance(each[0], Tensor)]
    whole_bytes = max(sum(tensor.nbytes for tensor in each) for each in tensors)
    _SENT_BYTES[_backend()] += ring_bytes(name, whole_bytes, tensors[0][0].is_cuda)
    return collective(*args, **kwargs)


def _backend() -> Any:
    from deepspeed.comm import comm

    return comm.cdb
