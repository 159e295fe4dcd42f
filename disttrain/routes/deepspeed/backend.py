"""Reaches the collectives that DeepSpeed makes itself. All of them pass one object, its backend."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch.distributed as dist

from disttrain.core.wrapping import wrapped
from disttrain.worlds.traffic import all_reduce_wire_bytes, all_to_all_wire_bytes

COLLECTIVES = (
    "all_gather", "all_gather_into_tensor", "all_reduce", "all_to_all_single", "broadcast", "reduce", "reduce_scatter",
    "reduce_scatter_tensor",
)  # fmt: skip


def wrap_collectives(wrapper: Callable[..., Any], undo: ExitStack) -> None:
    """Lets each collective call ``wrapper(original, ...)``, until ``undo`` is closed."""
    for name in COLLECTIVES:
        undo.enter_context(wrapped(_backend(), name, wrapper))


def ring_bytes(collective: str, whole_bytes: int, is_on_a_gpu: bool) -> int:
    """Returns what each process sends in a collective of all, for a tensor of ``whole_bytes``. As much leaves each host."""
    is_an_all_reduce = collective == "all_reduce" or (collective.startswith("reduce_scatter") and not is_on_a_gpu)  # in gloo
    formula = all_reduce_wire_bytes if is_an_all_reduce else all_to_all_wire_bytes
    return formula(whole_bytes, dist.get_world_size())


def _backend() -> Any:
    from deepspeed.comm import comm

    return comm.cdb
