"""Sets DDP's flags for syncing gradients and buffers before each forward pass, so that DDP sends nothing that is not counted.

A loop may set the flag for gradients itself, as nanoGPT does. It can turn the sync off that way, but not on in a step in which
the strategy exchanges no gradients.
"""

import math
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack, nullcontext
from typing import Any
from weakref import WeakSet

import torch
from torch import nn
from torch.compiler import disable as uncompiled
from torch.nn.parallel import DistributedDataParallel

from disttrain.core.errors import UserError, ending_with_the_message
from disttrain.core.log import logger
from disttrain.core.wrapping import UncopiedHook
from disttrain.routes.ddp.buffer_broadcast import BufferBroadcast, BufferWatch
from disttrain.routes.ddp.inner import InnerDDP, check_ddp, own_hook_of, without_syncing_buffers, without_the_first_broadcast
from disttrain.routes.ddp.join import CatchUpHook
from disttrain.routes.ddp.route import (
    DDPRoute,
)
from disttrain.routes.gradient_jobs import least_entries
from disttrain.strategies.base import Strategy
from disttrain.strategies.roles import rounds_of, syncs_in_backward
from disttrain.worlds.same_start import logs_for_host
from disttrain.worlds.torch_world import TorchWorld

CALL_THE_MODULE = (
    "torch's DDP has averaged this step's gradients, which the strategy does not exchange: call model(...) and not "
    "model.forward(...), or accumulate inside model.no_sync()"
)
NOTHING_TO_FINALIZE = (
    "the strategy exchanges no gradients in this step, so DDP's finalize_backward() would fail: remove that call and "
    "require_manual_backward_finalization, or use a strategy that averages gradients in every backward pass, such as quantized"
)
NOT_EXCHANGED = (
    "optimizer.step() was called with gradients that no other worker has seen: call the model that DDP or prepare() returned, "
    "not your own, run the last backward pass outside no_sync(), and step after backward, not in its hooks. DDP also loses a "
    "model that is converted to another dtype or device, even if it is converted back: convert a copy"
)

_with_common_buffers = WeakSet[DistributedDataParallel]()
"""The wrappers that were built to broadcast buffers. We turn their flag off, so a second ``attach`` could not tell."""
DDPS_MEGABYTES = 25
"""The size of torch's buckets by default."""


class Wrapper:
    """The ``model`` that the loop calls. The base class stands for a module that is in no DDP."""

    carries_gradients = False
    """Whether DDP hands gradients to the strategy, in some steps at least."""

    def __init__(self, model: nn.Module) -> None:
        self.model = model

    def watch_buffers(self) -> BufferWatch:
        """Returns a new watch on the buffers that all workers are to have in common."""
        return BufferWatch.of(self.model)

    @property
    def is_in_join(self) -> bool:
        """Whether DDP's ``join()`` is in use, or has been. Workers then count different steps."""
        return False

    @property
    def shares_buffers(self) -> bool:
        """Whether all workers get worker 0's buffers before the next step."""
        return False

    def accumulating(self) -> AbstractContextManager[None]:
        return nullcontext()

    def catch_up_in_join(self, catch_up: Callable[[], None]) -> None:
        """Lets a worker that ends early in DDP's ``join()`` call ``catch_up``."""

    def update_sync(self) -> None:
        """Prepares the next backward pass."""

    def check_the_exchange(self) -> None:
        """Raises a UserError unless DDP has done with a step's gradients what the strategy wants."""


class DDPWrapper(Wrapper):
    """Controls ``ddp`` until ``undo`` is closed. ``hook`` exchanges its gradients; without one, DDP sends nothing.

    It runs in the loop's thread: in a forward pre-hook of ``ddp``, in place of DDP's broadcast of buffers, and in the optimizer's
    step.

    Args:
        undo_conversions: gives the parameters the strides back that DDP's buckets have.
        is_ours: whether we have built ``ddp``. Our loops may repeat a forward pass on one worker, if memory runs out. Buffers are
            then broadcast only after an exchange of gradients, and not after every forward pass that had gradient sync on.
    """

    def __init__(
        self,
        ddp: DistributedDataParallel,
        strategy: Strategy,
        undo_conversions: Callable[[], None],
        undo: ExitStack,
        hook: DDPRoute | None = None,
        is_ours: bool = False,
    ) -> None:
        self._inner = InnerDDP(ddp)
        if is_ours or ddp.broadcast_buffers:
            _with_common_buffers.add(ddp)
        super().__init__(ddp)
        self.carries_gradients = hook is not None
        self._ddp = ddp
        self._strategy = strategy
        self._undo_conversions = undo_conversions
        self._undo = undo
        self._hook = hook
        self._may_repeat_passes = is_ours
        self._exchanges = -1  # the hook's count of exchanges at the last broadcast; -1 makes the first pass broadcast
        self._last_pass_synced = False
        watch = self.watch_buffers()
        self._broadcast = BufferBroadcast(ddp, self._strategy.world, watch)
        if hook is None:
            ddp.static_graph = False  # otherwise the first backward reduces gradients, even if DDP is to be silent
        ddp.broadcast_buffers = hook is not None and bool(watch.buffers())
        self._inner.replace_the_broadcast(UncopiedHook(uncompiled(self._broadcast_buffers)))
        undo.callback(self._inner.silence)
        undo.callback(ddp.register_forward_pre_hook(UncopiedHook(uncompiled(self._before_forward))).remove)
        self.update_sync()

    def watch_buffers(self) -> BufferWatch:
        if self._ddp not in _with_common_buffers:
            return BufferWatch(lambda: {})
        return BufferWatch.of(self._ddp.module, self._inner.ignored)

    @property
    def is_in_join(self) -> bool:
        return self._inner.is_in_join

    @property
    def shares_buffers(self) -> bool:
        return self._hook is not None and shares_buffers(self._strategy)

    def accumulating(self) -> AbstractContextManager[None]:
        return self._ddp.no_sync()

    def catch_up_in_join(self, catch_up: Callable[[], None]) -> None:
        self._undo.callback(CatchUpHook(self._ddp, catch_up, self._strategy.averages_gradients).remove)

    def update_sync(self) -> None:
        """Turns DDP's gradient sync on for the next backward if the strategy exchanges gradients in it, and off otherwise."""
        self._inner.syncs_gradients = syncs_in_backward(self._strategy)
        if not syncs_in_backward(self._strategy):
            self._inner.syncs_buffers = False

    def check_the_exchange(self) -> None:
        if not syncs_in_backward(self._strategy):
            if self._inner.syncs_buffers:  # torch sets it in a pass whose gradients it reduces
                raise UserError(CALL_THE_MODULE)
        elif self._hook is not None and not self._hook.was_called():
            raise UserError(NOT_EXCHANGED)

    def _before_forward(self, *_: Any) -> None:
        """Sets both flags for this pass. Under ``no_grad`` nothing is broadcast, because the other workers may make no pass."""
        if not syncs_in_backward(self._strategy):
            self._inner.syncs_gradients = False
            if self._inner.is_finalized_by_the_loop:
                with ending_with_the_message():
                    raise UserError(NOTHING_TO_FINALIZE)
        self._inner.syncs_buffers = False
        if self._hook is None or not torch.is_grad_enabled():
            return
        self._undo_conversions()
        if self.shares_buffers:
            has_exchanged_since_broadcast = self._hook.exchanges != self._exchanges
            self._inner.syncs_buffers = self._last_pass_synced or has_exchanged_since_broadcast
            self._last_pass_synced = self._inner.syncs_gradients and not self._may_repeat_passes

    def _broadcast_buffers(self, source: int) -> None:
        assert self._hook is not None
        self._exchanges = self._hook.exchanges
        self._broadcast(source)


def shares_buffers(strategy: Strategy) -> bool:
    """Returns whether all workers average the next step's gradients together, and so can broadcast buffers before it too."""
    return syncs_in_backward(strategy) and not rounds_of(strategy).gradient_lanes  # with these, each group averages by itself


def check_own_hook(ddp: DistributedDataParallel, strategy: Strategy) -> None:
    """Raises a ValueError if the script has given its DDP a communication hook, and the strategy needs to register its own."""
    name = own_hook_of(ddp)
    if not name:
        return
    if strategy.reduces_gradients:
        raise ValueError(f"the model's DDP has the communication hook {name}, and torch allows only one: remove it. "
                         '"ddp_cast" sends 16 bits, and "compressed" has PowerSGD and other compressors')  # fmt: skip
    if logs_for_host(strategy.world):
        logger.warning(f"the workers exchange no gradients, so DDP's communication hook {name} is never called: remove it")


def in_ddp(module: nn.Module, strategy: Strategy, world: TorchWorld) -> DistributedDataParallel:
    """Wraps a module in DDP, without DDP's initial broadcast of the parameters."""
    device = next(p.device for p in module.parameters() if p.requires_grad)
    options: dict[str, Any] = {
        "device_ids": [device.index] if device.type == "cuda" else None,
        "process_group": world.group,
        **without_the_first_broadcast(),  # sync_initial_state() has done it
        "gradient_as_bucket_view": True,
        "find_unused_parameters": strategy.context.find_unused_parameters,
        **without_syncing_buffers(),  # the driver turns it on if there are buffers to broadcast
    }
    flat_parameters = strategy.x
    job_megabytes = least_entries(strategy.layout) * flat_parameters.element_size() / 2**20
    if strategy.gradients is not None and job_megabytes > DDPS_MEGABYTES:  # smaller buckets would only wait for each other
        options["bucket_cap_mb"] = math.ceil(job_megabytes)
    ddp = DistributedDataParallel(module, **options)
    check_ddp(ddp)
    return ddp
