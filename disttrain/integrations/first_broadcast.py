"""Avoids the broadcast with which torch's DDP begins, or warns the user of its cost.

DDP sends all of worker 0's parameters and buffers when it is built, frozen ones too, unless it gets ``init_sync=False``.
``attach`` does not need that: it compares hashes, and sends only what differs.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any
from weakref import WeakSet

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.formatting import readable_bytes
from disttrain.core.log import logger
from disttrain.core.wrapping import replaced, wrapped
from disttrain.routes.ddp import check_ddp, ignored_by, without_the_first_broadcast

WORTH_SAYING_BYTES = 1_000_000
"""A smaller broadcast gets no warning."""
FIRST_COLLECTIVES = 3
"""DDP begins with at least so many collectives: two for the shapes, and one for the values."""

_prepared_without_broadcast: WeakSet[nn.Module] = WeakSet()
"""The modules that Accelerate has prepared without the broadcast."""


def without_broadcast(accelerator: Any) -> AbstractContextManager[None]:
    """Returns a context in which Accelerate's ``prepare`` does not send the model to the other workers.

    Call ``disttrain.attach`` on every model that was prepared inside, or the workers may begin with different weights::

        with without_broadcast(accelerator):
            model, optimizer = accelerator.prepare(model, optimizer)
        exchange = disttrain.attach(model, optimizer, "quantized")

    Args:
        accelerator: the script's ``accelerate.Accelerator``.
    """
    return wrapped(accelerator, "prepare_model", partial(_prepare_model, accelerator))


def _prepare_model(accelerator: Any, prepare: Callable[..., Any], model: nn.Module, *args: Any, **kwargs: Any) -> Any:
    _prepared_without_broadcast.add(model)
    with replaced(accelerator, "ddp_handler", _WithoutInitSync(accelerator.ddp_handler)):
        return prepare(model, *args, **kwargs)


class _WithoutInitSync:
    """Stands in for Accelerate's ``DistributedDataParallelKwargs``, which has no field for ``init_sync``."""

    def __init__(self, handler: Any) -> None:
        self._handler = handler

    def to_kwargs(self) -> dict[str, Any]:
        options: dict[str, Any] = {} if self._handler is None else self._handler.to_kwargs()
        return options | without_the_first_broadcast()

    def register_comm_hook(self, model: DistributedDataParallel) -> None:
        if self._handler is not None:
            self._handler.register_comm_hook(model)


def warn_of_broadcast(given: Any, ddp: DistributedDataParallel) -> None:
    """Warns of the bytes that the user's DDP has broadcast, and says how to avoid that. ``given`` is ``attach``'s ``model``."""
    check_ddp(ddp)
    ignored = ignored_by(ddp)
    named = [*ddp.module.named_parameters(), *ddp.module.named_buffers()]
    num_bytes = sum(tensor.numel() * tensor.element_size() for name, tensor in named if name not in ignored)
    if num_bytes < WORTH_SAYING_BYTES:
        return
    fix = _fix(given, ddp)
    if fix:
        logger.warning("torch's DDP sends the whole model, %s, to every worker when it is built, and that is not counted. "
                       "attach() sends only what differs, so %s", readable_bytes(num_bytes), fix)  # fmt: skip


def _fix(given: Any, ddp: DistributedDataParallel) -> str:
    """Returns how to avoid the broadcast; empty if there was none. DDP itself does not remember that."""
    fabrics_options = getattr(getattr(given, "_strategy", None), "_ddp_kwargs", None)
    if fabrics_options is not None:
        return "give Fabric strategy=DDPStrategy(init_sync=False)" if fabrics_options.get("init_sync", True) else ""
    if getattr(given, "_is_accelerate_prepared", False):
        fix = "call prepare() inside disttrain.without_broadcast(accelerator)"
        return "" if ddp.module in _prepared_without_broadcast else fix
    # The sequence number counts the group's collectives so far. Where it is unknown, assume that there was a broadcast.
    collectives = getattr(ddp.process_group, "_get_sequence_number_for_group", lambda: FIRST_COLLECTIVES)()
    return "give DDP init_sync=False, if you have not already" if collectives >= FIRST_COLLECTIVES else ""
