"""Notices a loop that accumulates gradients, and lets every pass exchange the growing sum.

Under torch's exact all-reduce, that costs only time. But four bits round the same sum again in each pass, and lose the small
terms that are added to it. After 64 passes, a third of the gradient is error.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any
from weakref import WeakMethod, ref

from torch import Tensor
from torch.utils.hooks import unserializable_hook

from disttrain.core.dtensors import shard_of
from disttrain.core.log import logger
from disttrain.worlds.same_start import logs_for_host
from disttrain.worlds.world import World

REPEATED = (
    "the loop accumulates gradients, and exchanges their growing sum in several passes of one step. Each exchange rounds that "
    "sum again, so the gradient gets less exact with every pass. {fix}, which also saves most of the bytes"
)
FIX_UNDER_DDP = "Run all passes but the last inside `with model.no_sync():`"
FIX_UNDER_FSDP = "Call model.set_requires_all_reduce(False) before the earlier passes, and (True) before the last"


class RepeatedExchanges:
    """Warns once if a pass exchanges a gradient that still holds an earlier exchange's mean. It watches one parameter.

    It needs no optimizer. A loop that drops its gradients, or moves the weights, between two passes does not accumulate.
    """

    def __init__(self, fix: str, world: World) -> None:
        self._logs = logs_for_host(world)
        self._message = REPEATED.format(fix=fix)
        self._version: int | None = None  # of the parameter in the last exchange, until its gradient is seen to be dropped
        self._holds_a_mean = False
        self._suspicions = 0
        self._has_warned = False

    def watch(self, parameter: Tensor, undo: ExitStack) -> None:
        """Calls :meth:`before_accumulating` for a parameter whose gradient autograd computes, until ``undo`` is closed."""
        hook = unserializable_hook(partial(_call, WeakMethod(self.before_accumulating), ref(parameter)))  # type: ignore[no-untyped-call]
        undo.callback(parameter.register_hook(hook).remove)  # type: ignore[no-untyped-call]

    def before_accumulating(self, parameter: Tensor) -> None:
        """Runs in each backward pass, before that adds to the parameter's gradient."""
        version = self._version
        self._version = None
        if parameter.grad is None:
            self._holds_a_mean = False
        elif version == parameter._version and not self._has_warned:
            # Some optimizers raise no version, and zero_grad() may have left zeros. Only the values show that. Reading them waits
            # for a GPU, so it happens ever more rarely.
            self._suspicions += 1
            if self._suspicions.bit_count() == 1:
                self._holds_a_mean = bool(shard_of(parameter.grad).any())

    def after_exchange(self, parameter: Tensor) -> None:
        if self._holds_a_mean and not self._has_warned:
            self._has_warned = True
            if self._logs:
                logger.warning(self._message)
        self._holds_a_mean = False
        self._version = parameter._version


def _call(method: "WeakMethod[Any]", parameter: Callable[[], Tensor | None], _: Tensor) -> None:
    """Holds both weakly, because Python's collector cannot see a cycle through a tensor's hooks."""
    alive = method()
    if alive is not None:
        alive(parameter())
