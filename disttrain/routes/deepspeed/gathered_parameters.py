"""Spares ``GatheredParameters(modifier_rank=...)`` its broadcast if that rank has changed nothing, as when DeepSpeed saves."""

from collections.abc import Callable, Sequence
from functools import cache, wraps
from typing import Any

from disttrain.core.wrapping import replaced

AreUnchanged = Callable[[Sequence[Any], int], bool]


@cache
def skip_needless_broadcasts(are_unchanged: AreUnchanged) -> None:
    """Wraps the class until the process ends, because engines come and go in any order.

    ``are_unchanged`` gets the parameters and the rank, and must give one answer in all processes.
    """
    from deepspeed.runtime.zero.partition_parameters import GatheredParameters

    leave = GatheredParameters.__exit__

    @wraps(leave)
    def leave_without_a_broadcast(context: Any, error_type: Any, *error: Any) -> Any:
        broadcasts = context.enabled and context.src_rank is not None
        if not broadcasts or error_type is not None or not are_unchanged(context.params, context.src_rank):
            return leave(context, error_type, *error)
        with replaced(context, "src_rank", None):  # which also discards what other ranks have written
            return leave(context, error_type, *error)

    GatheredParameters.__exit__ = leave_without_a_broadcast
